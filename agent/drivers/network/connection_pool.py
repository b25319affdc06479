"""The pool of TLS connections to other sites, over whichever way the dialer has found.

Connections are checked when they are made, and each request is checked again. After a revocation, only the
connections that ``verify`` refuses now are closed, so that no other call is interrupted.

A connection to a site's former address, from a former address of this machine, or through a relay that has failed
stays open without answering, and calls on it would wait for their time-outs. So it is closed as soon as that is known.
"""

import asyncio
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast
from weakref import WeakSet

import aiohttp

from agent.drivers.network import tcp_connect
from agent.drivers.network.dial_queue import DialQueue
from agent.drivers.network.tls import Verify, peer_identity
from agent.drivers.network.tls_pinning import require_site, server_name
from agent.drivers.system.link_timeouts import kernel_round_trip_s, kernel_silence_s, link_timeout
from agent.foundation.errors import Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.wire.membership_records import Address

if TYPE_CHECKING:
    from aiohttp.client_proto import ResponseHandler
    from aiohttp.client_reqrep import ClientRequest, ConnectionKey
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace


class Target(NamedTuple):
    """Whom to connect to."""

    site: SiteId | None
    """None: any member that answers at the address."""
    is_data: bool = False
    """Whether the connection is for the site's gateway, and not for its control process."""
    may_detour: bool = True
    """See ``ConnectionPlanner.ways``."""
    may_be_indirect: bool = True
    """False: only the direct way counts, as for a home."""
    is_test: bool = False
    """Whether this is a test: the site has asked if this port of its two ports can be reached."""

    @property
    def key(self) -> str:
        """For aiohttp's ``server_hostname``, by which it tells apart connections to one address."""
        flags = "".join(str(int(flag)) for flag in self[1:])
        return f"{flags}.{(self.site or b'').hex()}"

    @classmethod
    def of_key(cls, key: str) -> "Target":
        """The inverse of ``key``."""
        flags, _, site = key.partition(".")
        return cls(SiteId(bytes.fromhex(site)) or None, *(flag == "1" for flag in flags))


class Dialed(NamedTuple):
    """A connection to a site, before the TLS handshake with it."""

    socket: socket.socket
    name: str = ""
    """See ``tcp_connect.Connected``."""
    relay: SiteId | None = None

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()


Dial = Callable[[Target, Address], Awaitable[Dialed]]
"""Connects to a target that was last known at the address; raises ``OSError``."""


class PooledConnection(Struct):
    """What is known of a connection."""

    site: SiteId
    host: str
    """Where the site was when the connection was made."""
    relay: SiteId | None


class Upgraded(Protocol):
    """The protocol that has taken over a connection from HTTP."""

    @property
    def is_waiting(self) -> bool:
        """Whether a request waits for an answer."""

    def retire(self) -> None:
        """Take no more requests, and close when the last one has ended."""

    def close(self) -> None:
        """Close now."""


BeforeSending = Callable[[PooledConnection | None], Awaitable[None]]
BEFORE_SENDING: Final = ContextVar[BeforeSending | None]("before_sending", default=None)
"""Awaited with the connection before any of a request is sent, and with None before a new one is made for it."""
IS_NEW_CONNECTION: Final = ContextVar[bool]("is_new_connection", default=False)
"""Whether a connection was made for the last request of this context."""
LAST_CONNECTION: Final = ContextVar[PooledConnection]("last_connection")
"""The connection of the last request of this context."""


def close_refused(transports: Iterable[asyncio.BaseTransport | None], verify: Verify) -> int:
    """Abort connections whose peer is refused now; return their number. Peers without certificate stay."""
    count = 0
    for transport in list(transports):
        if transport is None or transport.is_closing():
            continue
        try:
            peer_identity(transport.get_extra_info("ssl_object"), verify)
        except (Refused, Malformed):
            # uvloop's transport is no subclass of asyncio's.
            cast("asyncio.Transport", transport).abort()
            count += 1
    return count


async def dial_directly(_: Target, address: Address) -> Dialed:
    """The ``Dial`` of a program that knows no members."""
    made = await tcp_connect.connect((address,))
    return Dialed(made.socket, made.name)


