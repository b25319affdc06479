"""Answers the inference requests that other sites send on multiplexed connections (``serving.multiplexing``).

Each request meets the checks and limits of one over HTTP: the caller's certificate, the shutdown, the number of
requests of the port, and the size, rate and memory of bodies. The HTTP server keeps the connection in its lists, and so
closes it if its site is revoked or stops reading.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from http import HTTPStatus
from typing import Final, Protocol

from aiohttp import web
from aiohttp.hdrs import CONNECTION, UPGRADE
from multidict import CIMultiDict

from agent.drivers.network import request_heartbeat, tls
from agent.drivers.network.multiplexed_connection import MultiplexedConnection
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.link_timeouts import kernel_round_trip_s
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound
from agent.foundation.link_limits import link_limit_s
from agent.gateway.core.peer_calls import Callers
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.requests import bodies
from agent.gateway.requests.connection_limits import CONNECTIONS_MAX, CROWD_MIN, STARTS_PER_TURN
from agent.gateway.rest.http_listeners import IDLE_TIMEOUT_S
from agent.logic.identity.certificates import Identity
from agent.logic.serving.error_responses import INTERNAL_ERROR, DeadlineExceeded
from agent.logic.serving.multiplexing import AnsweringEnd, BodyContinued, Cancelled, RequestBegun
from agent.wire.multiplexed_frames import PROTOCOL, Data, pack_head, unpack_head

REQUESTS_MAX: Final = CONNECTIONS_MAX
"""Requests of all sites together: as many as the port takes over HTTP."""

_log = logging.getLogger(__name__)

Reply = tuple[int, dict[str, str], bytes]
"""Status, headers and body."""
SendPiece = Callable[[Reply, float], Awaitable[None]]
"""Sends an answer that others follow. Raises ``DeadlineExceeded`` if the caller has no room for it by that time."""


class SiteEndpoint(Protocol):
    """Makes the answers."""

    async def answer_multiplexed(
        self,
        caller: Identity,
        path: str,
        headers: CIMultiDict[str],
        body: bodies.MultiplexedBody,
        send_piece: SendPiece,
    ) -> Reply:
        """Return the last answer."""

    def error_reply(self, error: AtollError) -> Reply:
        """Return the answer for an error."""


class MultiplexedServer:
    """All multiplexed connections of other sites to this one."""

    def __init__(self, callers: Callers, shutdown: Shutdown, endpoint: SiteEndpoint) -> None:
        self._callers = callers
        self._shutdown = shutdown
        self._endpoint = endpoint
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._starting = asyncio.Semaphore(STARTS_PER_TURN)

    async def upgrade(self, request: web.Request) -> web.StreamResponse:
        """``GET /v2/multiplex``: take over the connection of a caller that has been identified, until it ends."""
        transport = request.transport
        if transport is None or request.headers.get(UPGRADE) != PROTOCOL:
            raise NotFound(f"this site switches only to {PROTOCOL}", mend="send the requests over HTTP")
        response = web.StreamResponse(status=HTTPStatus.SWITCHING_PROTOCOLS)
        response.headers.update({CONNECTION: "Upgrade", UPGRADE: PROTOCOL})
        response.force_close()
        connection = _Connection(request, transport, self._start)
        self._connections.add(connection)
        try:
            await response.prepare(request)
            await connection.ended.wait()
        finally:
            self._connections.remove(connection)
            connection.end()
        return response

    def close(self) -> None:
        """Close the connections when they have sent their answers. The shutdown has waited for the requests."""
        for connection in self._connections:
            connection.close_when_sent()

    def _start(self, connection: "_Connection", stream: "_Stream", head: bytes) -> None:
        if len(self._tasks) >= REQUESTS_MAX:
            full = Busy("too many requests of other sites", why=f"the limit is {REQUESTS_MAX} at once")
            connection.send_last(stream, self._endpoint.error_reply(full))
            return
        stream.task = task = asyncio.create_task(self._answer(connection, stream, *unpack_head(head)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.remove)

    async def _answer(self, connection: "_Connection", stream: "_Stream", path: str, headers: dict[str, str]) -> None:
        try:
            with self._shutdown.request():
                if len(self._tasks) > CROWD_MIN:
                    async with self._starting:
                        await asyncio.sleep(0)
                caller = self._callers.verify(connection.certificate)
                send_piece = partial(connection.send_piece, stream)
                reply = await self._endpoint.answer_multiplexed(caller, path, CIMultiDict(headers), stream, send_piece)
            connection.send_last(stream, reply)
        except AtollError as error:
            connection.send_last(stream, self._endpoint.error_reply(error))
        except Exception:  # noqa: BLE001 - a fault of one request must not end the others
            _log.exception("request failed: %s", path[:200])
            connection.send_last(stream, self._endpoint.error_reply(AtollError(INTERNAL_ERROR)))


class _Stream:
    """One request, and its body as ``bodies.MultiplexedBody``."""

    __slots__ = (
        "_arrived",
        "_awaited_s",
        "_connection",
        "_link_bytes",
        "_uncredited",
        "_wake",
        "number",
        "size",
        "task",
    )

    def __init__(self, connection: "_Connection", begun: RequestBegun) -> None:
        self.number, self.size = begun.stream, begun.body_bytes
        self.task: asyncio.Task[None] | None = None
        self._connection = connection
        self._arrived: list[Data] = [begun.data] if begun.data else []
        self._uncredited = 0
        self._wake: asyncio.Future[None] | None = None
        self._awaited_s = 0.0
        self._link_bytes = connection.received_bytes

    @property
    def has_data(self) -> bool:
        return bool(self._arrived)

    def add(self, data: Data) -> None:
        self._arrived.append(data)
        self._uncredited += len(data)
        self.wake()

    def take(self) -> Iterable[Data]:
        arrived, self._arrived = self._arrived, []
        if self._uncredited:
            self._connection.consume(self.number, self._uncredited)
            self._uncredited = 0
        return arrived

    async def wait(self) -> None:
        """Bodies take turns, so the least rate applies to their connection."""
        start_s = link_limit_s(bodies.BODY_TIMEOUT_S, self._connection.round_trip_s)
        while not self._arrived:
            begun, received = monotonic_s(), self._connection.received_bytes - self._link_bytes
            left_s = start_s + received / bodies.BODY_BYTES_PER_S_MIN - self._awaited_s
            if left_s <= 0:
                raise bodies.too_slow(received, self._awaited_s)
            await self.sleep(left_s)
            self._awaited_s += monotonic_s() - begun

    async def sleep(self, within_s: float) -> None:
        """Return when the caller has sent data or credit, or after this time."""
        loop = asyncio.get_running_loop()
        self._wake = loop.create_future()
        timer = loop.call_later(within_s, self.wake)
        try:
            await self._wake
        finally:
            timer.cancel()

    def wake(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)


class _Connection(MultiplexedConnection[AnsweringEnd]):
    """The receiver's end of one connection."""

    def __init__(
        self, request: web.Request, transport: asyncio.Transport, start: Callable[["_Connection", _Stream, bytes], None]
    ) -> None:
        self.certificate = tls.peer_leaf(transport.get_extra_info("ssl_object"))
        super().__init__(transport, AnsweringEnd())
        self.ended = asyncio.Event()
        self.received_bytes = 0
        self.round_trip_s = kernel_round_trip_s(self._socket)
        self._request = request
        self._start = start
        self._streams: dict[int, _Stream] = {}
        self._is_closing = False
        self._writes_at_receipt = -1
        """The number of writes when the caller last sent something."""
        self._used_at = self._loop.time()
        self._timer = self._loop.call_later(request_heartbeat.INTERVAL_S, self._review)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self.received_bytes += len(data)
        self._writes_at_receipt = self._writes
        self._used_at = self._loop.time()
        try:
            for event in self._end.receive(data):
                if isinstance(event, RequestBegun):
                    begun = self._streams[event.stream] = _Stream(self, event)
                    self._start(self, begun, event.head)
                elif (stream := self._streams.get(event.stream)) is None:
                    continue  # it was refused at once
                elif isinstance(event, BodyContinued):
                    stream.add(event.data)
                elif isinstance(event, Cancelled):
                    self._cancel(stream)
                else:
                    stream.wake()
        except Malformed as error:
            self._abort(error)

    def connection_lost(self, exc: Exception | None) -> None:
        self.end()
        super().connection_lost(exc)

    def consume(self, number: int, size: int) -> None:
        self._end.consume(number, size)
        self._write_soon()

    async def send_piece(self, stream: _Stream, reply: Reply, deadline: float) -> None:
        """See ``SendPiece``."""
        while self._end.is_window_full(stream.number):
            if (left_s := deadline - monotonic_s()) <= 0:
                raise DeadlineExceeded("the other site does not read the answers")
            await stream.sleep(left_s)
        status, headers, body = reply
        self._end.answer(stream.number, pack_head(f"{status:d}", headers), body, is_last=False)
        self._write_soon()

    def send_last(self, stream: _Stream, reply: Reply) -> None:
        status, headers, body = reply
        self._end.answer(stream.number, pack_head(f"{status:d}", headers), body, is_last=True)
        self._streams.pop(stream.number, None)
        self._write_soon()

    def close_when_sent(self) -> None:
        """Read no more, and tell the caller which of its requests have not begun."""
        if not self._is_closing:
            self._is_closing = True
            self._end.close()
            while self._write():
                pass
            self.ended.set()

    def end(self) -> None:
        """Cancel all requests."""
        self._is_closing = True
        self._timer.cancel()
        for stream in list(self._streams.values()):
            self._cancel(stream)
        self.ended.set()

    def _cancel(self, stream: _Stream) -> None:
        del self._streams[stream.number]
        if stream.task is not None:
            stream.task.cancel()

    def _review(self) -> None:
        """Send a heartbeat if the caller expects one, and close the connection if the caller has forgotten it."""
        self._timer = self._loop.call_later(request_heartbeat.INTERVAL_S, self._review)
        # By this count, ``ConnectionLimits`` tells a caller that reads from one that has stopped.
        self._request.writer.output_size = 1 + self._writes
        if self._streams or self._end.has_output or self._writes_at_receipt == self._writes:
            self._used_at = self._loop.time()
            self._end.heartbeat()
            self._write_soon()
        elif self._loop.time() - self._used_at >= IDLE_TIMEOUT_S:
            self.close_when_sent()
