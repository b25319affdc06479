"""``atoll serve --join``: joins a cluster as ``atoll join`` does, and runs the site until Ctrl-C.

The site has a folder of its own, so the user's local site is not touched. A later start needs no valid token.
"""

import argparse
import sys
import time
from contextlib import suppress
from functools import partial

from agent.cli.serve import announcement
from agent.cli.serve.access import open_access
from agent.cli.serve.deployments import PATIENCE_S
from agent.cli.serve.example_probe import Example, find_example
from agent.cli.serve.local_site import LocalSite
from agent.cli.serve.model_changes import describe_model, reporting_changes
from agent.cli.serve.site_settings import (
    HttpAddress,
    plan_cluster_settings,
    read_config,
    write_cluster_settings,
    write_config,
)
from agent.cli.shared.download_text import describe_download
from agent.cli.shared.local_site_folder import LocalSiteFolder, joined_site, list_member_sites
from agent.cli.shared.local_site_settings import merge
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.reporting import CommandReporter
from agent.cli.shared.step_progress import QUIET_S
from agent.cli.shared.wait_limit import WaitLimit
from agent.cli.site.join import join_cluster, read_token
from agent.cli.site.join_client import REFUSED
from agent.cli.site.new_site_files import remove
from agent.cli.site.rejoin import find_returning_site
from agent.config.field_validators import is_loopback
from agent.config.read import load
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Refused, Unreachable, UsageError
from agent.foundation.state_entries import StateFolder
from agent.foundation.valid_name_patterns import NAME
from agent.logic.identity.enrolment.requests import is_enrolment_key
from agent.logic.identity.join_tokens import Token, decode_token
from agent.wire.answers.status import Status

HOLD = "cluster"
"""Stands for the model's name in the lock by which a user keeps the site running."""
ISSUER_S_MAX = 10.0
"""For each address. A person waits, and a firewall drops packets without a word."""
CATALOG_S_MAX = 15.0
"""A site that has heard of no model by then is alone, or the cluster has none for it."""
LOOK_S = 0.25
DOWNLOADS_SHOWN_MAX = 8
EXAMPLES_MAX = 3
"""Each runs its model once, and a cluster may have hundreds."""


def serve_joined(args: argparse.Namespace) -> int:
    """Join unless that is done, and serve the cluster's models until Ctrl-C, SIGTERM or ``atoll stop``."""
    folder, token = _find_folder(args.join)
    address = HttpAddress(args.host, args.port, args.plain_http)
    is_new = not folder.path.exists()
    try:
        site = LocalSite(folder, HOLD, address, partial(_admit, folder, token, address))
    except AtollError:
        if is_new and not (folder.state / StateFolder.IDENTITY).exists():  # no issuer has seen its keys
            remove([folder.path])
        raise
    try:
        status = _wait_for_models(site, args.timeout)
        with suppress(KeyboardInterrupt):
            _announce(site, status, as_json=args.json)
            with reporting_changes(site.admin, status.models):
                site.wait_for_end()
    finally:
        site.leave()
    return 0


def _find_folder(given: str) -> tuple[LocalSiteFolder, Token | None]:
    """Return the site that a token or a name stands for."""
    text = read_token(given).strip()
    if is_enrolment_key(text):
        raise UsageError("--join takes no enrolment key", mend="use `atoll join`, or a token of `atoll site add NAME`")
    if text.startswith("atoll1.") or not NAME.fullmatch(text):
        token = decode_token(text)
        if not NAME.fullmatch(token.name):  # it becomes part of a path
            raise UsageError("the token has no valid name for a site", mend="make another with `atoll site add NAME`")
        return joined_site(token.name, token.root), token
    folders = list_member_sites(text)
    if len(folders) > 1:
        paths = ", ".join(str(folder.path) for folder in folders)
        raise UsageError(f"several clusters have a site {text} here", why=paths, mend="give its token, or delete one")
    if not folders:
        raise NotFound(
            f"this user has no site called {text}",
            mend=f"run `atoll site add {text}` at the cluster's first site, and then the command that it prints here",
        )
    return folders[0], None


