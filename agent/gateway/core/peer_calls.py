"""Calls between gateways: identifies calling sites, and sends requests to other sites.

A caller is whoever its certificate names. No byte of a request leaves before the receiver has proven with its key that
it is the intended site.

Inference requests share a multiplexed connection (``multiplexed_pool``). All other calls, and all calls to sites of
release 0.5 or earlier, are HTTP requests with a connection each.
"""

import asyncio
import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial

import aiohttp
from aiohttp.hdrs import CONTENT_TYPE
from multidict import CIMultiDict

from agent.drivers.mesh.unreachable_reason import NotConnected, cause_of, cause_of_refusal
from agent.drivers.network import http_client, tls
from agent.drivers.network.connection_pool import (
    BEFORE_SENDING,
    IS_NEW_CONNECTION,
    BeforeSending,
    Dial,
    PooledConnection,
    SitePool,
    Target,
    dial_directly,
)
from agent.drivers.network.harmless_exceptions import is_closed_connection
from agent.drivers.network.http_client import ClosedBeforeSending, Response, Server
from agent.drivers.system import clock
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.link_timeouts import note_round_trip
from agent.drivers.system.open_files import fit_open_files
from agent.drivers.system.shielding import shield
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.foundation.ids import SiteId, short
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.foundation.private_addresses import is_private
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.fair_slots import add_count
from agent.gateway.core.forwarded_answer_framing import read_frame
from agent.gateway.core.multiplexed_pool import Key, Multiplexed, MultiplexedPool
from agent.gateway.core.outcome_reports import OUTCOME_HEADER
from agent.gateway.core.relay_watch import RelayWatch
from agent.logic.identity.certificates import Identity, check_standing, read_verified_leaf
from agent.logic.routing.decisions.routing_context import extended_deadline
from agent.logic.serving.connection_lanes import ConnectionLanes, Destination
from agent.logic.serving.error_responses import FORBIDDEN, DeadlineExceeded, error_message
from agent.logic.serving.multiplexing import Answer
from agent.logic.serving.request import HEADER_NAME
from agent.logic.serving.tenants import has_room
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.gateway_control_messages import RemoteSite, ViewChange
from agent.wire.multiplexed_frames import pack_head, unpack_head

CONNECT_TIMEOUT_S = 3.0
HIDDEN_CONNECT_TIMEOUT_S = 7.0
"""For a site that is reached through its homes, which takes ten round trips."""
CONNECTIONS_PER_SITE_MAX = 16
"""More requests at once would only queue at the site."""
CONNECTIONS_MAX = 256
LONG_PER_SITE_MAX = 2048
LONG_MAX = 3072
"""Limits of requests for language models and code, which may hold their connection for minutes.

They leave half of the other site's port, and a quarter of this site's, for other requests. The requests wait at the
other site, which knows how long that takes. Further requests are refused at once.
"""
LONG_MIN = 512
"""Replaces ``LONG_MAX`` if the process may open few files."""
SHORT_PER_SITE_MAX = 1024
"""Other requests on a multiplexed connection: a quarter of what the other site's port takes. They wait in its queue."""
DIALS_PER_SITE_MAX = 32
"""New connections for long requests at once: half of the handshakes that the other site makes at once."""
LONG_SHARING_PER_SITE_MAX, LONG_SHARING_MAX = CONNECTIONS_PER_SITE_MAX // 4, CONNECTIONS_MAX // 4
"""Long requests may take a quarter of the common pool, which often has a connection open."""
OVERTAKING_MAX = CONNECTIONS_PER_SITE_MAX // 2
"""While others keep the connections to a site busy, a tenant gets further ones for this many requests."""
END_S = 0.1
"""Time for the end of a response after its last answer; without the end, its connection is not used again."""
DEADLINE_STEP_S = 0.1
"""A text's deadline moves in such steps, so that a token needs no timer of its own."""
FEWER_AT_ONCE = "send fewer requests at once, or send them to a site that serves the model"
IDENTITIES_CACHED_MAX = 1024
STOPPED_PATH = "/v2/stopped"
MULTIPLEXED_PATHS = ("/infer", STOPPED_PATH)
"""Ends of the paths that are multiplexed: inference, and the question that follows each cancelled request."""
ACCEPT_HEADER = "Accept"
"""With ``forwarded_answer_framing.CONTENT_TYPE``: the sender takes several answers."""
HOPS_HEADER = "Atoll-Hops"
ID_HEADER = "Atoll-Request-Id"
DEADLINE_HEADER = "Atoll-Deadline-Ms"
PRIORITY_HEADER = "Atoll-Priority"
RESIDENCY_HEADER = "Atoll-Residency"
SERVED_BY_HEADER = "Atoll-Served-By"
TENANT_HEADER = "Atoll-Tenant"
"""Whose request it is (``agent.logic.serving.tenants``). It counts only on the data port, from a member."""
DEPTH_HEADER = "Atoll-Call-Depth"
"""Number of model-to-model calls that have led to the request; missing if an application sent it."""
IMPATIENT_HEADER = "Atoll-Impatient"
"""``true`` if the sender would rather answer the request itself than have it wait at the receiver."""
FAILED_HEADER = "Atoll-Failed-Before"
"""``true`` if another site has answered the request with an error."""
MODEL_BUSY_HEADER = "Atoll-Model-Busy"
"""On a 503: only the processes of this model are busy, so the site may get requests for others."""
THROTTLED_HEADER = "Atoll-Throttled"
"""On a 503: the site is too hot or draws too much power, so a model that follows demand needs a copy elsewhere."""
LOST_HEADER = "Atoll-Request-Lost"
"""On a 503: a model worker ended while it ran the request (``RequestLost``), so no other site should try it."""


