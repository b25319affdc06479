"""Calls between sites: HTTP/1.1 over mutual TLS 1.3 on the mesh port, MessagePack bodies.

``/mesh/1/call`` requires a member's certificate, which identifies the caller. The two join routes are for sites
with a token and no certificate yet, the renewal route for those whose certificate may have expired.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from itertools import count
from weakref import WeakKeyDictionary

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from agent.distribution.chunk_availability import (
    HOLDING_BYTES_MAX,
    ChunkAvailability,
    parse_holding,
)
from agent.drivers import tls
from agent.drivers.clock import wall
from agent.drivers.connection_pool import SitePool, close_refused
from agent.drivers.http_client import url_host
from agent.drivers.keystore import SiteKeys
from agent.drivers.relay_dialer import (
    CONNECT_SHARE,
    RelayClient,
    RelayContext,
    RelayedPool,
    relayed_url,
)
from agent.drivers.relay_server import TO_PATH, Port, RelayServer
from agent.drivers.splice import HEARTBEAT_S, SocketLink, SplicedConnection
from agent.drivers.tls_handshake_limits import HandshakeGate, MemberAddresses
from agent.drivers.tls_pinning import PinnedContext, server_name
from agent.drivers.unreachable_reason import NotConnected, cause_of, cause_of_refusal
from agent.foundation.errors import (
    AtollError,
    ConfigError,
    Malformed,
    NotFound,
    Refused,
    Unreachable,
)
from agent.foundation.ids import Digest, SiteId, short
from agent.identity.certificates import Identity
from agent.site.unreachable_reason_codes import NO_ANSWER, UnreachableReason
from agent.wire.limits import CHUNK_BYTES, MESH_BODY_BYTES_MAX, PROTOCOL_VERSION
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import CALLS, REPLIES, Call, Reply

CALL_PATH = f"/mesh/{PROTOCOL_VERSION}/call"
JOIN_PATH = "/join/1"
CHAIN_PATH = "/join/1/chain"
RENEWAL_PATH = "/renew/1"
CALLS_WAITING_MAX = 20_000
"""For each member of the largest mesh, one long poll and one more call."""
ANSWER_TIMEOUT_S = 90.0
"""Longer than any caller waits; bounds calls without an answer."""
CONNECT_TIMEOUT_S = 3.0
DIAL_TIMEOUT_S = 4.0
"""Time-out of a connection test, with a short answer."""
SOCKET_TIMEOUT_S = 5.0
"""Time-out for opening a relayed connection."""
PART_TIMEOUT_S = 30.0
"""Time-out for a chunk or manifest; a fetch gives up sooner if another site has it."""
JOIN_BODY_BYTES_MAX = 16 << 10
IDLE_S = 75.0
"""Keep-alive time, and time limit for a request's headers."""
CONNECTIONS_MAX = 4096
"""More than one from each member of a large mesh; ``HandshakeGate`` limits strangers."""
STRANGER_REQUESTS_MAX = 4
"""Requests on one connection without certificate: a join takes two. More need new handshakes, whose rate is
limited."""
REFUSALS_MAX = 16
"""Refusals kept for the operator."""
CONNECTIONS_PER_SITE_MAX = 64
"""A long poll for each of fifty jobs, and other calls; further calls wait for a free connection."""

