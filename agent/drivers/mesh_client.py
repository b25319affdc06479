"""Calls other members and fetches blobs from them, directly or through a relay."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from http import HTTPStatus
from itertools import count

import aiohttp

from agent.distribution.chunk_availability import (
    HOLDING_BYTES_MAX,
    ChunkAvailability,
    parse_holding,
)
from agent.drivers import tls
from agent.drivers.clock import wall
from agent.drivers.connection_pool import SitePool
from agent.drivers.http_client import url_host
from agent.drivers.keystore import SiteKeys
from agent.drivers.mesh_routes import CALL_PATH, IDLE_S
from agent.drivers.relay_dialer import (
    CONNECT_SHARE,
    RelayClient,
    RelayContext,
    RelayedPool,
    relayed_url,
)
from agent.drivers.relay_server import TO_PATH, Port, RelayServer
from agent.drivers.splice import HEARTBEAT_S, SocketLink, SplicedConnection
from agent.drivers.tls_pinning import PinnedContext, server_name
from agent.drivers.unreachable_reason import NotConnected, cause_of, cause_of_refusal
from agent.foundation.errors import AtollError, Malformed, NotFound, Unreachable
from agent.foundation.ids import Digest, SiteId, short
from agent.site.unreachable_reason_codes import NO_ANSWER, UnreachableReason
from agent.wire.limits import CHUNK_BYTES, MESH_BODY_BYTES_MAX
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import CALLS, REPLIES, Call, Reply

CONNECT_TIMEOUT_S = 3.0
DIAL_TIMEOUT_S = 4.0
"""Time-out of a connection test, with a short answer."""
SOCKET_TIMEOUT_S = 5.0
"""Time-out for opening a relayed connection."""
PART_TIMEOUT_S = 30.0
"""Time-out for a chunk or manifest; a fetch gives up sooner if another site has it."""
REFUSALS_MAX = 16
"""Refusals kept for the operator."""
CONNECTIONS_PER_SITE_MAX = 64
"""A long poll for each of fifty jobs, and other calls; further calls wait for a free connection."""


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
