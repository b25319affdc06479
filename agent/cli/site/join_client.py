"""Finds the issuer of a token, and has it certify this site's keys.

The conversation is that of ``agent.logic.identity.join_tokens``: one TLS connection, on which the other end proves to
be the token's issuer before anything of the token is used; then one request. The connection is never silently reopened,
because the proof holds for one connection only.

An address is only a hint: the same private address exists in many networks, and a name's address can change. So a
machine that answers wrongly is skipped.
"""

import asyncio
import http.client
import socket
import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar

from agent.cli.shared.client import read_body
from agent.cli.shared.output import clean
from agent.cli.site.environment_proxy import environment_proxy
from agent.drivers.network.http_proxy import Proxy, authority
from agent.drivers.network.intercepted_tls import INTERCEPTED, foreign_issuer, interception, probe_issuer
from agent.drivers.network.tcp_connect import connect_blocking
from agent.drivers.network.tls import join_context, peer_leaf
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import JoinKeys
from agent.foundation.errors import AtollError, Malformed, OutcomeUnknown, Refused, Unreachable, UsageError
from agent.foundation.private_addresses import is_private
from agent.logic.identity.join_tokens import (
    IssuerProof,
    JoinReply,
    JoinRequest,
    Token,
    accept_reply,
    check_issuer,
    make_request,
)
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.messagepack_codec import pack, unpack

CHAIN_PATH = "/join/1/chain"
JOIN_PATH = "/join/1"
ENROL_PATH = "/enrol/1"
REFUSAL_BYTES_MAX = 4096
SEEDS_KEPT_MAX = 16
REFUSED = "the issuer refuses the join"
FIRST_TRY_S = 5.0
"""Time for a connection before the next way is tried; a firewall drops packets without a word."""
HINT_TIMEOUT_S = 5.0
"""For an address from multicast DNS: it is on this network, or false."""
NO_CONNECTION = "no connection in time"
DROPS_MAX, DROP_PAUSE_S = 3, 0.5
"""A site that many strangers call at once drops some connections before anything was asked. Those are tried again."""
_DROPS = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError)

T = TypeVar("T")
Place = tuple[str, int]


@dataclass(frozen=True, slots=True)
class ConnectOptions:
    """How the issuer may be reached, besides directly at the token's addresses."""

    seeds: Sequence[Place] = ()
    """The seeds in the settings."""
    proxy: Proxy | None = None
    """The proxy in the settings."""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The environment, whose proxy is tried if the settings have no proxy and nothing answers directly."""
    browse: Callable[[], Iterable[Place]] = tuple
    """Looks for the issuer on this network by multicast DNS."""


@dataclass(frozen=True, slots=True)
class Route:
    """One way to one address."""

    host: str
    port: int
    proxy: Proxy | None = None
    is_hint: bool = False
    """Anybody on this network may have announced it."""

    def __str__(self) -> str:
        """For messages."""
        way = f" through {self.proxy}" if self.proxy else " (announced)" if self.is_hint else ""
        return f"{authority(self.host, self.port)}{way}"


@dataclass(frozen=True, slots=True)
class IssuedCredentials:
    """An issuer's verified answer."""

    reply: JoinReply
    seeds: tuple[str, ...]
    """``host:port`` of the issuer, first the one that worked."""
    proxy: Proxy | None
    """The proxy that was used."""


def admit(token: Token, keys: JoinKeys, timeout_s: float, ways: ConnectOptions) -> IssuedCredentials:
    """Try every way in turn until the issuer has decided.

    Raises:
        Refused: the issuer said no, or only others answered.
        Unreachable: nobody answered; each address is named with its reason.
        OutcomeUnknown: the same, but one had been asked: it may know the keys, so they must be kept.
        Malformed: the issuer's answer is wrong.
    """
    request = make_request(token, keys.site_private, keys.gossip_private)
    reply, route = first_answer(token.seeds, timeout_s, ways, lambda *way: ask_seed(token, request, *way))
    try:
        accept_reply(token, request, reply, wall())
    except Refused as error:  # the token is spent: the keys must be kept
        raise Malformed(error.what, why=error.why, mend=error.mend) from error
    return IssuedCredentials(reply, kept_seeds(route, (*token.seeds, *reply.seeds)), route.proxy)


