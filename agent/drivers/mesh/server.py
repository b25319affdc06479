"""Serves the mesh port: members' calls, joins and certificate renewals."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from types import MappingProxyType
from weakref import WeakKeyDictionary

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from agent.drivers.mesh.routes import (
    CALL_PATH,
    CHAIN_PATH,
    ENROL_PATH,
    IDLE_S,
    JOIN_BODY_BYTES_MAX,
    JOIN_PATH,
    REFUSAL_HEADER,
    RENEWAL_PATH,
)
from agent.drivers.network import tls
from agent.drivers.network.connection_pool import close_refused
from agent.drivers.network.tcp_connect import set_keepalive
from agent.drivers.network.tls_handshake_limits import Divert, HandshakeLimiter, MemberAddresses
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import AtollError, Busy, ConfigError, Malformed, NotFound, Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import CALLS, REPLIES, Call, Reply

CALLS_WAITING_MAX = 20_000
"""For each member of the largest mesh, one long poll and one more call."""
ANSWER_TIMEOUT_S = 90.0
"""Longer than any caller waits; bounds calls without an answer."""
CONNECTIONS_MAX = 4096
"""More than one from each member of a large mesh; ``HandshakeLimiter`` limits strangers."""
REFUSAL_CHARS_MAX = 400
"""Keeps the head of a response within what ``tls_detach`` reads."""
STRANGER_REQUESTS_MAX = 4
"""Requests on one connection without certificate: a join takes two. More need new handshakes, whose rate is
limited."""

Handle = Callable[[SiteId, Call], Awaitable[Reply]]
Join = Callable[[bytes], Awaitable[bytes]]
Enrol = Callable[[bytes, str], Awaitable[bytes]]
"""Answers an enrolment request; it also gets the address that the request comes from."""
MemberHandler = Callable[[web.Request, SiteId], Awaitable[web.StreamResponse]]
"""Answers a member's request; raises an error of ``_STATUSES``."""
_STATUSES = {Malformed: 400, Refused: 403, NotFound: 404, OSError: 502, Busy: 503}


class _Connection(web.RequestHandler):
    """The gate notes its relay under a weak reference."""

    __slots__ = ("__weakref__",)