class SitePool(aiohttp.BaseConnector):
    """aiohttp's pool; each request has a ``Target.key`` as its ``server_hostname``."""

    def __init__(self, verify: Verify, dial: Dial = dial_directly, *, dials_max: int = 0, **options: Any) -> None:
        """``verify`` checks that a peer is a member now; ``options``: for ``aiohttp.BaseConnector``.

        ``dials_max``: connections to one site that are made at once; 0: any number.
        """
        super().__init__(**options)
        self._dials = DialQueue(dials_max) if dials_max else None
        self._verify, self._dial = verify, dial
        self._made: dict[ResponseHandler, PooledConnection] = {}
        self.with_heartbeats: WeakSet[ResponseHandler] = WeakSet()
        """Connections that have carried a heartbeat; see ``request_heartbeat``."""
        self._watches: dict[ResponseHandler, asyncio.TimerHandle] = {}
        self._upgraded: dict[ResponseHandler, Upgraded] = {}

    async def connect(
        self,
        req: "ClientRequest",
        traces: "list[Trace]",
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> "Connection":
        """As in aiohttp, and after ``BEFORE_SENDING``."""
        before_sending = BEFORE_SENDING.get()
        if before_sending is not None and not self._conns.get(req.connection_key):
            await before_sending(None)
        IS_NEW_CONNECTION.set(False)
        if self._dials is None or timeout.connect is None or self._conns.get(req.connection_key):
            connection = await super().connect(req, traces, timeout)
        else:
            connect = partial(super().connect, req, traces, aiohttp.ClientTimeout())
            connection = await self._dials.run(req.connection_key, connect, timeout.connect)
        assert connection.protocol is not None, "it is new or was idle"
        made = self._made[connection.protocol]
        LAST_CONNECTION.set(made)
        if before_sending is not None:
            try:
                await before_sending(made)
            except BaseException:
                connection.release()
                raise
        return connection

    async def _create_connection(
        self,
        req: "ClientRequest",
        traces: "list[Trace]",  # noqa: ARG002 - aiohttp's signature
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - the same
    ) -> "ResponseHandler":
        target, host = Target.of_key(req.server_hostname or ""), req.url.host or ""
        try:
            async with link_timeout(timeout.sock_connect):
                dialed = await self._dial(target, Address(host, req.port or 0))
                site, protocol = await self._handshake(dialed, cast("ssl.SSLContext", req.ssl), target)
        except OSError as error:
            if isinstance(error, TimeoutError) and error.errno is None:
                raise
            error.strerror = error.strerror or str(error)  # aiohttp shows only this text
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        self._made = {handler: made for handler, made in self._made.items() if handler.is_connected()}
        self._upgraded = {http: upgraded for http, upgraded in self._upgraded.items() if http in self._made}
        self._made[protocol] = PooledConnection(site, host, dialed.relay)
        IS_NEW_CONNECTION.set(True)
        return protocol

    async def _handshake(
        self, dialed: Dialed, context: ssl.SSLContext, target: Target
    ) -> "tuple[SiteId, ResponseHandler]":
        name = dialed.name or ("" if target.site is None else server_name(target.site))
        loop = asyncio.get_running_loop()
        try:
            transport, protocol = await loop.create_connection(
                self._factory, sock=dialed.socket, ssl=context, server_hostname=name or "atoll"
            )
        except BaseException:
            # Only the transport may close the descriptor. uvloop leaves it in the socket object if the peer is
            # gone at once, and the garbage collector would then close whatever has that number next.
            if not isinstance(loop, asyncio.BaseEventLoop):
                dialed.socket.detach()
            raise
        try:
            identity = require_site(transport.get_extra_info("ssl_object"), self._verify, target.site)
        except BaseException:
            transport.abort()
            raise
        return identity.site, protocol

    def hand_over(self, connection: "Connection", upgraded: Upgraded) -> PooledConnection:
        """Stop using a connection for HTTP. It is still closed for the same reasons, but takes no place in the pool."""
        protocol = connection.protocol
        assert protocol is not None, "it has not been released"
        self._upgraded[protocol] = upgraded
        connection.release()
        return self._made[protocol]

    def _release(self, key: "ConnectionKey", protocol: "ResponseHandler", *, should_close: bool = False) -> None:
        if protocol in self._upgraded:
            self._release_acquired(key, protocol)
        else:
            super()._release(key, protocol, should_close=should_close)

    def close_upgraded(self) -> None:
        """Close the connections that were handed over, which ``close`` does not."""
        for upgraded in self._upgraded.values():
            upgraded.close()

    def _is_waiting(self, protocol: "ResponseHandler") -> bool:
        """Whether a request waits for an answer on the connection."""
        upgraded = self._upgraded.get(protocol)
        return protocol in self._acquired if upgraded is None else upgraded.is_waiting

    def abort_idle(self, site: SiteId) -> None:
        """Abort the idle connections to a site of which one has died: a retry would get them."""
        for protocol, made in list(self._made.items()):
            if made.site == site and protocol.transport and not self._is_waiting(protocol):
                protocol.transport.abort()

    def watch(self, protocol: "ResponseHandler", silent_s_max: float) -> None:
        """Until ``unwatch``, abort a connection with heartbeats if nothing comes for this long.

        Idle connections to the same site are aborted with it: they have probably died too, and a retry would get one.
        """
        loop = asyncio.get_running_loop()

        def look() -> None:
            # The kernel's count is right even if this process has not run for a while.
            is_expected = protocol.is_connected() and protocol in self.with_heartbeats
            silent_s = _silence_s(protocol.transport) if is_expected else 0.0
            connection = protocol.transport.get_extra_info("socket") if protocol.transport else None
            limit_s = link_limit_s(silent_s_max, kernel_round_trip_s(connection), DIRECT_ROUND_TRIPS)
            if silent_s < limit_s:
                self._watches[protocol] = loop.call_later(limit_s - silent_s, look)
                return
            self.abort_idle(self._made[protocol].site)
            if protocol.transport:
                protocol.transport.abort()

        self._watches[protocol] = loop.call_later(silent_s_max, look)

    def unwatch(self, protocol: "ResponseHandler") -> None:
        """End ``watch``, if it has not ended yet."""
        if (timer := self._watches.pop(protocol, None)) is not None:
            timer.cancel()

    def close_refused(self) -> int:
        """Abort all connections whose peer is refused now."""
        return close_refused((handler.transport for handler in self._made), self._verify)

    def is_connected_to(self, site: SiteId) -> bool:
        """Whether a connection to the site is open."""
        return any(made.site == site for _, made in self._open())

    def close_moved(self, site: SiteId, host: str) -> None:
        """Abort connections that were made when the site was at another address than ``host``."""
        for transport, made in self._open():
            if made.site == site and without_zone(made.host) != without_zone(host):
                transport.abort()

    def close_left(self, is_here: Callable[[str], bool]) -> None:
        """Abort connections from addresses that this machine no longer has."""
        for transport, _ in self._open():
            name = transport.get_extra_info("sockname")
            if isinstance(name, tuple) and not is_here(without_zone(name[0]).removeprefix("::ffff:")):
                transport.abort()

    def silent_relays(self, silent_s: float) -> set[SiteId] | None:
        """Return the relays through which a request has heard nothing for this long; None if no request is relayed."""
        waiting = [
            (protocol.transport, made.relay)
            for protocol, made in self._made.items()
            if made.relay and protocol.is_connected() and self._is_waiting(protocol)
        ]
        silent = {relay for transport, relay in waiting if _silence_s(transport) >= silent_s}
        return silent if waiting else None

    def close_relayed(self, has_failed: Callable[[SiteId, SiteId, float], bool]) -> None:
        """Abort relayed connections for which ``has_failed(relay, site, seconds of silence)`` is true."""
        for transport, made in self._open():
            if made.relay is not None and has_failed(made.relay, made.site, _silence_s(transport)):
                transport.abort()

    def retire_relayed(self, is_direct: Callable[[SiteId], bool]) -> None:
        """Close relayed connections after their next response, if their site can be reached without a relay now."""
        for protocol, made in self._made.items():
            if made.relay is not None and is_direct(made.site):
                protocol.force_close()
                if protocol in self._upgraded:
                    self._upgraded[protocol].retire()

    def _open(self) -> Iterator[tuple[asyncio.Transport, PooledConnection]]:
        for protocol, made in list(self._made.items()):
            if (transport := protocol.transport) is not None and not transport.is_closing():
                yield transport, made


def _silence_s(transport: asyncio.Transport | None) -> float:
    """Time since data last came; 0 if the connection passes an older relay, and so is no TCP socket."""
    return kernel_silence_s(None if transport is None else transport.get_extra_info("socket"))


def without_zone(host: str) -> str:
    """Remove the zone of a link-local address, which has several spellings."""
    return host.partition("%")[0].lower()