@read_only
class PeerResponse:
    """The response of another site."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_cold: bool = False
    """A new connection was made for the request, or there were several answers, so the time taken says little about the
    site."""
    is_last: bool = True
    """False if more answers to the same request follow."""
    begun_at: float = 0.0
    """When the headers came, monotonic seconds."""


OnAnswer = Callable[[PeerResponse], Awaitable[None]]


@dataclass(slots=True)
class _Outgoing:
    """The arguments of ``PeerClient.call``."""

    remote: RemoteSite
    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    deadline: float
    before_sending: BeforeSending | None
    on_answer: OnAnswer | None
    text_until: float
    tenant: str
    pool: SitePool
    """The pool to use if it goes over HTTP."""

    def headers_to_send(self) -> dict[str, str]:
        """Return the headers with the time that is left now."""
        left_ms = max(round((self.deadline - clock.monotonic_s()) * 1000), 1)
        headers = {**self.headers, DEADLINE_HEADER: str(left_ms)}
        if self.on_answer is not None:
            headers[OUTCOME_HEADER] = "true"
        return headers

    async def pass_on(self, piece: PeerResponse, limit: asyncio.Timeout) -> None:
        """Give the caller an answer that others follow; a text then gets time for the next one."""
        assert self.on_answer is not None
        await self.on_answer(piece)
        if self.text_until:
            now_s = clock.monotonic_s()
            left_s = extended_deadline(self.deadline, self.text_until, now_s) - now_s
            due = asyncio.get_running_loop().time() + left_s
            if abs(due - (limit.when() or 0.0)) >= DEADLINE_STEP_S:
                limit.reschedule(due)


class RefusedByPeer(NotConnected):
    """The site refuses every request of this one, because a certificate or a clock is wrong."""


class CertificateExpired(NotConnected):
    """This site's own certificate is not valid now, so it calls no other site."""


class NoFreeConnection(NotConnected):
    """This site has sent as many requests as it may; the other one has not failed."""


REFUSES_US = frozenset(
    {
        UnreachableReason.WE_WRONG_CLUSTER,
        UnreachableReason.WE_EXPIRED,
        UnreachableReason.WE_NOT_YET_VALID,
        UnreachableReason.WE_REVOKED,
    }
)
CERTIFICATE = "certificate of "
"""Start of the error text if a site refuses the caller itself (``identity.certificates.check_standing``)."""


