"""``atoll join``: a machine with a token or an enrolment key becomes a site.

The issuer is looked for at the token's addresses, at the seeds of the settings, by multicast DNS on this
network, and at last through the proxy of the environment. Nobody else is asked anything.

A join that was cut off is simply repeated: the keys are kept, and the issuer knows them.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from agent.cli.shared.config_lookup import config_path, own_config
from agent.cli.shared.output import print_json
from agent.cli.shared.service_user import adopt
from agent.cli.shared.standard_streams import report
from agent.cli.shared.text_files import read_line
from agent.cli.site.consent_prompts import choose_consents
from agent.cli.site.enrolment import enrol
from agent.cli.site.environment_proxy import keep_proxy
from agent.cli.site.join_client import REFUSED, ConnectOptions, IssuedCredentials, admit
from agent.cli.site.member_move import move_member
from agent.cli.site.new_site_features import set_up_features
from agent.cli.site.new_site_files import (
    add_settings,
    announce_setting,
    check_machine,
    describe_member,
    keep_root_certificate,
    make_state_dir,
    missing,
    planned_settings,
    remove,
    start_or_advise,
    write_settings,
)
from agent.cli.site.packaged_service import is_packaged, stop_service
from agent.cli.site.prepared_token import TOKEN_FILE, prepared_token
from agent.cli.site.rejoin import find_returning_site, mark_lost_database, readmit
from agent.config.field_validators import is_loopback
from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.daemon.state.stores import list_stores
from agent.drivers.database.store import Store
from agent.drivers.system.keystore import complete_join, prepare_join
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import ConfigError, Refused, Unreachable, UsageError
from agent.logic.identity.certificates import read_passport
from agent.logic.identity.enrolment.requests import PrivateEnrolmentKey, decode_key, is_enrolment_key
from agent.logic.identity.join_tokens import TOKEN_CHARS_MAX, Token, decode_token
from agent.wire.membership_records import CertificateChain

SEEDS_KEY = "token_seeds"
"""Row of the store's ``meta`` table: ``host:port`` of each seed, blanks between; the agent tries
them as discovery source ``token``."""
BROWSE_S = 3.0
"""A site on this network answers within a second, unless the network is flooded."""
TOKEN_FILE_BYTES_MAX = 1 << 16
"""Far above any token; refuses a device or another file given by mistake."""
WRONG_USAGE, NOT_ADMITTED = 2, 3
"""Exit codes after which ``systemd/atoll-join.service`` does not try again."""
CANDIDATES_MAX = 64
"""Announced addresses of the issuer that are tried; anybody can announce more."""


@dataclass(frozen=True, slots=True)
class Joined:
    """What there is to tell of a join."""

    facts: dict[str, object]
    """For ``--json``."""
    summary: str
    details: dict[str, str]
    notes: list[str]
    """What the operator must do before the first start."""


def join(args: argparse.Namespace) -> int:
    """Join with the token that was given, or with the one that was left for this machine."""
    if (source := vars(args).get("from")) is not None:
        return move_member(args, source)
    if args.token is not None:
        return _join(args, _decoded(read_token(args.token)), lambda: True)
    while True:
        tried = _state_of_token_file()
        code = _join_with_prepared_token(args, tried)
        # systemd does not notice a token that is written while another one is tried.
        if code == 0 or _state_of_token_file() == tried:
            return code


def _state_of_token_file() -> tuple[int, int]:
    """Time of the last change, and size."""
    try:
        status = TOKEN_FILE.stat()
    except OSError:
        return 0, 0
    return status.st_mtime_ns, status.st_size


def _join_with_prepared_token(args: argparse.Namespace, state: tuple[int, int]) -> int:
    """Join with the token that was left for this machine, and delete it.

    Returns:
        ``NOT_ADMITTED`` if it is refused, so that systemd does not try it again and again.
    """
    try:
        if not (text := prepared_token()):
            report(
                UsageError(
                    "there is no token",
                    why=f"none was given, and there is none in {TOKEN_FILE}",
                    mend="run atoll join TOKEN with the output of `atoll token create`",
                ),
                as_json=args.json,
            )
            return WRONG_USAGE
        code = _join(args, _decoded(text), lambda: _state_of_token_file() == state)
    except (UsageError, ConfigError) as error:
        if isinstance(error, Refused) and error.what != REFUSED:
            raise  # not the issuer's decision: the clock may be wrong, or this may be another network
        report(error, as_json=args.json)
        return NOT_ADMITTED
    with suppress(OSError):  # it may be mounted into a container
        TOKEN_FILE.unlink(missing_ok=True)
    return code


def _decoded(text: str) -> Token | PrivateEnrolmentKey:
    return decode_key(text) if is_enrolment_key(text) else decode_token(text)


def _join(args: argparse.Namespace, token: Token | PrivateEnrolmentKey, is_wanted: Callable[[], bool]) -> int:
    """Join the token's cluster, and start the site if it is installed as a package."""
    joined = join_cluster(args, token, is_wanted, partial(choose_consents, args))
    if args.json:
        print_json(joined.facts)
    else:
        print(joined.summary)
        for title, text in joined.details.items():
            print(f"{title:<10} {text}")
    start_or_advise(args, joined.notes)
    return 0