def first_answer(
    seeds: Sequence[Place], timeout_s: float, ways: ConnectOptions, ask: Callable[[Route, float, float], T]
) -> tuple[T, Route]:
    """What ``ask`` gets at the first route that works; it is given the times for connecting and for an answer.

    Raises:
        AtollError: as ``admit``.
    """
    failures: dict[Route, AtollError] = {}
    notes: list[str] = []
    for route, connect_s in _attempts(seeds, ways, timeout_s, failures, notes):
        answer_s = min(timeout_s, HINT_TIMEOUT_S) if route.is_hint else timeout_s
        try:
            return ask(route, connect_s, answer_s), route
        except (Unreachable, OutcomeUnknown, Refused, Malformed) as error:
            if error.what == REFUSED:
                raise
            failures[route] = error
    raise _failure(seeds, failures, notes)


def _attempts(
    seeds: Sequence[Place],
    ways: ConnectOptions,
    timeout_s: float,
    failures: Mapping[Route, AtollError],
    notes: list[str],
) -> Iterator[tuple[Route, float]]:
    """Each route with its time for connecting. ``failures`` grows meanwhile."""
    places = tuple(dict.fromkeys((*seeds, *ways.seeds)))
    first_s = min(timeout_s, FIRST_TRY_S)
    for host, port in places:
        is_proxied = ways.proxy is not None and ways.proxy.is_for(host)
        yield Route(host, port, ways.proxy if is_proxied else None), first_s
    for host, port in ways.browse():
        if Route(host, port) not in failures:
            yield Route(host, port, is_hint=True), first_s
    try:
        proxy = None if ways.proxy else environment_proxy(ways.environment)
    except UsageError as error:
        notes.append(str(error))
    else:
        for host, port in places:
            if proxy is not None and proxy.is_for(host):
                yield Route(host, port, proxy), first_s
    for route, failure in list(failures.items()):
        if timeout_s > first_s and failure.why == NO_CONNECTION and not route.is_hint:
            yield route, timeout_s - first_s
    yield from ((route, first_s) for route in _dropped_routes(failures))


def _dropped_routes(failures: Mapping[Route, AtollError]) -> Iterator[Route]:
    """Each route whose latest connection was dropped, after a pause. ``failures`` changes meanwhile."""
    for _ in range(DROPS_MAX):
        for route, failure in list(failures.items()):
            if isinstance(failure, Unreachable) and isinstance(failure.__cause__, _DROPS) and not route.is_hint:
                time.sleep(DROP_PAUSE_S)
                yield route


def kept_seeds(worked: Route, others: Iterable[Place]) -> tuple[str, ...]:
    """Return the addresses to keep as seeds.

    If a public address worked, private addresses are dropped: in this network they may belong to other machines.
    """
    kept = (place for place in others if is_private(worked.host) or not is_private(place[0]))
    places = dict.fromkeys(((worked.host, worked.port), *kept))
    return tuple(authority(*place) for place in places)[:SEEDS_KEPT_MAX]


def _failure(seeds: Sequence[Place], failures: Mapping[Route, AtollError], notes: list[str]) -> AtollError:
    """Return one error for all attempts, with the remedy of the attempt that came closest to success."""
    why = "\n".join([*(f"{route}: {_told(error)}" for route, error in failures.items()), *notes])
    is_asked = any(isinstance(failure, OutcomeUnknown) for failure in failures.values())
    answered = {
        route: error
        for route, error in failures.items()
        if isinstance(error, Refused | Malformed) and not route.is_hint
    }
    if answered and not is_asked:
        route = min(answered, key=lambda tried: answered[tried].what != INTERCEPTED)
        best = answered[route]
        others = (f"{failed}: {_told(error)}" for failed, error in failures.items() if failed != route)
        return Refused(best.what, why="\n".join([f"{route}: {best.why}", *others]), mend=best.mend)
    mends = ["check that the issuer runs (`atoll status` there) and that its mesh port is open to this machine"]
    if seeds and all(is_private(host) for host, _ in seeds):
        mends.append(
            "the token has only private addresses: if the issuer is in another network or a cloud, set"
            " [listen] announce there to its public name or address, restart it, and create a new token"
        )
    elif not any(route.proxy for route in failures):
        mends.append("if this network has a proxy, set [network] proxy or $https_proxy (which sudo drops)")
    return (OutcomeUnknown if is_asked else Unreachable)(
        "no issuer in the token responded",
        why=why or "it names no address, and none is announced on this network",
        mend="; ".join((*mends, "then run the command again")),
    )


def _told(error: AtollError) -> str:
    return error.why if isinstance(error, Unreachable) else f"{error.what}: {error.why}"


