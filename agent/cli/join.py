"""``atoll join``: a machine with a token becomes a site.

The conversation is that of ``agent.identity.join_tokens``: one TLS connection to a seed, on which the
seed proves to be the token's issuer before anything of the token is used; then one request. The
proof and the request travel on the same connection, which is never silently reopened: the proof holds for one
connection only.

Where no address of the token answers, multicast DNS on this network says where else the issuer may
be: a hint like any other. Nobody else is asked anything, and nothing outside this network is.

A join that was cut off is simply repeated: the keys are kept, and the issuer knows them.
"""

import argparse
import asyncio
import http.client
import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from agent.cli.client import read_body
from agent.cli.config_lookup import config_path
from agent.cli.new_site_files import (
    check_machine,
    keep_root_certificate,
    make_state_dir,
    missing,
    planned_settings,
    remove,
    start_or_advise,
    write_settings,
)
from agent.cli.output import clean, print_json
from agent.cli.prepared_token import TOKEN_FILE, prepared_token
from agent.cli.service_user import adopt
from agent.cli.standard_streams import report
from agent.cli.text_files import read_line
from agent.config.settings import SiteSettings
from agent.drivers.clock import wall
from agent.drivers.keystore import JoinKeys, complete_join, prepare_join
from agent.drivers.store import Store
from agent.drivers.tls import join_context, peer_leaf
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import (
    ConfigError,
    Malformed,
    OutcomeUnknown,
    Refused,
    Unreachable,
    UsageError,
)
from agent.identity.join_tokens import (
    TOKEN_CHARS_MAX,
    IssuerProof,
    JoinReply,
    JoinRequest,
    Token,
    accept_reply,
    check_issuer,
    decode_token,
    make_request,
)
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.messagepack_codec import pack, unpack

CHAIN_PATH = "/join/1/chain"
JOIN_PATH = "/join/1"
REFUSAL_BYTES_MAX = 4096
SEEDS_KEY = "token_seeds"
"""Row of the store's ``meta`` table: ``host:port`` of each seed, blanks between; the agent tries
them as discovery source ``token``."""
SEEDS_KEPT_MAX = 16
BROWSE_S = 3.0
"""A site on this network answers within a second, unless the network is flooded."""
TOKEN_FILE_BYTES_MAX = 1 << 16
"""Far above any token; refuses a device or another file given by mistake."""
REFUSED = "the issuer refuses the join"
WRONG_USAGE, NOT_ADMITTED = 2, 3
"""Exit codes after which ``systemd/atoll-join.service`` does not try again."""
HINT_TIMEOUT_S = 5.0
"""For an announced address: it is on this network, or false."""
CANDIDATES_MAX = 64
"""Announced addresses of the issuer that are tried; anybody can announce more."""


@dataclass(frozen=True, slots=True)
class IssuedCredentials:
    """An issuer's verified answer."""

    reply: JoinReply
    seeds: tuple[str, ...]
    """``host:port`` of members, the token's own first."""


def join(args: argparse.Namespace) -> int:
    """Join with the token that was given, or with the one that was left for this machine."""
    if args.token is not None:
        return _join(args, decode_token(_token_text(args.token)))
    while True:
        tried = _state_of_token_file()
        code = _join_with_prepared_token(args)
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


def _join_with_prepared_token(args: argparse.Namespace) -> int:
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
        code = _join(args, decode_token(text))
    except (UsageError, ConfigError) as error:
        if isinstance(error, Refused) and error.what != REFUSED:
            raise  # not the issuer's decision: the clock may be wrong, or this may be another network
        report(error, as_json=args.json)
        return NOT_ADMITTED
    with suppress(OSError):  # it may be mounted into a container, and is used up anyway
        TOKEN_FILE.unlink(missing_ok=True)
    return code


def _join(args: argparse.Namespace, token: Token) -> int:
    """Join the token's cluster, write what this site needs to run, and start it if it is installed as a package."""
    settings = planned_settings(args)
    config = config_path(args)
    notes = check_machine(args, settings)
    admission = _admission(args, token, settings)
    reply = admission.reply
    # The certificate comes last: until it is there the same command with the same token goes on from here.
    is_written = write_settings(
        args,
        {
            "site.name": token.name,
            "site.state_dir": settings.state_dir,
            "discovery.seeds": list(admission.seeds),
        },
    )
    asyncio.run(_keep_seeds(settings, admission.seeds))
    done = complete_join(
        settings.identity_dir, chain=reply.chain, root=reply.root, trust=reply.trust
    )
    keep_root_certificate(done.root, config)
    adopt(settings, config)
    claims = done.identity.claims
    if args.json:
        print_json(
            {
                "site": done.site.hex(),
                "name": claims.name,
                "cluster": done.cluster.hex(),
                "region": claims.region,
                "tier": claims.tier,
                "jurisdiction": claims.jurisdiction,
                "seeds": list(admission.seeds),
                "config": str(config),
            }
        )
    else:
        print(
            f"{claims.name} ({done.site.hex()[:8]}) is a site of cluster {done.cluster.hex()[:16]}:"
            f" {claims.region}, {claims.tier}, {claims.jurisdiction}"
        )
        if is_written:
            print(f"settings   {config}")
    start_or_advise(args, notes)
    return 0


def _admission(args: argparse.Namespace, token: Token, settings: SiteSettings) -> IssuedCredentials:
    """Make this site's keys and have them certified; delete them again if no issuer has seen them.

    Raises:
        AtollError: as ``admit``.
    """
    made = missing(settings.identity_dir)
    try:
        make_state_dir(settings)
        keys = prepare_join(settings.identity_dir)
        return admit(token, keys, args.timeout, lambda: announced(token, settings))
    except (Refused, Unreachable, ConfigError):
        remove(made)
        raise