Handle = Callable[[SiteId, Call], Awaitable[Reply]]
Join = Callable[[bytes], Awaitable[bytes]]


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
        relay: RelayServer | None = None,
    ) -> None:
        """``chain``: this site's certificate chain for joining sites, packed; ``join`` answers a packed request.

        ``member_addresses`` lists the addresses of known members (see ``HandshakeGate``). ``renew`` answers a
        packed ``RenewalRequest``; None: this site renews no certificates. ``relay`` connects members with each
        other.
        """
        self._relay = relay
        self._verify, self._handle, self._member_addresses = verify, handle, member_addresses
        self._context = tls.server_context(keys)
        self._chain, self._join, self._renew = chain, join, renew
        self._runner: web.AppRunner | None = None
        self.gate: HandshakeGate | None = None
        self._waiting = 0
        self.refused = 0
        """Refused connections and calls: no certificate, revoked, or invalid."""

    async def start(self, host: str, port: int) -> None:
        """Start to listen.

        Raises:
            ConfigError: the address cannot be bound.
        """
        app = web.Application(
            client_max_size=MESH_BODY_BYTES_MAX, middlewares=[_limit_anonymous_requests()]
        )
        app.router.add_post(CALL_PATH, self._call)
        app.router.add_get(CHAIN_PATH, self._show_chain)
        app.router.add_post(JOIN_PATH, self._joined)
        app.router.add_post(RENEWAL_PATH, self._renewed)
        if self._relay is not None:
            app.add_routes(self._relay.routes(self._caller))
        runner = self._runner = web.AppRunner(
            app, access_log=None, keepalive_timeout=IDLE_S, lingering_time=1.0, max_headers=32,
            shutdown_timeout=0.5,
        )  # fmt: skip
        await runner.setup()
        protocols = runner.server
        assert protocols is not None, "set up just now"

        def accept() -> asyncio.Protocol:
            is_full = len(protocols.connections) >= CONNECTIONS_MAX
            return _Rejected() if is_full else protocols()

        self.gate = HandshakeGate(accept, self._context, self._member_addresses)
        try:
            self.gate.open(host, port)
        except OSError as error:
            raise ConfigError(
                f"cannot listen for members at {host} TCP port {port}",
                why=error.strerror or str(error),
                mend="stop what holds the port (ss -ltnp), or choose another [listen] mesh_port",
            ) from None

    def recertified(self, keys: SiteKeys, chain: bytes) -> None:
        """Use the renewed certificate for new connections; open ones stay."""
        tls.reload_certificate(self._context, keys)
        self._chain = chain

    def close_refused(self) -> int:
        """Close connections of sites that are refused now (revoked since); return their number."""
        if self._runner is None or self._runner.server is None:
            return 0
        open_now = (one.transport for one in self._runner.server.connections)
        return close_refused(open_now, self._verify)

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

    async def _call(self, request: web.Request) -> web.Response:
        try:
            identity = self._caller(request)
            message = CALLS.unpack(await request.read(), MESH_BODY_BYTES_MAX)
        except (Refused, Malformed) as error:
            self.refused += 1
            return web.Response(status=403 if isinstance(error, Refused) else 400, text=str(error))
        if self._waiting >= CALLS_WAITING_MAX:
            return web.Response(status=503, text="too many calls wait here")
        self._waiting += 1
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                reply = await self._handle(identity.site, message)
        except TimeoutError:
            return web.Response(status=504, text="the call was not answered in time")
        except AtollError as error:
            return web.Response(status=503, text=str(error))
        finally:
            self._waiting -= 1
        return web.Response(body=REPLIES.pack(reply), content_type="application/msgpack")

    async def _show_chain(self, request: web.Request) -> web.Response:  # noqa: ARG002 - aiohttp's signature
        return web.Response(body=self._chain, content_type="application/msgpack")

    async def _joined(self, request: web.Request) -> web.Response:
        return await self._answer_anonymous(request, self._join)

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
        if transport is None or transport.get_extra_info("peercert"):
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