def _admit(folder: LocalSiteFolder, token: Token | None, address: HttpAddress) -> None:
    """Join if the site has no certificate, or one that nobody renews any more."""
    if token is None:
        return
    was_member = folder.has_certificate()
    if not was_member:
        folder.cluster_settings.unlink(missing_ok=True)  # of a join that has failed; its ports may be taken by now
    # A cluster that only this machine can reach needs no port on the network.
    is_on_loopback = bool(token.seeds) and all(is_loopback(host) for host, _ in token.seeds)
    network = plan_cluster_settings(folder, token.seeds[0][0] if is_on_loopback else "auto")
    write_cluster_settings(folder, network)
    temporary = write_config(folder, address)
    try:
        if was_member and find_returning_site(token, load(folder.config)) is None:
            print(f"{token.name} has joined before and keeps its keys, which are in {folder.path}", file=sys.stderr)
            return
        options = argparse.Namespace(config=folder.config, state_dir=None, announce=[], timeout=ISSUER_S_MAX)
        print(join_cluster(options, token).summary, file=sys.stderr)
        if proxy := read_config(folder).get("network"):
            write_cluster_settings(folder, merge(network, {"network": proxy}))
    except (Refused, Unreachable) as error:
        if not was_member:
            raise _explained(error, token) from None
        print(f"atoll: WARNING: {token.name} is cut off from its cluster: {_explained(error, token)}", file=sys.stderr)
    finally:
        remove([folder.config, *temporary])


def _explained(error: Refused | Unreachable, token: Token) -> AtollError:
    """Return the error with the remedy of a user who has come from ``atoll site add``."""
    again = f"`atoll site add {token.name}` at the first site"
    if isinstance(error, Unreachable):
        ports = " or ".join(sorted({str(port) for _, port in token.seeds}))
        mend = (
            f"check that the first site runs, and that its firewall lets in TCP and UDP port {ports}; if this machine"
            f" knows it by another address, repeat {again} with --announce ADDRESS"
        )
        return Unreachable(error.what, why=error.why, mend=mend)
    if error.what == REFUSED:
        why = error.why.partition("; make a new one")[0]
        mend = f"repeat {again}, and run the new command here"
        if "used already" in why:
            mend = "each machine needs its own command: run `atoll site add NAME` with another name at the first site"
        return Refused(error.what, why=why, mend=mend)
    return error


def _wait_for_models(site: LocalSite, timeout_s: float | None) -> Status:
    """Return the status when the site has loaded the cluster's models, or it is time to say what is missing."""
    site.wait_until_ready()
    began_at, told = monotonic_s(), set[str]()
    limit, reporter = WaitLimit.given_or(timeout_s, PATIENCE_S), CommandReporter()
    while True:
        status, waited_s = site.wait_for_status(), monotonic_s() - began_at
        busy = {
            f"{row.state} {row.name}:{row.version}" for row in status.models if row.state in ("fetching", "loading")
        }
        is_expecting = not status.models or any(row.state == "waiting" for row in status.models)
        downloads = {f"{row.name}:{row.version}": row.download for row in status.models if row.download}
        for model, download in downloads.items():
            limit.note_count(model, download.bytes + (download.received_bytes or 0))
        if limit.is_over or not (busy or (is_expecting and waited_s < CATALOG_S_MAX)):
            reporter.progress("")
            return status
        for step in sorted(busy - told):
            reporter.note(clean(step))
        told |= busy
        if waited_s > QUIET_S:
            lines = [f"{clean(model)}: {describe_download(download)}" for model, download in downloads.items()]
            reporter.progress("\n".join(lines[:DOWNLOADS_SHOWN_MAX]))
        time.sleep(LOOK_S)


def _announce(site: LocalSite, status: Status, *, as_json: bool) -> None:
    access = open_access(site)
    examples: dict[str, Example] = {}
    for model in [model for model in status.models if model.state == "ready"][:EXAMPLES_MAX]:
        with suppress(AtollError):  # the site serves all the same
            examples[model.name] = find_example(access, model.name, "", site.folder.examples)
    if as_json:
        models = [
            {
                "name": model.name,
                "version": model.version,
                "state": model.state,
                "reason": model.reason,
                "request": examples[model.name].command if model.name in examples else None,
            }
            for model in status.models
        ]
        facts = {"site": status.name, "url": access.url, "token": access.token or None, "models": models}
        facts["certificate"] = access.certificate or None
        print_json(facts | {"ui": announcement.find_page_link(site), "config": str(site.folder.config)})
    else:
        print(f"{clean(status.name)} ({clean(status.jurisdiction)}) is ready at {access.url}")
        for model in status.models:
            print(describe_model(model))
        if not status.models:
            print("It has no model yet. It serves those of the cluster as soon as it gets them.")
        if site.wait_for_status().members.alive == 1:
            print("No other site responds at the moment; this one keeps looking for them.")
        for name, example in examples.items():
            announcement.print_example(site.folder, access, name, example)
        announcement.print_site(site, access, can_add_sites=False)
        print(f"next time  `atoll serve --join {status.name}` starts it without the token")
        print("Ctrl-C stops it.")
    sys.stdout.flush()