def ask_seed(token: Token, request: JoinRequest, route: Route, connect_s: float, answer_s: float) -> JoinReply:
    """One conversation at one address.

    Raises:
        Unreachable: no connection or no answer; nothing was asked.
        OutcomeUnknown: the request was sent and no answer came; asking again is harmless.
        Refused: it is not the issuer, or the issuer refuses.
        Malformed: it does not speak this protocol.
    """

    def body(shown: IssuerProof, leaf: bytes) -> bytes:
        check_issuer(token, shown, leaf, wall())
        return pack(request)

    return converse(token.seeds, route, connect_s, answer_s, JOIN_PATH, body, JoinReply)


def converse(
    seeds: Sequence[Place],
    route: Route,
    connect_s: float,
    answer_s: float,
    path: str,
    body: Callable[[IssuerProof, bytes], bytes],
    reply: type[T],
) -> T:
    """As ``ask_seed``; ``body`` checks the other end's proof and TLS certificate, and returns the request."""
    connection = http.client.HTTPConnection(route.host, route.port)
    connection.auto_open = 0  # the proof holds for this connection only
    try:
        try:
            connection.sock = _secured(seeds, route, connect_s, answer_s)
            shown = unpack(IssuerProof, _exchange(connection, "GET", CHAIN_PATH, None))
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable(f"{route} does not respond", why=_reason(error)) from error
        if not isinstance(connection.sock, ssl.SSLSocket):
            raise Unreachable(f"{route} hung up", why="it closed the connection")
        request = body(shown, peer_leaf(connection.sock))
        try:
            return unpack(reply, _exchange(connection, "POST", path, request))
        except (OSError, http.client.HTTPException, Malformed) as error:
            raise OutcomeUnknown("the join request got no response", why=_reason(error)) from error
    finally:
        connection.close()


def _secured(seeds: Sequence[Place], route: Route, connect_s: float, answer_s: float) -> ssl.SSLSocket:
    """A TLS connection to something that may be a site.

    Raises:
        Refused: its certificate is that of a proxy or a web server.
    """
    with _connected(route, connect_s) as plain:
        plain.settimeout(answer_s)
        # Firewalls that filter by name want to see it; Python sends none for an address.
        name = route.host.rstrip(".").partition("%")[0]
        try:
            secured = join_context().wrap_socket(plain, server_hostname=name)
        except ssl.SSLError:
            if not (issuer := _issuer_at(route, connect_s)):
                raise
        else:
            if not (issuer := foreign_issuer(secured.getpeercert(binary_form=True) or b"")):
                return secured
            secured.close()
    hosts = (host for host, _ in seeds if not is_private(host))
    raise interception(issuer, (route.host, *hosts))


def _issuer_at(route: Route, timeout_s: float) -> str:
    with suppress(OSError, Unreachable), _connected(route, timeout_s) as connection:
        return asyncio.run(asyncio.wait_for(probe_issuer(connection, route.host), timeout_s))
    return ""


def _connected(route: Route, timeout_s: float) -> socket.socket:
    try:
        if route.proxy is None:
            return connect_blocking((route.host, route.port), timeout_s)
        return route.proxy.connect(route.host, route.port, timeout_s, connect_blocking)
    except TimeoutError:
        raise Unreachable(f"{route} does not respond", why=NO_CONNECTION) from None


def _exchange(connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None) -> bytes:
    connection.request(method, path, body, {"Content-Type": "application/msgpack"})
    response = connection.getresponse()
    data = read_body(response, MESH_BODY_BYTES_MAX)
    if response.status == http.client.OK:
        return data
    reason = clean(data[:REFUSAL_BYTES_MAX].decode("utf-8", "replace"))
    # Before its proof, anybody may have sent this.
    if response.status == http.client.FORBIDDEN and path == JOIN_PATH:
        raise Refused(REFUSED, why=reason)
    if response.status == http.client.FORBIDDEN and path == ENROL_PATH:
        raise Refused("this machine cannot be enrolled", why=reason)  # another issuer may know better
    raise Malformed(
        f"{connection.host}:{connection.port} responds with {response.status} to {method} {path}",
        why=reason,
        mend="check that it is an Atoll site of this version",
    )


def _reason(error: BaseException) -> str:
    match error:
        case TimeoutError():
            return "no response in time"
        case ssl.SSLError():
            return f"TLS failed: {error.reason or error}"
        case OSError():
            return error.strerror or str(error)
        case _:
            return str(error) or type(error).__name__