class MeshClient:
    """Calls other members; each connection is pinned to one site's key."""

    def __init__(
        self, keys: SiteKeys, verify: tls.Verify, members: RelayContext | None = None
    ) -> None:
        """``verify``: checks whether a peer is a member now.

        ``members``: finds members that can relay; without it all calls are direct.
        """
        self._verify = verify
        self._pinned = PinnedContext(keys, verify)
        self._ends_at = keys.identity.not_after
        self._unpinned_calls = count()
        self.refusals: OrderedDict[str, str] = OrderedDict()
        """Refusals by members, by address; removed when a call there succeeds."""
        self._pool = SitePool(
            limit=0, limit_per_host=CONNECTIONS_PER_SITE_MAX, keepalive_timeout=IDLE_S / 2,
            use_dns_cache=False,
        )  # fmt: skip
        self._session = _session(self._pool)
        self.relay = None if members is None else RelayServer(members.where)
        """Relay for other members, served by ``MeshServer``."""
        self._relay_client: RelayClient | None = None
        if members is not None and self.relay is not None:
            self._relay_client = RelayClient(members, self.relay, self._open_relayed)
            self._relayed_pool = RelayedPool(
                self._relay_client.open, limit=0, limit_per_host=CONNECTIONS_PER_SITE_MAX,
                keepalive_timeout=IDLE_S / 2,
            )  # fmt: skip
            self._relayed_session = _session(self._relayed_pool)

    def recertified(self, keys: SiteKeys) -> None:
        """Use the renewed certificate for new connections.

        Running calls finish on the old connections. New calls do not use them, because members check the
        certificate of a connection at each call, and the old one will expire.
        """
        self._pinned = PinnedContext(keys, self._verify)
        self._ends_at = keys.identity.not_after

    def close_refused(self) -> int:
        """Close connections to sites that are refused now (revoked since); return their number."""
        closed = self._pool.close_refused(self._verify)
        if self._relay_client is not None:
            closed += self._relayed_pool.close_refused(self._verify)
        return closed

    def member_moved(self, site: SiteId, host: str) -> None:
        """Abort calls to a former address of ``site``; their callers retry at the new one."""
        self._pool.close_moved(server_name(site), host)
        if self._relay_client is not None:
            self._relayed_pool.close_moved(server_name(site), host)
            self._relay_client.forget(site)

    def left_addresses(self, is_here: Callable[[str], bool]) -> None:
        """Abort calls from addresses that this machine no longer has."""
        self._pool.close_left(is_here)

    def _require_certificate(self) -> None:
        if wall() > self._ends_at:
            raise Unreachable(
                "other sites are not called",
                why=f"this site's certificate ended {self._ends_at:%Y-%m-%d %H:%M} UTC,"
                " and with that it may only renew",
                mend="atoll status shows the state of the renewal",
                cause=UnreachableReason.WE_EXPIRED,
            )

    def _note_refusal(self, where: str, said: str) -> None:
        self.refusals[where] = said
        self.refusals.move_to_end(where)
        if len(self.refusals) > REFUSALS_MAX:
            self.refusals.popitem(last=False)

    async def call(
        self,
        site: SiteId | None,
        endpoint: Endpoint,
        message: Call,
        timeout_s: float,
        *,
        may_detour: bool = False,
    ) -> tuple[SiteId, Reply]:
        """Call a member; return the answering site and its reply. ``site`` None: any member at that address.

        ``may_detour``: use a relay if there is no direct connection.

        Raises:
            Unreachable: no connection, another site answers, or no answer in time.
            Malformed: the answer does not decode.
        """
        self._require_certificate()
        if site is None or self._relay_client is None or not may_detour:
            return await self._call(site, endpoint, message, _timeout(timeout_s))
        return await self._relay_client.either(
            site,
            timeout_s,
            lambda: self._call(site, endpoint, message, _timeout(timeout_s, CONNECT_SHARE)),
            lambda left_s: self._call(
                site, endpoint, message, aiohttp.ClientTimeout(left_s), is_relayed=True
            ),
        )

    async def _call(
        self,
        site: SiteId | None,
        endpoint: Endpoint,
        message: Call,
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's
        *,
        is_relayed: bool = False,
    ) -> tuple[SiteId, Reply]:
        pinned, where = self._pinned, _who(None, endpoint)
        name = f"greeting-{next(self._unpinned_calls)}" if site is None else server_name(site)
        session, base = self._session, f"https://{url_host(endpoint.host)}:{endpoint.mesh_port}"
        if is_relayed and site is not None:
            session, base = self._relayed_session, relayed_url(site, "mesh")
        headers = {"Connection": "close"} if site is None else {}
        try:
            async with session.post(
                f"{base}{CALL_PATH}", data=CALLS.pack(message), headers=headers, ssl=pinned.context,
                server_hostname=name, allow_redirects=False, timeout=timeout,
            ) as response:  # fmt: skip
                body = await read_body(response, MESH_BODY_BYTES_MAX)
                if response.status != HTTPStatus.OK:
                    text = body[:300].decode("utf-8", "replace")
                    if response.status == HTTPStatus.FORBIDDEN:
                        self._note_refusal(where, text)
                    raise Unreachable(
                        f"{_who(site, endpoint)} refused the call", why=text,
                        cause=cause_of_refusal(response.status, text),
                    )  # fmt: skip
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _call_error(_who(site, endpoint), error) from None
        if site is None:
            identity = pinned.greeted(name)
            assert identity is not None, "checked in the handshake"
            site = identity.site
        self.refusals.pop(where, None)
        return site, REPLIES.unpack(body, MESH_BODY_BYTES_MAX)

    async def _open_relayed(
        self, relay: SiteId, endpoint: Endpoint, site: SiteId, port: Port
    ) -> SplicedConnection:
        """Open a connection to a port of ``site`` through ``relay``."""
        return SocketLink(
            await self.open_socket(relay, endpoint, TO_PATH.format(site=site.hex(), port=port))
        )

    async def open_socket(
        self, site: SiteId, endpoint: Endpoint, path: str
    ) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket at the mesh port of ``site``.

        Raises:
            Unreachable: no connection, or the site refused.
        """
        self._require_certificate()
        try:
            async with asyncio.timeout(SOCKET_TIMEOUT_S):
                return await self._session.ws_connect(
                    f"https://{url_host(endpoint.host)}:{endpoint.mesh_port}{path}",
                    ssl=self._pinned.context, server_hostname=server_name(site),
                    heartbeat=HEARTBEAT_S, timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
                )  # fmt: skip
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _call_error(_who(site, endpoint), error) from None

    async def dial(self, site: SiteId, host: str, port: int, path: str) -> str:
        """Test a new connection to a port of ``site``; return why it fails, or an empty text."""
        name, pinned = f"greeting-{next(self._unpinned_calls)}", self._pinned
        try:
            self._require_certificate()
            async with self._session.get(
                f"https://{url_host(host)}:{port}{path}", headers={"Connection": "close"},
                ssl=pinned.context, server_hostname=name, allow_redirects=False,
                timeout=_timeout(DIAL_TIMEOUT_S),
            ) as response:  # fmt: skip
                if response.status == HTTPStatus.FORBIDDEN:
                    body = await read_body(response, MESH_BODY_BYTES_MAX)
                    return str(cause_of_refusal(403, body.decode("utf-8", "replace")))
        except (AtollError, aiohttp.ClientError, TimeoutError, OSError) as error:
            return str(cause_of(error))
        identity = pinned.greeted(name)
        is_expected = identity is not None and identity.site == site
        return "" if is_expected else str(UnreachableReason.OTHER_SITE)

    async def get_blob_part(
        self, site: SiteId, endpoint: Endpoint, path: str, bytes_max: int
    ) -> bytes:
        """Fetch ``path`` from the data port of ``site``.

        Raises:
            NotFound: the site does not have it, or may not send it here.
            Unreachable: no connection, or not in time.
        """
        self._require_certificate()
        base = f"https://{url_host(endpoint.host)}:{endpoint.data_port}"

        async def get(
            session: aiohttp.ClientSession,
            url: str,
            timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109 - aiohttp's
        ) -> bytes:
            try:
                async with session.get(
                    url, ssl=self._pinned.context, server_hostname=server_name(site),
                    allow_redirects=False, timeout=timeout,
                ) as response:  # fmt: skip
                    body = await read_body(response, bytes_max)
                    if response.status != HTTPStatus.OK:
                        raise NotFound(
                            f"{short(site)} does not serve {path}", why=str(response.status)
                        )
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                raise _call_error(short(site), error) from None
            return body

        if self._relay_client is None:
            return await get(self._session, f"{base}{path}", _timeout(PART_TIMEOUT_S))
        return await self._relay_client.either(
            site,
            PART_TIMEOUT_S,
            lambda: get(self._session, f"{base}{path}", _timeout(PART_TIMEOUT_S)),
            lambda left_s: get(
                self._relayed_session,
                f"{relayed_url(site, 'data')}{path}",
                aiohttp.ClientTimeout(left_s),
            ),
        )

    async def close(self) -> None:
        """Close all connections."""
        if self._relay_client is not None:
            await self._relayed_session.close()
        await self._session.close()


class RemoteBlobs:
    """A member as a source of chunks (``agent.drivers.blob_fetch.ChunkSource``)."""

    def __init__(self, client: MeshClient, site: SiteId, endpoint: Endpoint) -> None:
        """Read from the data port of ``endpoint``."""
        self._client, self._site, self._endpoint = client, site, endpoint

    @property
    def name(self) -> str:
        """The site's short id."""
        return short(self._site)

    async def manifest(self, digest: Digest) -> bytes:
        """Fetch the encoded manifest."""
        return await self._get(digest, "manifest", MESH_BODY_BYTES_MAX)

    async def held(self, digest: Digest) -> ChunkAvailability:
        """Ask which chunks the site has now."""
        return parse_holding(await self._get(digest, "held", HOLDING_BYTES_MAX))

    async def chunk(self, digest: Digest, index: int) -> bytes:
        """Fetch one chunk."""
        return await self._get(digest, f"chunks/{index}", CHUNK_BYTES)

    async def _get(self, digest: Digest, part: str, bytes_max: int) -> bytes:
        path = f"/blobs/{digest.hex()}/{part}"
        return await self._client.get_blob_part(self._site, self._endpoint, path, bytes_max)


