"""Calls other members and fetches blobs from them, over the connections that the dialer makes."""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from http import HTTPStatus
from typing import TYPE_CHECKING

import aiohttp

from agent.drivers.blobs.chunk_sources import ChunkStream
from agent.drivers.mesh.call_budget import CallPool, LateRequests
from agent.drivers.mesh.dialer import Dialer
from agent.drivers.mesh.routes import CALL_PATH, IDLE_S, REFUSAL_HEADER
from agent.drivers.mesh.unreachable_reason import NotConnected, cause_of, cause_of_refusal
from agent.drivers.network import tls
from agent.drivers.network.connection_pool import LAST_CONNECTION, Target, dial_directly, without_zone
from agent.drivers.network.http_client import url_host
from agent.drivers.network.splice import HEARTBEAT_S
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.link_timeouts import link_timeout, note_bytes, progress_timeout
from agent.foundation.errors import AtollError, Malformed, NotFound, NotUnderstood, Unreachable
from agent.foundation.ids import Digest, SiteId, short
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS
from agent.logic.distribution.chunk_availability import HOLDING_BYTES_MAX, ChunkAvailability, parse_holding
from agent.logic.distribution.manifest import MANIFEST_BYTES_MAX
from agent.logic.distribution.tensor_layout import LAYOUT_BYTES_MAX
from agent.logic.membership.member import Member
from agent.logic.site.unreachable_reason_codes import NO_ANSWER, UnreachableReason
from agent.wire.capability_levels import Capability, supports
from agent.wire.internal.transfers import StreamedBlob
from agent.wire.limits import CHUNK_BYTES, MESH_BODY_BYTES_MAX
from agent.wire.membership_records import Address, Endpoint
from agent.wire.mesh_calls import CALLS, REPLIES, Call, Reply

if TYPE_CHECKING:
    from agent.drivers.mesh.blob_streams import BlobStreams, StreamPeer

CONNECT_TIMEOUT_S = 8.0
"""Time limit for all of the dialer's attempts together, including the handshake."""
DIAL_TIMEOUT_S = 4.0
"""Time-out of a connection test, with a short answer."""
SOCKET_TIMEOUT_S = 5.0
"""Time-out for opening a WebSocket."""
PART_TIMEOUT_S = 30.0
"""Time without a byte after which a chunk or manifest is given up; a fetch gives up sooner."""
REFUSALS_MAX = 16
"""Refusals kept for the operator."""
CONNECTIONS_PER_SITE_MAX = 64
"""A long poll for each of fifty jobs, and other calls; further calls wait for a free connection."""


