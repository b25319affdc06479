"""Makes the running site of ``atoll serve`` the first site of a cluster, in place.

It gets lasting ports on the network, a name and a jurisdiction by an ordinary move, and a passphrase for its root key.
The site admits nobody before that last step, and the same command completes an opening that was interrupted.
"""

import argparse
import io
import sys
from contextlib import redirect_stdout

from agent.cli.serve.site_settings import plan_cluster_settings, read_config, update_config, write_cluster_settings
from agent.cli.shared.catalog_document_submission import find_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import config_path
from agent.cli.shared.context_choice import chosen_context, has_packaged_site
from agent.cli.shared.local_site_advice import raise_if_site_exists
from agent.cli.shared.local_site_folder import LOCAL, LocalSiteFolder
from agent.cli.shared.local_site_settings import Sections, merge, read_settings, replace_config
from agent.cli.shared.output import clean
from agent.cli.shared.passphrase import new_passphrase
from agent.cli.shared.site_queries import read_status
from agent.cli.shared.site_questions import SiteAsker
from agent.cli.site.location_prompts import REGION, host_as_name
from agent.cli.site.reload_and_restart import restart_with_present_file
from agent.cli.trust.site_moves import move
from agent.config.read import parse
from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, Refused, Unreachable, UsageError
from agent.foundation.state_entries import StateFolder
from agent.foundation.toml_writing import render_sections
from agent.wire.answers.moves import MovePlan
from agent.wire.documents.application import APPLICATION, ApplicationEntry
from agent.wire.questions import NOTHING, RELOAD

RESTART_S_MAX = 300.0
"""Requests in progress get a minute, and a small machine takes another one to start."""
FALLBACK_NAME = "first"
"""If the machine's name is of no use."""
USAGE_WITH_RESIDENCY = "any usage of applications whose residency excludes"
"""The plan of a move lists this for each site that has served a request, whether or not there are such applications."""


def find_local_site(args: argparse.Namespace) -> LocalSiteFolder | None:
    """Return the folder of the site that the command uses, if ``atoll serve`` has founded it.

    Raises:
        Unreachable: this machine has no site.
        Refused: it is a site of ``atoll serve --join``, which admits nobody.
    """
    if chosen_context(args) or args.socket:
        return None
    config = config_path(args).absolute()
    folder = LocalSiteFolder(config.parent)
    if config != folder.config:
        if args.config is None and not has_packaged_site():
            raise_if_site_exists(Unreachable)
            raise Unreachable(
                "no site runs on this machine",
                why="a new site joins through a running one",
                mend="start `atoll serve MODEL` in another terminal; name any other site with --config",
            )
        return None
    identity = folder.state / StateFolder.IDENTITY
    if (identity / "admin.key").exists():
        return folder
    if not (identity / "issuer.key").exists():
        raise Refused("this site does not admit others", mend="run the command at the cluster's first site")
    return None