def join_cluster(
    args: argparse.Namespace,
    token: Token | PrivateEnrolmentKey,
    is_wanted: Callable[[], bool] = lambda: True,
    choose: Callable[[], dict[str, object]] = dict,
) -> Joined:
    """Join the token's cluster, and write what this site needs to run.

    A machine with an enrolment key waits for an admin as long as ``is_wanted`` says so. ``choose`` returns further
    settings; it is called after the checks of this machine, and before the token is spent.
    """
    settings = planned_settings(args)
    config = config_path(args)
    returning = find_returning_site(token, settings) if isinstance(token, Token) else None
    notes = [] if returning else check_machine(args, settings)
    added = announce_setting(args) | choose()
    ways = ConnectOptions(settings.seeds, proxy_of(settings.network), os.environ, lambda: announced(token, settings))
    if isinstance(token, Token) and returning:
        admission = readmit(token, returning, settings, own_config(args), timeout_s=args.timeout, ways=ways)
    elif isinstance(token, Token):
        admission = _admission(args, token, settings, ways)
    else:
        if is_packaged(config):
            stop_service()  # the wait may take days
        admission = enrol(token, settings, args.timeout, ways, is_wanted)
    reply = admission.reply
    # The certificate comes last: until it is there the same command with the same token goes on from here.
    is_written = write_settings(
        args,
        {
            "site.name": read_passport(CertificateChain(reply.chain), reply.root).claims.name,
            "site.state_dir": settings.state_dir,
            "discovery.seeds": list(admission.seeds),
        },
    )
    is_proxy_new = admission.proxy is not None and settings.network.proxy is None
    if admission.proxy is not None and is_proxy_new:
        added |= keep_proxy(admission.proxy, settings, config)
    notes += add_settings(config, added)
    if admission.proxy is not None and not settings.seeds:
        # ``atoll doctor`` asks the proxy for them; the agent has them in its database anyway.
        add_settings(config, {"discovery.seeds": admission.seeds})
    if returning:
        mark_lost_database(settings)
    asyncio.run(keep_seeds(settings, admission.seeds))
    done = complete_join(settings.identity_dir, chain=reply.chain, root=reply.root, trust=reply.trust)
    keep_root_certificate(done.root, config)
    taken_over = [] if returning else [store.take_over(settings, done) for store in list_stores()]
    usage = "; ".join(filter(None, taken_over))
    remarks = set_up_features(config, settings) if is_written else []
    adopt(settings, config)
    claims = done.identity.claims
    facts: dict[str, object] = {
        "site": done.site.hex(),
        "name": claims.name,
        "cluster": done.cluster.hex(),
        "region": claims.region,
        "tier": claims.tier,
        "jurisdiction": claims.jurisdiction,
        "seeds": list(admission.seeds),
        "proxy": None if admission.proxy is None else str(admission.proxy),
        "config": str(config),
        "former_usage": usage,
    }
    details = {
        "state": returning and f"it has kept its keys and everything else in {settings.state_dir}",
        "settings": is_written and config,
        "proxy": is_proxy_new and f"{admission.proxy}, from the environment: there is no direct connection",
        "usage": usage,
        "note": "; ".join(remarks),
    }
    return Joined(facts, describe_member(done), {title: str(text) for title, text in details.items() if text}, notes)


def _admission(
    args: argparse.Namespace, token: Token, settings: SiteSettings, ways: ConnectOptions
) -> IssuedCredentials:
    """Make this site's keys and have them certified; delete them again if no issuer has seen them.

    Raises:
        AtollError: as ``admit``.
    """
    made = missing(settings.identity_dir)
    try:
        make_state_dir(settings)
        keys = prepare_join(settings.identity_dir)
        return admit(token, keys, args.timeout, ways)
    except (Refused, Unreachable, ConfigError):
        remove(made)
        raise


def announced(token: Token | PrivateEnrolmentKey, settings: SiteSettings) -> tuple[tuple[str, int], ...]:
    """Return where multicast DNS says that the token's issuer is; for an enrolment key, where any site is.

    At most ``CANDIDATES_MAX`` addresses are returned.
    """
    if not settings.discovery.mdns:
        return ()
    from agent.drivers.mesh.mdns import browse_once  # noqa: PLC0415 - most joins need no multicast

    part = settings.discovery
    interfaces = part.interfaces
    if not interfaces and is_loopback(settings.listen.mesh_host):
        interfaces = ("127.0.0.1",)
    try:
        found = asyncio.run(browse_once(token.root, interfaces, BROWSE_S, part.deny_interfaces))
    except OSError:
        return ()
    addresses = (
        (endpoint.host, endpoint.mesh_port)
        for endpoint, site in found
        if not isinstance(token, Token) or site == token.issuer
    )
    return tuple(dict.fromkeys(addresses))[:CANDIDATES_MAX]


async def keep_seeds(settings: SiteSettings, seeds: tuple[str, ...]) -> None:
    """Store the addresses that the agent calls first."""
    store = await Store.open(settings.store_path)
    try:
        await store.commit((Put("meta", {"key": SEEDS_KEY, "value": " ".join(seeds)}),))
    finally:
        await store.close()


def read_token(given: str) -> str:
    """Return the argument, or for ``-`` a line of the standard input."""
    if given != "-":
        return given
    if sys.stdin.isatty():
        print("Token: ", end="", file=sys.stderr, flush=True)
        text = sys.stdin.readline(TOKEN_CHARS_MAX + 2)
    else:
        text = read_line(Path("-"), TOKEN_FILE_BYTES_MAX)
    if not text.strip():
        raise UsageError("no token was entered", mend="copy what `atoll token create` printed")
    return text