class MeshClient:
    """Calls other members; each connection is pinned to one site's key."""

    def __init__(self, keys: SiteKeys, verify: tls.Verify, dialer: Dialer | None = None) -> None:
        """``verify``: checks whether a peer is a member now. Without ``dialer`` all calls are direct."""
        self._dialer, self._verify, self._identity_dir = dialer, verify, keys.directory
        self._dial = dial_directly if dialer is None else dialer.dial
        self._streams: BlobStreams | None = None
        self._use(keys)
        self.refusals: OrderedDict[str, str] = OrderedDict()
        """Refusals by members, by address; removed when a call there succeeds."""
        self.on_refusal: Callable[[], None] = lambda: None
        self._late = LateRequests()
        self._pool = CallPool(
            verify, self._dial, limit=0, limit_per_host=CONNECTIONS_PER_SITE_MAX, keepalive_timeout=IDLE_S / 2
        )
        self._session = aiohttp.ClientSession(
            connector=self._pool,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_TIMEOUT_S),
        )

    def _use(self, keys: SiteKeys) -> None:
        self._context = tls.client_context(keys)
        self._data_context = tls.client_context(keys, is_data=True)
        self._ends_at = keys.identity.not_after

    def recertified(self, keys: SiteKeys) -> None:
        """Use the renewed certificate for new connections.

        Running calls finish on the old connections. New calls do not use them, because members check the
        certificate of a connection at each call, and the old one will expire.
        """
        self._use(keys)
        if self._dialer is not None:
            self._dialer.recertified(keys)

    def close_refused(self) -> int:
        """Close connections to sites that are refused now (revoked since); return their number."""
        return self._pool.close_refused() + (0 if self._streams is None else self._streams.abort_refused())

    def close_relayed(self, has_failed: Callable[[SiteId], bool]) -> None:
        """Abort calls through relays that have failed; their callers retry."""
        self._pool.close_relayed(lambda relay, *_: has_failed(relay))
        self._abort_streams("its relay has failed", lambda peer: peer.relay is not None and has_failed(peer.relay))

    def retire_relayed(self, is_direct: Callable[[SiteId], bool]) -> None:
        """See ``SitePool.retire_relayed``."""
        self._pool.retire_relayed(is_direct)
        self._abort_streams("it needs no relay now", lambda peer: peer.relay is not None and is_direct(peer.site))

    def member_moved(self, site: SiteId, host: str) -> None:
        """Abort calls to a former address of ``site``; their callers retry at the new one."""
        self._pool.close_moved(site, host)
        new = without_zone(host)
        self._abort_streams("its sender has moved", lambda peer: peer.site == site and without_zone(peer.host) != new)

    def left_addresses(self, is_here: Callable[[str], bool]) -> None:
        """Abort calls from addresses that this machine no longer has."""
        self._pool.close_left(is_here)
        self._abort_streams("this site has moved", lambda peer: bool(peer.own_host) and not is_here(peer.own_host))

    def _abort_streams(self, reason: str, applies: "Callable[[StreamPeer], bool]") -> None:
        if self._streams is not None:
            self._streams.abort(reason, applies)

    def member(self, site: SiteId) -> Member | None:
        """Return what the dialer knows of a member."""
        return None if self._dialer is None else self._dialer.member(site)

    def _link_s(self, site: SiteId) -> float:
        return 0.0 if self._dialer is None else self._dialer.link_s(site)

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
        self.on_refusal()

    async def call(
        self, site: SiteId | None, endpoint: Endpoint, message: Call, timeout_s: float, *, may_detour: bool = True
    ) -> tuple[SiteId, Reply]:
        """Call a member; return the answering site and its reply. ``site`` None: any member at that address.

        ``timeout_s``: the limit in a LAN; see ``link_timeout``. ``may_detour``: see ``ConnectionPlanner.ways``.

        Raises:
            Unreachable: no connection, another site answers, or no answer in time.
            Malformed: the answer does not decode.
        """
        self._require_certificate()
        where = _who(None, endpoint)

        async def post() -> tuple[int, bytes, SiteId]:
            async with self._session.post(
                _url(endpoint.host, endpoint.mesh_port, CALL_PATH),
                data=CALLS.pack(message),
                headers={"Connection": "close"} if site is None else {},
                ssl=self._context,
                server_hostname=Target(site, may_detour=may_detour).key,
                allow_redirects=False,
                # At a seed, the handshake may have to wait for those of all other new sites.
                timeout=aiohttp.ClientTimeout(sock_connect=None if site is None else CONNECT_TIMEOUT_S),
            ) as response:
                body = await read_body(response, MESH_BODY_BYTES_MAX)
                return response.status, body, LAST_CONNECTION.get().site

        try:
            if site is None:  # its connection is not kept
                async with link_timeout(timeout_s):
                    status, body, answering = await post()
            else:
                status, body, answering = await self._late.run(site, post, timeout_s, self._link_s(site))
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _call_error(_who(site, endpoint), error) from None
        if status != HTTPStatus.OK:
            text = body[:300].decode("utf-8", "replace")
            if status == HTTPStatus.FORBIDDEN:
                self._note_refusal(where, text)
            kind = NotUnderstood if status == HTTPStatus.BAD_REQUEST else Unreachable
            raise kind(f"{_who(site, endpoint)} refused the call", why=text, cause=cause_of_refusal(status, text))
        self.refusals.pop(where, None)
        return answering, REPLIES.unpack(body, MESH_BODY_BYTES_MAX)

    async def open_socket(
        self, site: SiteId, endpoint: Endpoint, path: str, heartbeat_s: float = HEARTBEAT_S
    ) -> aiohttp.ClientWebSocketResponse:
        """Open a WebSocket at the mesh port of ``site``, directly.

        Raises:
            Unreachable: no connection, or the site refused.
        """
        self._require_certificate()
        try:
            async with link_timeout(SOCKET_TIMEOUT_S, self._link_s(site), DIRECT_ROUND_TRIPS):
                return await self._session.ws_connect(
                    _url(endpoint.host, endpoint.mesh_port, path),
                    ssl=self._context,
                    server_hostname=Target(site, may_be_indirect=False).key,
                    heartbeat=heartbeat_s,
                    timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
                )
        except aiohttp.WSServerHandshakeError as error:
            why = error.headers and error.headers.get(REFUSAL_HEADER)
            raise Unreachable(f"{_who(site, endpoint)} refuses", why=why or f"status {error.status}") from None
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _call_error(_who(site, endpoint), error) from None

    async def dial(self, site: SiteId, host: str, port: int, path: str) -> str:
        """Test a new, direct connection to a port of ``site``; return why it fails, or an empty text."""
        try:
            self._require_certificate()
            async with (
                link_timeout(DIAL_TIMEOUT_S, self._link_s(site), DIRECT_ROUND_TRIPS),
                self._session.get(
                    _url(host, port, path),
                    headers={"Connection": "close"},
                    ssl=self._context,
                    server_hostname=Target(site, is_test=True).key,
                    allow_redirects=False,
                ) as response,
            ):
                if response.status == HTTPStatus.FORBIDDEN:
                    body = await read_body(response, MESH_BODY_BYTES_MAX)
                    return str(cause_of_refusal(403, body.decode("utf-8", "replace")))
        except (AtollError, aiohttp.ClientError, TimeoutError, OSError) as error:
            return str(cause_of(error))
        return ""

    async def get_blob_part(self, site: SiteId, endpoint: Endpoint, path: str, bytes_max: int) -> bytes:
        """Fetch ``path`` from the gateway of ``site``.

        Raises:
            NotFound: the site does not have it, or may not send it here.
            Unreachable: no connection, or not in time.
        """
        self._require_certificate()

        async def get() -> tuple[int, bytes]:
            async with self._session.get(
                _url(endpoint.host, endpoint.data_port, path),
                ssl=self._data_context,
                server_hostname=Target(site, is_data=True).key,
                allow_redirects=False,
            ) as response:
                return response.status, await read_body(response, bytes_max)

        try:
            if "/chunks/" in path:  # a chunk that nobody wants costs more than a new connection
                async with progress_timeout(PART_TIMEOUT_S, self._link_s(site)):
                    status, body = await get()
            else:
                status, body = await self._late.run(site, get, PART_TIMEOUT_S, self._link_s(site), progress_timeout)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _call_error(short(site), error) from None
        if status != HTTPStatus.OK:
            raise NotFound(f"{short(site)} does not serve {path}", why=str(status))
        return body

    def open_stream(
        self, site: SiteId, endpoint: Endpoint, blob: StreamedBlob, file: int, offer: bytes
    ) -> AbstractAsyncContextManager[ChunkStream]:
        """See ``chunk_sources.StreamingSource.stream``."""
        self._require_certificate()
        if self._streams is None:
            from agent.drivers.mesh.blob_streams import BlobStreams  # noqa: PLC0415 - not needed to start a site

            self._streams = BlobStreams(self._identity_dir, self._verify, self._dial)
        address = Address(endpoint.host, endpoint.data_port)
        return self._streams.open(site, address, self._data_context, blob, file, offer)

    async def close(self) -> None:
        """Close all connections."""
        if self._streams is not None:
            await self._streams.close()
        await self._late.close()
        await self._session.close()


