"""The gateway's HTTP listeners: one for applications, plain or over TLS, and one for other sites, over mutual TLS.

Limits for clients: the number and duration of connections (``connection_limits``); 30 s between requests, including the
headers of the next one, as aiohttp's keep-alive timer runs until they are complete; 64 header lines of 8 KiB; the size
and rate of bodies (``agent.gateway.requests.bodies``). ``agent.drivers.network.tls_handshake_limits`` limits TLS
connections until their handshake is done.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Collection, Sequence

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from agent.drivers.network.connection_pool import close_refused
from agent.drivers.network.request_heartbeat import send_heartbeats
from agent.drivers.network.tls import Verify
from agent.drivers.network.tls_handshake_limits import WAITING_MAX, HandshakeLimiter, MemberAddresses
from agent.drivers.system.open_files import fit_open_files
from agent.foundation.ids import SiteId
from agent.gateway.core.peer_calls import Callers
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.requests.authorization import APPLICATION
from agent.gateway.requests.connection_limits import Connection, ConnectionLimits
from agent.gateway.rest.cross_origin_protection import local_names_only
from agent.gateway.rest.http_front import HttpFront, OnResponse
from agent.gateway.rest.open_inference_http import CALLER, RELAY
from agent.wire.gateway_control_messages import Adopt

IDLE_TIMEOUT_S = 30.0
"""Longest time between requests; longer than usual for clients, so that they close first."""
BACKLOG = 4096
"""All clients that a port can hold may connect at once."""
CLOSE_S = 0.5
"""Time for handlers that still run when the port closes; ``shutdown`` has waited for them before."""
FLUSH_S = 1.0
"""Time for clients to read their responses when the port closes."""


class Port:
    """A listening port, plain or over TLS."""

    def __init__(self, listening: asyncio.Server | HandshakeLimiter) -> None:
        """Take the result of ``listen``."""
        self._listening = listening

    @property
    def port(self) -> int:
        """The port that is bound."""
        if isinstance(self._listening, HandshakeLimiter):
            return self._listening.port
        return int(self._listening.sockets[0].getsockname()[1])

    async def start(self) -> None:
        """Accept connections, if ``listen`` has left that for later."""
        if isinstance(self._listening, HandshakeLimiter):
            self._listening.start()
        else:
            await self._listening.start_serving()

    def leave_connections(self) -> None:
        """Accept no more connections; another process has the socket, too."""
        if isinstance(self._listening, HandshakeLimiter):
            self._listening.leave_connections()
        else:
            self._listening.close()

    async def close(self) -> None:
        """Stop accepting connections, and end unfinished handshakes."""
        if isinstance(self._listening, HandshakeLimiter):
            await self._listening.close()
        else:
            self._listening.close()


class Listener(Port):
    """A listening port and the web application behind it."""

    def __init__(
        self, runner: web.ServerRunner, listening: asyncio.Server | HandshakeLimiter, connections: ConnectionLimits
    ) -> None:
        """Use ``open_listener`` or ``open_members_listener``."""
        super().__init__(listening)
        self._runner = runner
        self._connections = connections

    def close_refused(self, verify: Verify) -> int:
        """Close connections of sites that ``verify`` refuses now; return how many."""
        handlers = self._runner.server
        assert handlers is not None, "set up when the port was opened"
        return close_refused((connection.transport for connection in handlers.connections), verify)

    def close_relayed(self) -> None:
        """Abort the connections that other sites have made through a relay."""
        assert isinstance(self._listening, HandshakeLimiter), "the listener for members"
        assert self._runner.server is not None, "set up when the port was opened"
        self._listening.close_relayed(self._runner.server.connections)

    def adopt(self, connection: socket.socket, message: Adopt) -> None:
        """Serve another site's connection that has not come to this port."""
        assert isinstance(self._listening, HandshakeLimiter), "the listener for members"
        self._listening.adopt(connection, message.relay, is_member=message.is_member)

    async def close(self) -> None:
        """Stop accepting connections, and give clients time to read their responses."""
        await super().close()
        await self._connections.flush(FLUSH_S)
        await self._runner.cleanup()
        if not isinstance(self._listening, HandshakeLimiter):
            await self._listening.wait_closed()