def announced(token: Token, settings: SiteSettings) -> tuple[tuple[str, int], ...]:
    """Where this network says that the token's issuer is; at most ``CANDIDATES_MAX`` addresses."""
    if not settings.discovery.mdns:
        return ()
    from agent.drivers.mdns import browse_once  # noqa: PLC0415 - most joins need no multicast

    part = settings.discovery
    interfaces = part.interfaces
    if not interfaces and _is_loopback(settings.listen.mesh_host):
        interfaces = ("127.0.0.1",)
    try:
        found = asyncio.run(browse_once(token.root, interfaces, BROWSE_S, part.deny_interfaces))
    except OSError:
        return ()
    addresses = ((one.host, one.mesh_port) for one, site in found if site == token.issuer)
    return tuple(dict.fromkeys(addresses))[:CANDIDATES_MAX]


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def admit(
    token: Token,
    keys: JoinKeys,
    timeout_s: float,
    browse: Callable[[], tuple[tuple[str, int], ...]] = tuple,
) -> IssuedCredentials:
    """Ask the token's seeds in turn until one has decided; then whoever ``browse`` finds.

    Raises:
        Refused: the issuer said no, or whoever answered is not the issuer.
        Unreachable: no seed answered; each is named with its reason.
        OutcomeUnknown: the same, but one had been asked: it may know the keys, so they must be kept.
    """
    request = make_request(token, keys.site_private, keys.gossip_private)
    troubles = []
    is_asked = False
    for host, port in _places(token, browse):
        is_hint = (host, port) not in token.seeds
        try:
            reply = ask_seed(token, request, host, port, HINT_TIMEOUT_S if is_hint else timeout_s)
        except (Unreachable, OutcomeUnknown) as error:
            troubles.append(f"{_address(host, port)}: {error.why}")
            is_asked = is_asked or isinstance(error, OutcomeUnknown)
            continue
        except (Refused, Malformed) as error:
            if not is_hint or error.what == REFUSED:
                raise  # an address from the token, or the issuer's decision
            troubles.append(f"{_address(host, port)} (announced): {error}")
            continue
        try:
            accept_reply(token, request, reply, wall())
        except Refused as error:  # the token is spent: the keys must be kept
            raise Malformed(error.what, why=error.why, mend=error.mend) from error
        addresses = (*token.seeds, *reply.seeds)
        seeds = tuple(dict.fromkeys(_address(host, port) for host, port in addresses))
        return IssuedCredentials(reply, seeds[:SEEDS_KEPT_MAX])
    raise (OutcomeUnknown if is_asked else Unreachable)(
        "no issuer in the token answered",
        why="\n".join(troubles) or "it names no address, and none is announced on this network",
        mend="check that the issuer runs (`atoll status` there) and that its mesh port is open to"
        " this machine; then run the same command again",
    )


def _places(
    token: Token, browse: Callable[[], tuple[tuple[str, int], ...]]
) -> Iterator[tuple[str, int]]:
    """The token's addresses, then those announced on this network."""
    yield from token.seeds
    yield from (place for place in browse() if place not in token.seeds)


def ask_seed(
    token: Token, request: JoinRequest, host: str, port: int, timeout_s: float
) -> JoinReply:
    """One conversation with one seed.

    Raises:
        Unreachable: no connection or no answer; nothing was asked.
        OutcomeUnknown: the request was sent and no answer came; asking again is harmless.
        Refused: it is not the issuer, or the issuer refuses.
        Malformed: it does not speak this protocol.
    """
    connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=join_context())
    try:
        try:
            connection.connect()
            connection.auto_open = 0  # the proof holds for this connection only
            shown = unpack(IssuerProof, _exchange(connection, "GET", CHAIN_PATH, None))
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable(f"{host}:{port} does not answer", why=_reason(error)) from error
        if not isinstance(connection.sock, ssl.SSLSocket):
            raise Unreachable(f"{host}:{port} hung up", why="it closed the connection")
        check_issuer(token, shown, peer_leaf(connection.sock), wall())
        try:
            answer = _exchange(connection, "POST", JOIN_PATH, pack(request))
        except (OSError, http.client.HTTPException) as error:
            raise OutcomeUnknown(
                f"{host}:{port} did not answer the join request",
                why=_reason(error),
                mend="run the same command again: the keys are kept",
            ) from error
        return unpack(JoinReply, answer)
    finally:
        connection.close()


def _exchange(
    connection: http.client.HTTPSConnection, method: str, path: str, body: bytes | None
) -> bytes:
    connection.request(method, path, body, {"Content-Type": "application/msgpack"})
    response = connection.getresponse()
    data = read_body(response, MESH_BODY_BYTES_MAX)
    if response.status == http.client.OK:
        return data
    reason = clean(data[:REFUSAL_BYTES_MAX].decode("utf-8", "replace"))
    if response.status == http.client.FORBIDDEN:
        raise Refused(REFUSED, why=reason)
    raise Malformed(
        f"{connection.host}:{connection.port} answers {response.status} to {method} {path}",
        why=reason,
        mend="check that it is an Atoll site of this version",
    )


async def _keep_seeds(settings: SiteSettings, seeds: tuple[str, ...]) -> None:
    store = await Store.open(settings.store_path)
    try:
        await store.commit((Put("meta", {"key": SEEDS_KEY, "value": " ".join(seeds)}),))
    finally:
        await store.close()


def _token_text(given: str) -> str:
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


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _reason(error: BaseException) -> str:
    match error:
        case TimeoutError():
            return "no answer in time"
        case ssl.SSLError():
            return f"TLS failed: {error.reason or error}"
        case OSError():
            return error.strerror or str(error)
        case _:
            return str(error) or type(error).__name__