class RemoteBlobs:
    """A member as a source of chunks (``agent.drivers.blobs.chunk_sources.StreamingSource``)."""

    def __init__(self, client: MeshClient, site: SiteId, endpoint: Endpoint) -> None:
        """Read from the data port of ``endpoint``."""
        self._client, self._site, self._endpoint = client, site, endpoint

    @property
    def name(self) -> str:
        """The site's short id."""
        return short(self._site)

    @property
    def site(self) -> SiteId:
        """The site's id."""
        return self._site

    @property
    def streams(self) -> bool:
        """Whether the site's release sends streams."""
        member = self._client.member(self._site)
        return member is not None and supports(member.record, Capability.STREAMS_BLOBS)

    @property
    def round_trip_s(self) -> float | None:
        """As gossip has measured it."""
        member = self._client.member(self._site)
        return None if member is None else member.rtt_s

    def stream(self, blob: StreamedBlob, file: int, offer: bytes) -> AbstractAsyncContextManager[ChunkStream]:
        """Open a stream into the file."""
        return self._client.open_stream(self._site, self._endpoint, blob, file, offer)

    async def manifest(self, digest: Digest) -> bytes:
        """Fetch the encoded manifest."""
        return await self._get(digest, "manifest", MANIFEST_BYTES_MAX)

    async def layout(self, digest: Digest) -> bytes:
        """Fetch the encoded layout of tensors."""
        return await self._get(digest, "layout", LAYOUT_BYTES_MAX)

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
        note_bytes(len(part))
        if total > bytes_max:
            response.close()
            raise Malformed("the response is too long", why=f"the limit is {bytes_max} bytes")
        parts.append(part)
    return b"".join(parts)


def _url(host: str, port: int, path: str) -> str:
    return f"https://{url_host(host)}:{port}{path}"


def _call_error(who: str, error: aiohttp.ClientError | OSError) -> Unreachable:
    """Convert an error; ``NotConnected`` if the request was not sent."""
    cause = cause_of(error)
    is_unconnected = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
    kind = NotConnected if is_unconnected and cause in NO_ANSWER else Unreachable
    return kind(f"{who} does not respond", why=_reason(error), cause=cause)


def _who(site: SiteId | None, endpoint: Endpoint) -> str:
    where = f"{url_host(endpoint.host)}:{endpoint.mesh_port}"
    return f"{short(site)} at {where}" if site is not None else where


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "no response in time"
    inner = getattr(error, "os_error", None) or error.__cause__ or error
    return str(inner) or type(error).__name__