class Callers:
    """Identifies the callers on the data port."""

    def __init__(self, keys: SiteKeys) -> None:
        self._root = keys.root
        self._read = lru_cache(maxsize=IDENTITIES_CACHED_MAX)(self._verified)
        self.revoked: frozenset[bytes] = frozenset()

    def identify(self, transport: asyncio.BaseTransport | None) -> Identity:
        """Return the calling site. The check is repeated for each request, so that revocations take effect at once.

        Raises:
            Refused: there is no certificate, or it is revoked or expired.
            Malformed: the certificate is not one of a site.
        """
        connection = None if transport is None else transport.get_extra_info("ssl_object")
        identity = tls.peer_identity(connection, self.verify)
        if identity is None:
            raise Refused("members only", why="no certificate was shown")
        return identity

    def verify(self, leaf: bytes) -> Identity:
        """Return the owner of a certificate that TLS has verified; errors as for ``identify``."""
        identity = self._read(leaf)
        check_standing(identity, clock.wall(), self.revoked)
        return identity

    def _verified(self, leaf: bytes) -> Identity:
        return read_verified_leaf(leaf, self._root)


_ROUTED_TO: ContextVar[RemoteSite | None] = ContextVar("routed_to", default=None)
"""The site that this task calls, as routing knew it."""


def _require_routed_place(identity: Identity) -> None:
    """Refuse a new connection to a site that has left the jurisdiction for which the request was routed."""
    remote, claims = _ROUTED_TO.get(), identity.claims
    if claims.moves and remote and remote.site == identity.site and remote.jurisdiction != claims.jurisdiction:
        raise Refused(f"{remote.name} has moved to {claims.jurisdiction}")