class _Rejected(asyncio.Protocol):
    """Closes connections above the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


class MeshServer:
    """Serves members' calls, joining sites and certificate renewals."""

    def __init__(
        self,
        keys: SiteKeys,
        verify: tls.Verify,
        handle: Handle,
        chain: bytes,
        join: Join,
        member_addresses: MemberAddresses = tuple,
        renew: Join | None = None,
        relay: Mapping[str, MemberHandler] = MappingProxyType({}),
        enrol: Enrol | None = None,
    ) -> None:
        """``chain``: this site's certificate chain for joining sites, packed; ``join`` answers a packed request.

        ``member_addresses`` lists the addresses of known members (see ``HandshakeLimiter``). ``renew`` answers a
        packed ``RenewalRequest``; None: this site renews no certificates. ``relay``: the handlers under
        ``/relay``, by path. ``enrol`` answers a packed ``EnrolRequest``.
        """
        self._relay, self._enrol = relay, enrol
        self._verify, self._handle, self._member_addresses = verify, handle, member_addresses
        self._context = tls.server_context(keys)
        self._chain, self._join, self._renew = chain, join, renew
        self._runner: web.AppRunner | None = None
        self.gate: HandshakeLimiter | None = None
        self._waiting = 0
        self.refused = 0
        """Refused connections and calls: no certificate, revoked, or invalid."""

    async def start(self, host: str, port: int, divert: Divert | None = None, *, is_paused: bool = False) -> None:
        """Listen; with an empty ``host``, serve only adopted connections. ``divert``: see ``HandshakeLimiter``.

        ``is_paused``: connections wait in the kernel until ``resume``.

        Raises:
            ConfigError: the address cannot be bound.
        """
        app = web.Application(client_max_size=MESH_BODY_BYTES_MAX, middlewares=[_limit_anonymous_requests()])
        app.router.add_post(CALL_PATH, self._call)
        app.router.add_get(CHAIN_PATH, self._show_chain)
        app.router.add_post(JOIN_PATH, self._joined)
        app.router.add_post(RENEWAL_PATH, self._renewed)
        if self._enrol is not None:
            app.router.add_post(ENROL_PATH, partial(self._enrolled, self._enrol))
        for path, handler in self._relay.items():
            app.router.add_get(path, partial(self._for_member, handler), allow_head=False)
        runner = self._runner = web.AppRunner(app, shutdown_timeout=0.5)
        await runner.setup()
        protocols = runner.server
        assert protocols is not None, "set up just now"

        def accept() -> asyncio.Protocol:
            if len(protocols.connections) >= CONNECTIONS_MAX:
                return _Rejected()
            return _Connection(
                protocols,
                loop=asyncio.get_running_loop(),
                access_log=None,  # type: ignore[arg-type]
                keepalive_timeout=IDLE_S,
                lingering_time=1.0,
                max_headers=32,
            )

        self.gate = HandshakeLimiter(accept, self._context, self._member_addresses)
        self.gate.divert = divert
        try:
            if host:
                self.gate.open(host, port, is_paused=is_paused)
        except OSError as error:
            raise ConfigError(
                f"cannot listen for members at {host} TCP port {port}",
                why=error.strerror or str(error),
                mend="stop what holds the port (ss -ltnp), or choose another [listen] mesh_port",
            ) from None

    def resume(self) -> None:
        """Accept connections, beginning with those that have waited."""
        if self.gate is not None and self.gate.port:
            self.gate.start()

    def recertified(self, keys: SiteKeys, chain: bytes) -> None:
        """Use the renewed certificate for new connections; open ones stay."""
        tls.reload_certificate(self._context, keys)
        self._chain = chain

    def close_refused(self) -> int:
        """Close connections of sites that are refused now (revoked since); return their number."""
        if self._runner is None or self._runner.server is None:
            return 0
        open_now = (connection.transport for connection in self._runner.server.connections)
        return close_refused(open_now, self._verify)

    def close_relayed(self) -> None:
        """Abort the connections that callers have made through a relay."""
        if self.gate is not None and self._runner is not None and self._runner.server is not None:
            self.gate.close_relayed(self._runner.server.connections)

    async def stop(self) -> None:
        """Close the listener and all connections."""
        if self.gate is not None:
            await self.gate.close()
        if self._runner is not None:
            await self._runner.cleanup()

    def _caller(self, request: web.Request) -> Identity:
        transport = request.transport
        connection = transport.get_extra_info("ssl_object") if transport is not None else None
        identity = tls.peer_identity(connection, self._verify)
        if identity is None:
            raise Refused("members only", why="no certificate was shown")
        return identity

    async def _for_member(self, handler: MemberHandler, request: web.Request) -> web.StreamResponse:
        try:
            return await handler(request, self._caller(request).site)
        except (Malformed, Refused, NotFound, OSError, Busy) as error:
            status = next(number for kind, number in _STATUSES.items() if isinstance(error, kind))
            text = str(error) or "no response in time"
            header = " ".join(text.encode("ascii", "replace").decode().split())[:REFUSAL_CHARS_MAX]
            return web.Response(status=status, text=text, headers={REFUSAL_HEADER: header})

    async def _call(self, request: web.Request) -> web.Response:
        try:
            identity = self._caller(request)
            message = CALLS.unpack(await request.read(), MESH_BODY_BYTES_MAX)
        except (Refused, Malformed) as error:
            self.refused += 1
            return web.Response(status=403 if isinstance(error, Refused) else 400, text=str(error))
        if self._waiting >= CALLS_WAITING_MAX:
            return web.Response(status=503, text="too many calls wait here")
        # The caller probes the connection, and ``IDLE_S`` ends it if the caller is gone.
        set_keepalive(request.transport, None)
        self._waiting += 1
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                reply = await self._handle(identity.site, message)
        except TimeoutError:
            return web.Response(status=504, text="the call got no response in time")
        except AtollError as error:
            return web.Response(status=503, text=str(error))
        finally:
            self._waiting -= 1
        return web.Response(body=REPLIES.pack(reply), content_type="application/msgpack")

    async def _show_chain(self, request: web.Request) -> web.Response:  # noqa: ARG002 - aiohttp's signature
        return web.Response(body=self._chain, content_type="application/msgpack")

    async def _joined(self, request: web.Request) -> web.Response:
        return await self._answer_anonymous(request, self._join)

    async def _enrolled(self, enrol: Enrol, request: web.Request) -> web.Response:
        address = (request.remote or "").removeprefix("::ffff:")
        return await self._answer_anonymous(request, lambda body: enrol(body, address))

    async def _renewed(self, request: web.Request) -> web.Response:
        if self._renew is None:
            return web.Response(status=403, text="this site does not renew certificates")
        return await self._answer_anonymous(request, self._renew)

    async def _answer_anonymous(self, request: web.Request, answer_to: Join) -> web.Response:
        """Answer a request of a site without valid certificate; the request itself contains the proof."""
        if request.content_length is None or request.content_length > JOIN_BODY_BYTES_MAX:
            return web.Response(status=413, text="a request is at most 16 KiB")
        try:
            answer = await answer_to(await request.read())
        except Malformed as error:
            return web.Response(status=400, text=str(error))
        except AtollError as error:
            return web.Response(status=403, text=str(error))
        return web.Response(body=answer, content_type="application/msgpack")


def _limit_anonymous_requests() -> Middleware:
    asked: WeakKeyDictionary[asyncio.BaseTransport, int] = WeakKeyDictionary()

    @web.middleware
    async def count_requests(request: web.Request, handler: Handler) -> web.StreamResponse:
        transport = request.transport
        try:
            has_certificate = transport is not None and transport.get_extra_info("peercert")
        except AttributeError:  # asyncio's TLS transport, once it has been closed twice
            return web.Response(status=503, text="the connection is closed")
        if transport is None or has_certificate:
            return await handler(request)
        asked[transport] = asked.get(transport, 0) + 1
        if asked[transport] > STRANGER_REQUESTS_MAX:
            response: web.StreamResponse = web.Response(
                status=429, text="too many requests on one connection; open a new one"
            )
        else:
            response = await handler(request)
        if asked[transport] >= STRANGER_REQUESTS_MAX:
            response.force_close()
        return response

    return count_requests
