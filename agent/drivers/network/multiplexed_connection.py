"""Drives the ends of ``agent.logic.serving.multiplexing`` on a connection that HTTP has handed over.

All frames of one turn of the loop leave in one write. Heartbeats have the intervals of ``request_heartbeat``.
"""

import asyncio
import contextlib
import logging
import socket
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, TypeVar

import aiohttp

from agent.drivers.network import request_heartbeat
from agent.drivers.network.harmless_exceptions import is_closed_connection
from agent.drivers.network.http_client import ClosedBeforeSending
from agent.drivers.system.link_timeouts import kernel_round_trip_s, kernel_silence_s
from agent.drivers.system.linux_calls import TCP_NOTSENT_LOWAT
from agent.foundation.errors import Malformed
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.logic.serving.multiplexing import Answer, AnsweringEnd, CallingEnd

UNSENT_BYTES: Final = 128 << 10
"""What may wait in the kernel, and again in TLS, before chunks are held back. A small frame waits behind it."""
IDLE_S: Final = 20.0
"""The caller closes a connection that it has not used for this long, as it does with those of HTTP."""

End = TypeVar("End", CallingEnd, AnsweringEnd)

_log = logging.getLogger("atoll.connections")


class MultiplexedConnection(asyncio.Protocol, Generic[End]):
    """Writes the output of one end. Subclasses read."""

    def __init__(self, transport: asyncio.Transport, end: End) -> None:
        """Take the transport from its HTTP protocol, which still learns when the connection is lost."""
        self._transport = transport
        self._end: End = end
        self._loop = asyncio.get_running_loop()
        self._http = transport.get_protocol()
        self._socket: socket.socket | None = transport.get_extra_info("socket")
        self._is_write_due = False
        self._is_paused = False
        self._writes = 0
        transport.set_protocol(self)
        transport.set_write_buffer_limits(UNSENT_BYTES)
        if self._socket is not None:
            with contextlib.suppress(OSError):  # closed, or no TCP socket
                self._socket.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES)

    def pause_writing(self) -> None:
        """See ``asyncio.Protocol``."""
        self._is_paused = True

    def resume_writing(self) -> None:
        """See ``asyncio.Protocol``."""
        self._is_paused = False
        self._write_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        """See ``asyncio.Protocol``."""
        self._is_paused = True
        self._http.connection_lost(exc)

    def _write_soon(self) -> None:
        if not self._is_write_due:
            self._is_write_due = True
            self._loop.call_soon(self._write_turn)

    def _write_turn(self) -> None:
        self._is_write_due = False
        if not self._is_paused and self._write() and self._end.has_output:
            self._write_soon()

    def _write(self) -> bool:
        """Write once; False if there was nothing to write, or the connection is closed."""
        if self._transport.is_closing() or not (output := self._end.take_output()):
            return False
        try:
            self._transport.writelines(output)
        except RuntimeError as error:
            if not is_closed_connection(error):
                raise
            return False
        self._writes += 1
        return True

    def _abort(self, error: Malformed | None = None) -> None:
        if error is not None:
            _log.warning("closed a connection on which another site has sent invalid frames: %s", error)
        if not self._transport.is_closing():
            self._transport.abort()


class Call:
    """A request that has been sent, and its answers that have not been read."""

    __slots__ = ("answers", "arrival", "stream")

    def __init__(self, stream: int) -> None:
        self.stream = stream
        self.answers: deque[Answer | aiohttp.ClientError] = deque()
        """Limited by the stream's window."""
        self.arrival: asyncio.Future[None] | None = None
        """Awaited by the reader while there is no answer."""

    def add(self, answer: Answer | aiohttp.ClientError) -> None:
        """Pass an answer or a failure to the reader."""
        self.answers.append(answer)
        if self.arrival is not None and not self.arrival.done():
            self.arrival.set_result(None)