class PeerClient:
    """Calls to other sites over pooled, pinned TLS connections."""

    def __init__(
        self,
        keys: SiteKeys,
        callers: Callers,
        body_bytes_max: int,
        dial: Dial = dial_directly,
        doubt: Callable[[SiteId], None] = lambda _: None,
    ) -> None:
        """Needs a running loop. ``callers`` knows the revoked sites; ``body_bytes_max`` limits responses too.

        ``doubt``: see ``RelayWatch``.
        """
        verify = tls.verifier(keys, lambda: callers.revoked, clock.wall, _require_routed_place)
        self._context = tls.client_context(keys, is_data=True)
        self._identity = keys.identity
        self._body_bytes_max = body_bytes_max
        self.under_way: dict[SiteId, int] = {}
        """How many requests each site has not answered yet."""
        self._hosts: dict[SiteId, str] = {}
        self._pool = SitePool(
            verify,
            dial,
            limit=CONNECTIONS_MAX,
            limit_per_host=CONNECTIONS_PER_SITE_MAX,
            keepalive_timeout=20,
            force_close=False,
        )
        self._long_pool = SitePool(
            verify, dial, dials_max=DIALS_PER_SITE_MAX, limit=0, keepalive_timeout=20, force_close=False
        )
        """Limited by ``_long``."""
        self._long = Counter[SiteId]()
        """Long requests under way to each site."""
        self._long_max = fit_open_files(LONG_MAX, LONG_MIN)
        self._by_tenant: dict[tuple[SiteId, str], int] = {}
        """Requests under way to each site for each tenant."""
        self._multiplexed = MultiplexedPool(self._pool, body_bytes_max)
        self._lanes = ConnectionLanes(self._multiplexed.incoming_bytes)
        self._relays = RelayWatch((self._pool, self._long_pool), doubt)

    def close_refused(self) -> int:
        """Close connections to sites that have been revoked; return how many."""
        return sum(pool.close_refused() for pool in (self._pool, self._long_pool))

    def close_relayed(self) -> None:
        """Abort all connections through relays; their requests are repeated if they may be."""
        for pool in (self._pool, self._long_pool):
            pool.close_relayed(lambda *_: True)

    def follow(self, sites: Mapping[SiteId, RemoteSite], change: ViewChange) -> None:
        """Close connections to former addresses and through failed relays; their requests are repeated if they may be.

        ``sites``: all members, after the change.
        """
        self._relays.follow(sites)
        for site in change.sites_gone:
            self._hosts.pop(site, None)
            self._multiplexed.forget(site)
        for remote in change.sites:
            if self._hosts.get(remote.site, remote.host) != remote.host:
                for pool in (self._pool, self._long_pool):
                    pool.close_moved(remote.site, remote.host)
            self._hosts[remote.site] = remote.host

    def renew(self, keys: SiteKeys) -> None:
        """Use the renewed certificate for new connections, and only those for requests from now on."""
        self._context = tls.client_context(keys, is_data=True)
        self._identity = keys.identity
        self._multiplexed.retire()

    async def call(
        self,
        remote: RemoteSite,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        deadline: float,
        may_repeat: bool = True,
        before_sending: BeforeSending | None = None,
        on_answer: OnAnswer | None = None,
        text_until: float = 0.0,
        is_long: bool = False,
    ) -> PeerResponse:
        """Send one request to one site and return its answer; a stale pooled connection is replaced once.

        ``may_repeat``: the request may run twice, so a connection that was closed after it was sent is replaced too.
        ``before_sending``: see ``agent.drivers.network.connection_pool.BEFORE_SENDING``.
        ``on_answer``: called for each answer but the last, if the site sends several. The next one is read when it
        returns. ``text_until``: see ``InferenceRequest``. ``is_long``: the answer may take minutes.

        Raises:
            NotConnected: the site cannot be reached, has another key, or one of the two refuses the other.
            Unreachable: the connection broke before the response was complete.
            DeadlineExceeded: the response did not come in time.
        """
        self._require_certificate(remote)
        note_round_trip(remote.link_s)
        site, tenant = remote.site, headers.get(TENANT_HEADER, "")
        own, total = self._by_tenant.get((site, tenant), 0), self.under_way.get(site, 0)
        is_multiplexed = path.endswith(MULTIPLEXED_PATHS) and self._may_multiplex(remote)
        if is_multiplexed and not is_long and total >= SHORT_PER_SITE_MAX:
            self._require_short_room(remote, own)
        elif not is_multiplexed and total >= CONNECTIONS_PER_SITE_MAX and own < OVERTAKING_MAX:
            # The common pool serves in the order of arrival, but the other site's queue is fair.
            is_long = is_long or self._has_long_room(site, own)
        pool = self._add_long(remote, own) if is_long else self._pool
        self._by_tenant[site, tenant], self.under_way[site] = own + 1, total + 1

        request = _Outgoing(
            remote, method, path, headers, body or b"", deadline, before_sending, on_answer, text_until, tenant, pool
        )
        send = self._send_multiplexed if is_multiplexed else self._send_over_http
        limit = asyncio.timeout(max(deadline - clock.monotonic_s(), 0.001))
        try:
            async with limit:
                try:
                    answer = await send(request, limit)
                except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError) as error:
                    if not (isinstance(error, ClosedBeforeSending) or (may_repeat and _is_broken_off(error))):
                        raise
                    answer = await send(request, limit)
        except TimeoutError:
            # The limit goes by the loop's clock, which may be a little ahead of ``deadline``.
            if limit.expired() or clock.monotonic_s() >= deadline:
                raise _late(remote) from None
            raise self._no_connection(remote, is_multiplexed=is_multiplexed) from None
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise _fault(remote, error) from error
        finally:
            add_count(self._by_tenant, (site, tenant), -1)
            add_count(self.under_way, site, -1)
            if is_long:
                add_count(self._long, site, -1)
        if answer.status == FORBIDDEN:
            _check_refusal(remote, error_message(answer.body))
        return answer

    def _require_short_room(self, remote: RemoteSite, own: int) -> None:
        count = self.under_way[remote.site] - self._long[remote.site]
        if not has_room(count, own, SHORT_PER_SITE_MAX):
            raise NoFreeConnection(
                f"site {remote.name} is busy",
                why=f"this site has forwarded {count} requests to it; the limit is {SHORT_PER_SITE_MAX} at once",
                mend=FEWER_AT_ONCE,
            )

    def _has_long_room(self, site: SiteId, own: int) -> bool:
        """``own``: the requests that the tenant has under way to that site."""
        return has_room(self._long[site], own, LONG_PER_SITE_MAX) and has_room(self._long.total(), own, self._long_max)

    def _add_long(self, remote: RemoteSite, own: int) -> SitePool:
        """Count a long request, and return a pool in which it neither waits nor makes others wait."""
        site = remote.site
        if not self._has_long_room(site, own):
            raise NoFreeConnection(
                f"site {remote.name} is busy",
                why=f"this site has forwarded {self._long[site]} requests for language models or code to it, and"
                f" {self._long.total()} to all sites; the limits are {LONG_PER_SITE_MAX} and {self._long_max} at once",
                mend=FEWER_AT_ONCE,
            )
        may_share = self.under_way.get(site, 0) < LONG_SHARING_PER_SITE_MAX and self._long.total() < LONG_SHARING_MAX
        self._long[site] += 1
        return self._pool if may_share else self._long_pool

    async def _before_sending(self, wanted: BeforeSending | None, connection: PooledConnection | None) -> None:
        if wanted is not None:
            await wanted(connection)
        if connection is not None and connection.relay is not None:
            self._relays.request_relayed()

    def _no_connection(self, remote: RemoteSite, *, is_multiplexed: bool) -> NotConnected:
        """Return the error for a request that got no connection in time; a site is not to blame for a full pool."""
        unreachable = NotConnected(f"site {remote.name} cannot be reached", why="no connection in time")
        if is_multiplexed and not self._multiplexed.has_declined(remote.site):
            return unreachable
        is_queued = self.under_way[remote.site] > CONNECTIONS_PER_SITE_MAX
        if self._long[remote.site] > DIALS_PER_SITE_MAX and self._long_pool.is_connected_to(remote.site):
            return NoFreeConnection(
                f"site {remote.name} is busy", why="it has accepted no further connection in time", mend=FEWER_AT_ONCE
            )
        if is_queued and self._pool.is_connected_to(remote.site):
            return NoFreeConnection(
                f"site {remote.name} is busy",
                why=f"all {CONNECTIONS_PER_SITE_MAX} connections to it were in use for {connect_timeout_s(remote):g} s",
                mend=FEWER_AT_ONCE,
            )
        return unreachable

    def _require_certificate(self, remote: RemoteSite) -> None:
        now, identity = clock.wall(), self._identity
        if identity.not_before <= now <= identity.not_after:
            return
        if now < identity.not_before:
            why = f"begins {identity.not_before:%Y-%m-%d %H:%M} UTC: set the clock of this machine"
        else:
            why = (
                f"ended {identity.not_after:%Y-%m-%d %H:%M} UTC,"
                " so it can only be used for renewal; atoll status shows the progress"
            )
        raise CertificateExpired(
            f"site {remote.name} is not asked",
            why=f"this site's certificate {why} (the clock here says {now:%Y-%m-%d %H:%M} UTC)",
        )

    async def close(self) -> None:
        """Close all connections."""
        self._relays.close()
        await self._multiplexed.close()
        self._pool.close_upgraded()
        await self._pool.close()
        await self._long_pool.close()

    def _server(self, remote: RemoteSite) -> Server:
        return Server(remote.host, remote.data_port, self._context, Target(remote.site, is_data=True).key)

    # --- multiplexed -----------------------------------------------------------------------------
    def _may_multiplex(self, remote: RemoteSite) -> bool:
        """False if the site has declined. It is asked again from time to time, and no request waits for that."""
        if not self._multiplexed.has_declined(remote.site):
            return True
        if self._multiplexed.is_time_to_ask(remote.site):
            self._open(remote, (_destination(remote), 0))
        return False

    def _open(self, remote: RemoteSite, key: Key) -> "asyncio.Task[Multiplexed | None]":
        """Open a connection in a context of its own, because it serves all requests with that key."""
        context = Context()
        context.run(_ROUTED_TO.set, remote)
        context.run(BEFORE_SENDING.set, partial(self._before_sending, None))
        return context.run(self._multiplexed.open, key, self._server(remote), connect_timeout_s(remote))

    async def _send_multiplexed(self, request: _Outgoing, limit: asyncio.Timeout) -> PeerResponse:
        now_s, destination, size = clock.monotonic_s(), _destination(request.remote), len(request.body)
        lane = self._lanes.enter(destination, request.tenant, request.path, size, now_s)
        try:
            return await self._send_in_lane(request, limit, (destination, lane), now_s)
        finally:
            self._lanes.leave(destination, lane, request.tenant, size)

    async def _send_in_lane(self, request: _Outgoing, limit: asyncio.Timeout, key: Key, now_s: float) -> PeerResponse:
        found = self._multiplexed.find(key)
        is_cold = found is None
        if found is None:
            await self._before_sending(request.before_sending, None)
            found = self._multiplexed.find(key) or await shield(self._open(request.remote, key))
            if found is None:
                return await self._send_over_http(request, limit)
        connection, way = found
        if request.before_sending is not None:
            await request.before_sending(way)
        if way.relay is not None:
            self._relays.request_relayed()

        call = connection.send(pack_head(request.path, request.headers_to_send()), request.body, request.tenant)
        has_begun = False
        try:
            answer = await connection.read(call)
            while not answer.is_last:
                if request.on_answer is None:
                    raise aiohttp.ClientPayloadError("it sends several answers, but one was asked for")
                has_begun = True
                self._lanes.note_answer(request.path, len(answer.body), now_s)
                await request.pass_on(_response_of(answer, is_cold=True), limit)
                connection.consume(answer)
                answer = await connection.read(call)
        except aiohttp.ServerDisconnectedError as error:
            if has_begun:  # never repeated by ``call``, as answers have been passed on
                raise aiohttp.ClientPayloadError(f"its answers break off: {error}") from error
            raise
        finally:
            connection.finish(call)
        self._lanes.note_answer(request.path, len(answer.body), now_s)
        return _response_of(answer, is_cold=is_cold or has_begun)

    # --- over HTTP -------------------------------------------------------------------------------
    async def _send_over_http(self, request: _Outgoing, limit: asyncio.Timeout) -> PeerResponse:
        remote = request.remote
        _ROUTED_TO.set(remote)
        holding = BEFORE_SENDING.set(partial(self._before_sending, request.before_sending))
        try:
            return await http_client.send(
                request.pool,
                self._server(remote),
                request.method,
                request.path,
                request.headers_to_send(),
                request.body,
                partial(self._answered, None if request.on_answer is None else partial(request.pass_on, limit=limit)),
                connect_timeout_s(remote),
            )
        finally:
            BEFORE_SENDING.reset(holding)

    async def _answered(self, on_answer: OnAnswer | None, response: Response) -> PeerResponse:
        if on_answer is not None and response.headers.get(CONTENT_TYPE) == forwarded_answer_framing.CONTENT_TYPE:
            return await self._read_answers(response, on_answer)
        begun_at = clock.monotonic_s()
        content = await self._read(response)
        return PeerResponse(response.status, response.headers, content, IS_NEW_CONNECTION.get(), begun_at=begun_at)

    async def _read_answers(self, response: Response, on_answer: OnAnswer) -> PeerResponse:
        """Pass on all answers but the last, which is returned."""
        begun_at = clock.monotonic_s()
        while True:
            try:
                frame = await read_frame(response.content, self._body_bytes_max)
            except TimeoutError:
                raise
            except (OSError, EOFError, aiohttp.ClientError, Malformed) as error:
                # never repeated by ``call``, as answers have been passed on
                raise aiohttp.ClientPayloadError(f"its answers break off: {error}") from error
            headers = CIMultiDict(response.headers)
            headers[OUTCOME_HEADER] = frame.report
            if frame.json_bytes is not None:
                headers[HEADER_NAME] = str(frame.json_bytes)
            answer = PeerResponse(
                frame.status, headers, frame.body, is_cold=True, is_last=frame.is_last, begun_at=begun_at
            )
            if frame.is_last:
                with suppress(OSError, aiohttp.ClientError):
                    async with asyncio.timeout(END_S):
                        await response.content.readany()
                return answer
            await on_answer(answer)

    async def _read(self, response: Response) -> bytes:
        chunks: list[bytes] = []
        size = 0
        while chunk := await response.content.readany():
            chunks.append(chunk)
            size += len(chunk)
            if size > self._body_bytes_max:
                raise aiohttp.ClientPayloadError(f"answer of more than {self._body_bytes_max} bytes")
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)