class SiteOpening:
    """What the site still needs before it can admit another."""

    def __init__(self, args: argparse.Namespace, folder: LocalSiteFolder, client: AdminClient) -> None:
        """Check the options, and ask for the passphrase if the site has none; nothing changes yet."""
        self._folder, self._client = folder, client
        self._identity = folder.state / StateFolder.IDENTITY
        self._site = {"config": folder.config, "socket": None, "context": None, "admin_key": None, "json": False}
        self._status = read_status(client)
        self._place = self._plan_place(args)
        self._network = self._plan_network(args.announce)
        if self._place and not args.yes:
            self._check_nothing_is_lost()
        self._passphrase = ""
        if keystore.has_stored_passphrase(self._identity):
            if args.passphrase_file is None and sys.stdin.isatty():
                print("Choose a passphrase for the key that appoints admins. It cannot be reset.", file=sys.stderr)
            self._passphrase = new_passphrase(args.passphrase_file)

    def carry_out(self) -> None:
        """Open the site, which restarts for that; applications' connections wait meanwhile."""
        folder = self._folder
        from agent.drivers.system.file_locks import FileLock  # noqa: PLC0415 - it imports only on Linux

        with FileLock(folder.change_lock), redirect_stdout(sys.stderr):
            if self._place:
                print("Opening this site to the network; it restarts for that.", flush=True)
            before = read_config(folder)
            update_config(folder, self._network)
            try:
                self._apply()
            except AtollError:
                if folder.config.exists():
                    replace_config(folder, before)
                raise
            write_cluster_settings(folder, self._network)
            if self._passphrase:
                keystore.replace_stored_passphrase(self._identity, self._passphrase)
                status = read_status(self._client)
                print(f"This site is now {status.name} ({status.jurisdiction}), and stays open to other sites.")
                print(f"Keep a copy of {self._identity / 'operator'} and the passphrase in a safe place.\n")

    def _plan_place(self, args: argparse.Namespace) -> dict[str, str]:
        """Return the name, region and jurisdiction that the site moves to; empty if it has its place."""
        status = self._status
        if status.jurisdiction != LOCAL:
            if args.own_jurisdiction not in (None, status.jurisdiction) or args.own_name not in (None, status.name):
                raise UsageError(
                    f"this site is {status.name} ({status.jurisdiction}) already",
                    mend="leave out --own-name and --own-jurisdiction; `atoll site move` changes them",
                )
            return {}
        usable = (name for name in (status.name, host_as_name()) if name not in ("", LOCAL, "localhost", args.name))
        name = args.own_name or next(usable, FALLBACK_NAME)
        if name == args.name:
            raise UsageError(f"both sites would be called {name}", mend="give this one another with --own-name")
        region = REGION if status.region == LOCAL else status.region
        return {"name": name, "region": region, "jurisdiction": args.own_jurisdiction}

    def _check_nothing_is_lost(self) -> None:
        wanted = {"site": self._status.name, "force": True, "now": True, **self._place}
        deletes = MovePlan.read(self._client.post("/1/moves/plan", wanted)).deletes
        if not any(entry.residency for entry in find_bodies(self._client, ApplicationEntry, APPLICATION)):
            deletes = [text for text in deletes if not text.startswith(USAGE_WITH_RESIDENCY)]
        if deletes:
            raise Refused(
                f"this site has data that may not be in {self._place['jurisdiction']}",
                why="\n".join(map(clean, deletes)),
                mend="widen its residency, or add --yes to delete it",
            )

    def _plan_network(self, announce: list[str]) -> Sections:
        network = plan_cluster_settings(self._folder)
        if not announce:
            return network
        if "announce" in read_settings(self._folder.own_settings).get("listen", {}):
            raise UsageError(
                f"{self._folder.own_settings} sets announce too", mend="change it there, or leave the option out"
            )
        network = merge(network, {"listen": {"announce": [*dict.fromkeys(announce)]}})
        parse(render_sections(network), "--announce")
        return network

    def _apply(self) -> None:
        urgent = {**self._site, "force": True, "now": True, "timeout": RESTART_S_MAX}
        asker = SiteAsker(argparse.Namespace(**self._site), None)
        if self._place:
            self._client.post("/1/moves/consent", {"jurisdiction": self._place["jurisdiction"]})
            order = {"site": self._status.name, "tier": None, "cancel": False, "dry_run": False, "yes": True}
            with redirect_stdout(io.StringIO()) as told:  # its notes are about machines that travel
                is_waiting = move(argparse.Namespace(**urgent, **order, **self._place))
            if is_waiting:
                raise Refused(
                    f"this site has not moved to {self._place['jurisdiction']} yet",
                    why=told.getvalue().strip(),
                    mend="remove what it waits for, and run the command again",
                )
        if asker.ask(RELOAD, NOTHING).needs_restart:
            restart_with_present_file(argparse.Namespace(**urgent, site=None))
