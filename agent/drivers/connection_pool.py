"""Connection pools between sites, which can close connections after a revocation or an address change.

Connections are checked when they are made, and each request is checked again. After a revocation, only the
connections that ``verify`` refuses now are closed, so that no other call is interrupted.

A connection to a site's former address, or from a former address of this machine, stays open without answering,
and calls on it would wait for their time-outs. So it is closed as soon as the new address is known.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, cast

import aiohttp

from agent.drivers.tls import Verify, peer_identity
from agent.foundation.errors import Malformed, Refused

if TYPE_CHECKING:
    from aiohappyeyeballs import AddrInfoType
    from aiohttp.client_proto import ResponseHandler
    from aiohttp.client_reqrep import ClientRequest
    from aiohttp.connector import Connection
    from aiohttp.tracing import Trace

KEEPALIVE_AFTER_S: Final = 3
"""Idle time in seconds after which TCP keepalive probes start."""
SILENT_MS_MAX: Final = 6_000
"""Time after which unacknowledged data closes the connection; gossip also declares a member dead after it."""
SEGMENT_BYTES: Final = 1220
"""Fits the smallest MTU of IPv6, 1,280 bytes. Some tunnels have it but do not report it, so larger packets
would be lost, and every handshake with them."""

BeforeSending = Callable[[], Awaitable[None]]
BEFORE_SENDING: Final = ContextVar[BeforeSending | None]("before_sending", default=None)
"""Awaited when a request is prepared, before any of it is sent and before a new connection is made for it. It may be
awaited twice."""
IS_NEW_CONNECTION: Final = ContextVar[bool]("is_new_connection", default=False)
"""Whether a connection was made for the last request of this context."""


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


class KnownConnections(aiohttp.BaseConnector):
    """aiohttp's pool, which also tracks the connections in use."""

    _made: "frozenset[ResponseHandler]" = frozenset()

    async def connect(
        self,
        req: "ClientRequest",
        traces: "list[Trace]",
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's signature
    ) -> "Connection":
        """As in aiohttp, and after ``BEFORE_SENDING``; the connection is tracked until it is closed."""
        before_sending = BEFORE_SENDING.get()
        if before_sending is not None and not self._conns.get(req.connection_key):
            await before_sending()
        connection = await super().connect(req, traces, timeout)
        protocol = connection.protocol
        if protocol is not None:
            is_new = protocol not in self._made
            IS_NEW_CONNECTION.set(is_new)
            if is_new:
                known = (one for one in self._made if one.is_connected())
                self._made = frozenset((*known, protocol))
        if before_sending is not None:
            try:
                await before_sending()
            except BaseException:
                connection.release()
                raise
        return connection

    def close_refused(self, verify: Verify) -> int:
        """Abort all connections whose peer ``verify`` refuses now."""
        return close_refused((one.transport for one in self._made), verify)

    def is_connected_to(self, name: str) -> bool:
        """Whether a connection to server ``name`` is open."""
        return any(one.get_extra_info("ssl_object").server_hostname == name for one in self._open())

    def close_moved(self, name: str, host: str) -> None:
        """Abort connections to server ``name`` at another address than ``host``."""
        for transport in self._open():
            opened_for = transport.get_extra_info("ssl_object").server_hostname
            peer = _address(transport.get_extra_info("peername"))
            if opened_for == name and peer != _without_zone(host):
                transport.abort()

    def close_left(self, is_here: Callable[[str], bool]) -> None:
        """Abort connections from addresses that this machine no longer has."""
        for transport in self._open():
            if not is_here(_address(transport.get_extra_info("sockname"))):
                transport.abort()

    def _open(self) -> "list[asyncio.Transport]":
        transports = (one.transport for one in self._made)
        return [one for one in transports if one is not None and not one.is_closing()]


def set_link_options(connection: socket.socket) -> None:
    """Set TCP options so that connections do not hang on a link that loses all or large packets.

    A broken connection ends within seconds instead of a quarter of an hour. A busy or stopped process is not
    affected, because its kernel answers. Connections accepted by a listening socket inherit the options.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, KEEPALIVE_AFTER_S), (socket.TCP_KEEPINTVL, 1), (socket.TCP_KEEPCNT, 3),
        (socket.TCP_USER_TIMEOUT, SILENT_MS_MAX), (socket.TCP_MAXSEG, SEGMENT_BYTES),
    ):  # fmt: skip
        connection.setsockopt(socket.IPPROTO_TCP, option, value)


def _socket(address: "AddrInfoType") -> socket.socket:
    made = socket.socket(*address[:3])
    set_link_options(made)
    return made


class SitePool(KnownConnections, aiohttp.TCPConnector):
    """Pool of direct connections, which end within seconds if packets are lost."""

    def __init__(self, **options: Any) -> None:
        """``options``: for ``aiohttp.TCPConnector``."""
        super().__init__(socket_factory=_socket, **options)


def _address(socket_name: tuple[Any, ...] | str | None) -> str:
    """Return the host; empty for a relayed connection."""
    return _without_zone(socket_name[0]) if socket_name and not isinstance(socket_name, str) else ""


def _without_zone(host: str) -> str:
    """Remove the zone of a link-local address, which has several spellings."""
    return host.partition("%")[0].lower()