def _destination(remote: RemoteSite) -> Destination:
    return remote.site, remote.host, remote.data_port, remote.jurisdiction


def _response_of(answer: Answer, *, is_cold: bool) -> PeerResponse:
    try:
        status, headers = unpack_head(answer.head)
        return PeerResponse(int(status), headers, answer.body, is_cold, answer.is_last, clock.monotonic_s())
    except (Malformed, ValueError) as error:
        raise aiohttp.ClientPayloadError(f"its answer is not valid: {error}") from None


def connect_timeout_s(remote: RemoteSite) -> float:
    """How long a request waits for a connection to the site."""
    if remote.homes:
        return link_limit_s(HIDDEN_CONNECT_TIMEOUT_S, remote.link_s)
    return link_limit_s(CONNECT_TIMEOUT_S, remote.link_s, DIRECT_ROUND_TRIPS)


def _detail(remote: RemoteSite, error: Exception, cause: UnreachableReason) -> str:
    """Explain a failure. aiohttp's own text names the address in the site's record, which may not have been called."""
    if not isinstance(error, aiohttp.ClientConnectorError):
        return str(error) or type(error).__name__
    is_silent = cause in (UnreachableReason.NO_ROUTE, UnreachableReason.TIMED_OUT)
    if is_silent and is_private(remote.host) and not remote.homes:
        return (
            f"its address {remote.host} is private, and it has no home yet;"
            " a site behind NAT connects to one soon after it starts"
        )
    return error.strerror or type(error.os_error).__name__