async def listen(
    accept: Callable[[], asyncio.Protocol],
    host: str,
    port: int,
    context: ssl.SSLContext | None,
    listening: socket.socket | None,
    waiting_max: int = 0,
) -> asyncio.Server | HandshakeLimiter:
    """Open a port for applications; ``accept`` makes each connection's protocol.

    ``waiting_max`` is as for ``HandshakeLimiter``, the rest as for ``open_listener``.
    """
    loop = asyncio.get_running_loop()
    if context is not None:
        address = (await loop.getaddrinfo(host, port))[0][4]
        gate = HandshakeLimiter(accept, context, is_for_all=True, waiting_max=waiting_max)
        gate.open(str(address[0]), port, listening)
        return gate
    if listening is None:
        return await loop.create_server(accept, host, port, backlog=BACKLOG)
    return await loop.create_server(accept, sock=listening, backlog=BACKLOG, start_serving=False)


async def open_listener(
    host: str,
    port: int,
    routes: Sequence[web.RouteDef],
    *,
    names: Collection[str] = (),
    context: ssl.SSLContext | None = None,
    shutdown: Shutdown | None = None,
    listening: socket.socket | None = None,
) -> Listener:
    """Listen for applications, over TLS if there is a ``context``.

    Args:
        host: the address to listen at.
        port: the port; 0 means any free one.
        routes: the routes to offer.
        names: host names that clients may use besides addresses.
        context: settings and certificate for TLS.
        shutdown: waits for requests in progress; None to close without waiting.
        listening: the socket, if it is open already. It accepts connections after ``start``.

    Raises:
        OSError: the address cannot be bound.
    """
    runner, accept, connections = await _build_application(routes, local_names_only(names), shutdown or Shutdown())
    try:
        server = await listen(accept, host, port, context, listening, fit_open_files(BACKLOG, WAITING_MAX))
    except BaseException:
        await runner.cleanup()
        raise
    return Listener(runner, server, connections)


async def open_members_listener(
    host: str,
    port: int,
    routes: Sequence[web.RouteDef],
    context: ssl.SSLContext,
    callers: Callers,
    member_addresses: MemberAddresses,
    shutdown: Shutdown,
    *on_response: OnResponse,
) -> Listener:
    """Listen for other sites over mutual TLS; ``member_addresses`` returns the addresses of known sites.

    With an empty ``host``, only adopted connections are served. ``on_response`` may add headers.

    Raises:
        OSError: the address cannot be bound.
    """
    members_only = _members_only(callers, lambda protocol: gate.relay_of(protocol))  # noqa: PLW0108 - made next
    runner, accept, connections = await _build_application(routes, members_only, shutdown, *on_response)
    gate = HandshakeLimiter(accept, context, member_addresses)
    try:
        if host:
            gate.open(host, port)
    except BaseException:
        await runner.cleanup()
        raise
    return Listener(runner, gate, connections)


async def _build_application(
    routes: Sequence[web.RouteDef], check_caller: Middleware, shutdown: Shutdown, *on_response: OnResponse
) -> tuple[web.ServerRunner, Callable[[], asyncio.Protocol], ConnectionLimits]:
    """Return the web application's runner, a factory for its connections, and their limits."""
    front = HttpFront(routes, check_caller, shutdown, on_response)
    connections, handlers = front.connections, front.server
    runner = web.ServerRunner(handlers, shutdown_timeout=CLOSE_S)
    await runner.setup()

    def accept() -> asyncio.Protocol:
        return Connection(connections, handlers, keepalive_timeout=IDLE_TIMEOUT_S, lingering_time=1.0, max_headers=64)

    return runner, accept, connections


def _members_only(callers: Callers, relay_of: Callable[[asyncio.BaseProtocol], SiteId | None]) -> Middleware:
    @web.middleware
    async def identify(request: web.Request, handler: Handler) -> web.StreamResponse:
        identity = callers.identify(request.transport)
        request[CALLER], request[RELAY] = identity.site, relay_of(request.protocol)
        request[APPLICATION] = f"site {identity.claims.name}"
        return await send_heartbeats(request, handler)

    return identify