async def read_body(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read a response's body; ``Malformed`` if it is longer than ``bytes_max``."""
    parts, total = [], 0
    async for part in response.content.iter_any():
        total += len(part)
        if total > bytes_max:
            response.close()
            raise Malformed("the answer is too long", why=f"the limit is {bytes_max} bytes")
        parts.append(part)
    return b"".join(parts)


def _session(connector: aiohttp.BaseConnector) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=connector, auto_decompress=False, cookie_jar=aiohttp.DummyCookieJar()
    )


def _timeout(timeout_s: float, connect_share: float = 1.0) -> aiohttp.ClientTimeout:
    connect_s = min(CONNECT_TIMEOUT_S, timeout_s * connect_share)
    return aiohttp.ClientTimeout(total=timeout_s, sock_connect=connect_s)


def _call_error(who: str, error: aiohttp.ClientError | OSError) -> Unreachable:
    """Convert an error; ``NotConnected`` if the request was not sent."""
    cause = cause_of(error)
    is_unconnected = isinstance(
        error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError
    )
    kind = NotConnected if is_unconnected and cause in NO_ANSWER else Unreachable
    return kind(f"{who} does not answer", why=_reason(error), cause=cause)


def _who(site: SiteId | None, endpoint: Endpoint) -> str:
    where = f"{url_host(endpoint.host)}:{endpoint.mesh_port}"
    return f"{short(site)} at {where}" if site is not None else where


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "no answer in time"
    inner = getattr(error, "os_error", None) or error.__cause__ or error
    return str(inner) or type(error).__name__