def _fault(remote: RemoteSite, error: aiohttp.ClientError | OSError | RuntimeError) -> Unreachable:
    """Return the error for a failed call; re-raise it if it is a defect of this program."""
    if isinstance(error, RuntimeError):
        if not is_closed_connection(error):
            raise error
        error = ConnectionResetError("the connection broke off")
    cause, kind = cause_of(error), Unreachable
    if cause in REFUSES_US:
        kind = RefusedByPeer
    elif isinstance(error, aiohttp.ClientConnectorError | ClosedBeforeSending):
        kind = NotConnected
    return kind(
        f"site {remote.name} ({short(remote.site)}) cannot be reached",
        why=f"{cause}: {_detail(remote, error, cause)}",
        cause=cause,
    )


def _late(remote: RemoteSite) -> DeadlineExceeded:
    return DeadlineExceeded(f"site {remote.name} did not answer in time")


def _is_broken_off(error: aiohttp.ClientError) -> bool:
    """Whether a new connection may help, as the other process has ended or closed an idle connection."""
    return isinstance(error, aiohttp.ServerDisconnectedError) or (
        getattr(error, "errno", None) in (errno.ECONNRESET, errno.EPIPE)
    )


def _check_refusal(remote: RemoteSite, text: str) -> None:
    """Raise if a site refuses this site itself rather than its request."""
    cause = cause_of_refusal(FORBIDDEN, text)
    if text.startswith(CERTIFICATE) and cause in REFUSES_US:
        raise RefusedByPeer(
            f"site {remote.name} ({short(remote.site)}) refuses this site", why=f"{cause}: {text}", cause=cause
        )