class CallingConnection(MultiplexedConnection[CallingEnd]):
    """The caller's end. Its errors are those of ``http_client.send``."""

    def __init__(self, transport: asyncio.Transport, body_bytes_max: int, on_silence: Callable[[], None]) -> None:
        """``on_silence`` is called when heartbeats are missing."""
        super().__init__(transport, CallingEnd(body_bytes_max))
        self._is_retired = False
        self._body_bytes_max = body_bytes_max
        self._on_silence = on_silence
        self._calls: dict[int, Call] = {}
        self._used_at = self._loop.time()
        self._expecting_since: float | None = None
        """Since when the other end owes frames. It owes one after a cancellation too."""
        self._timer = self._loop.call_later(request_heartbeat.INTERVAL_S, self._review)

    @property
    def is_usable(self) -> bool:
        """Whether it takes new requests."""
        return not (self._is_retired or self._transport.is_closing())

    @property
    def is_waiting(self) -> bool:
        """Whether a request waits for an answer."""
        return bool(self._calls)

    @property
    def incoming_bytes(self) -> int:
        """What is missing of the answers that have begun to arrive."""
        return self._end.incoming_bytes if self._calls else 0

    def send(self, head: bytes, body: bytes, tenant: str) -> Call:
        """Send a request. ``finish`` must follow, unless its last answer has been read."""
        if self._is_retired or self._transport.is_closing():
            raise ClosedBeforeSending
        call = Call(self._end.request(head, body, tenant))
        self._calls[call.stream] = call
        self._used_at = self._loop.time()
        if self._expecting_since is None:
            self._expecting_since = self._used_at
        self._write_soon()
        return call

    async def read(self, call: Call) -> Answer:
        """Return the next answer. A piece takes room in the window until ``consume``."""
        if not call.answers:
            call.arrival = self._loop.create_future()
            await call.arrival
        answer = call.answers.popleft()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def consume(self, piece: Answer) -> None:
        """Let the other end send more, as a piece has been passed on."""
        if self._end.consume(piece):
            self._write_soon()

    def finish(self, call: Call) -> None:
        """Cancel the request at the other site, unless it has ended there."""
        if self._calls.pop(call.stream, None) is not None:
            self._end.cancel(call.stream)
            self._write_soon()

    def retire(self) -> None:
        """Take no more requests, and close when the last one has ended."""
        self._is_retired = True

    def close(self) -> None:
        """Close now; the other site cancels the requests."""
        self._is_retired = True
        self._timer.cancel()
        if not self._transport.is_closing():
            self._transport.close()

    def data_received(self, data: bytes) -> None:
        """See ``asyncio.Protocol``."""
        try:
            events = self._end.receive(data)
        except Malformed as error:
            self._abort(error)
            return
        for event in events:
            if not isinstance(event, Answer):
                too_large = aiohttp.ClientPayloadError(f"answer of more than {self._body_bytes_max} bytes")
                self._calls.pop(event.stream).add(too_large)
            elif event.is_last:
                self._calls.pop(event.stream).add(event)
            else:
                self._calls[event.stream].add(event)
        if not self._calls:
            self._expecting_since = None
        if self._end.last_begun is not None:
            self._is_retired = True
        if self._end.has_output:
            self._write_soon()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the requests that have no last answer."""
        self._is_retired = True
        self._timer.cancel()
        calls, self._calls = self._calls, {}
        last_begun = self._end.last_begun
        for stream, call in calls.items():
            has_not_begun = last_begun is not None and stream > last_begun
            call.add(ClosedBeforeSending() if has_not_begun else aiohttp.ServerDisconnectedError())
        super().connection_lost(exc)

    def _review(self) -> None:
        """Give up a connection that is silent, and close one that is no longer needed."""
        now = self._loop.time()
        self._timer = self._loop.call_later(request_heartbeat.INTERVAL_S / 2, self._review)
        if self._calls:
            self._used_at = now
        if self._expecting_since is not None:
            # The kernel's count is right even if this process has not run for a while.
            silent_s = min(now - self._expecting_since, kernel_silence_s(self._socket))
            round_trip_s = kernel_round_trip_s(self._socket)
            limit_s = link_limit_s(request_heartbeat.SILENT_S_MAX, round_trip_s, DIRECT_ROUND_TRIPS)
            if silent_s >= limit_s / 2 and not self._is_retired:  # new requests try a new connection
                self._is_retired = True
                self._on_silence()
            if silent_s >= limit_s:
                self._abort()
        if not self._calls and (self._is_retired or now - self._used_at >= IDLE_S):
            self.close()
