"""Limits the connections of a port and how long each may be held without use.

Each state of a connection has a time limit: ``HEADERS_TIMEOUT_S`` until the first complete request, the limits of
``agent.gateway.requests.bodies`` for the body, a minimum rate for reading the response (``BODY_BYTES_PER_S_MIN`` after
``BODY_TIMEOUT_S``), and aiohttp's keep-alive timeout between requests.

When all connections are in use, a new one replaces the one that has waited longest, in this order: connections without
a request (after ``SPARED_S``), idle ones, those that do not send the rest of their request (both after
``REPLACED_AFTER_S``), and last any other without a request. New clients are refused only if all connections have
requests in progress, so thousands of silent connections do not keep an honest client out.
"""

import asyncio
import logging
from collections.abc import Iterator
from typing import Any, cast
from weakref import WeakSet

from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.open_files import fit_open_files
from agent.gateway.requests.bodies import BODY_BYTES_PER_S_MIN, BODY_TIMEOUT_S, PAUSED
from agent.logic.serving.error_responses import INTERNAL_ERROR, SERVER_ERROR, error_body

CONNECTIONS_MAX = 4096
"""For each port: the streams of a rack, and as many again for other requests."""
CONNECTIONS_MIN = 1024
"""The same if the process may open few files."""
HEADERS_TIMEOUT_S = 10.0
"""Until a connection's first request; aiohttp never closes a connection that sends nothing."""
SPARED_S = 0.1
"""A new connection's request may still be on its way, or unread if many arrive at once."""
REPLACED_AFTER_S = 1.0
"""An honest client has sent its request, or its next one, by then."""
UNREAD_BYTES = 32 << 10
"""Reading from a connection pauses at twice this size until the data is used, as a thousand clients may send large
bodies at once."""
READ_AHEAD_BYTES, READ_AHEAD_CONNECTIONS_MAX = 512 << 10, 16
"""The same for a few connections, which hold 20 MiB at most. Each pause costs system calls and a turn of the loop."""
CROWD_MIN = 256
STARTS_PER_TURN = 16
"""With more than ``CROWD_MIN`` requests in progress, so many of new connections begin in one turn of the loop.

Thousands in one turn would stall every stream for seconds, and time out their own audit entries and connections.
"""
FLUSH_POLL_S = 0.01
REVIEW_S = 2.0
"""How often connections are checked, while there are any."""

_FULL = (
    b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n"
    b"Retry-After: 1\r\nContent-Length: 32\r\nConnection: close\r\n\r\n"
    b'{"error":"too many connections"}'
)
_log = logging.getLogger(__name__)


class Connection(web.RequestHandler):
    """One client's connection. Invalid HTTP is answered with an error in the protocol's form."""

    __slots__ = ("__weakref__", "_connections")

    def __init__(self, connections: "ConnectionLimits", server: web.Server, **settings: Any) -> None:
        """``settings``: keyword arguments of ``web.RequestHandler``."""
        settings |= {"access_log": None, "loop": asyncio.get_running_loop()}
        super().__init__(server, read_bufsize=connections.grant_buffer(self), **settings)
        self._connections = connections

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, or answer 503 and close it if there is no room."""
        if self._connections.add(self):
            super().connection_made(transport)
            return
        self.close()  # reads nothing more
        stream = cast("asyncio.WriteTransport", transport)  # uvloop's own class is no subclass
        stream.write(_FULL)
        stream.close()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Make room for another connection."""
        self._connections.remove(self)
        super().connection_lost(exc)

    def log_exception(self, *args: Any, **kw: Any) -> None:
        """Log an exception, unless a refused body cannot be decompressed: the client has its error already."""
        if isinstance(kw.get("exc_info"), web.RequestPayloadError):
            _log.debug("the rest of a body cannot be read", exc_info=kw["exc_info"])
        else:
            super().log_exception(*args, **kw)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Return the protocol's error object for invalid HTTP; only defects of the gateway are logged as errors."""
        if request.writer.output_size > 0:
            raise ConnectionError("the response has begun; another one cannot follow")
        if status == SERVER_ERROR:
            _log.error("request failed outside its handler", exc_info=exc)
            text = INTERNAL_ERROR
        else:
            _log.debug("not HTTP", exc_info=exc)
            why = (message or "").strip().splitlines() or ["it breaks off"]
            text = f"the request is not valid HTTP; {why[0][:100].rstrip(':')}"
        response = web.Response(status=status, body=error_body(text), content_type="application/json")
        response.force_close()
        return response


class ConnectionLimits:
    """All connections of a port, each in one of three states."""

    def __init__(self, connections_max: int = 0) -> None:
        """``connections_max``: their number; 0: ``CONNECTIONS_MAX``."""
        self._connections_max = connections_max
        self._new: dict[Connection, float] = {}
        """Connections without a complete request, with the time of their start; oldest first, as in the others."""
        self._active: dict[Connection, tuple[float, web.Request]] = {}
        """Connections whose request is being read or answered."""
        self._idle: dict[Connection, float] = {}
        """Connections between requests; the client may not have read the last response yet."""
        self._unread: dict[Connection, tuple[tuple[float, int], float]] = {}
        """For connections with unread data: when the request began, how much had been written, and by when it must be
        read."""
        self._reading_ahead: WeakSet[Connection] = WeakSet()
        """Weak, because ``remove`` is not called for a connection whose TLS handshake fails."""
        self._starting = asyncio.Semaphore(STARTS_PER_TURN)
        self._timer: asyncio.TimerHandle | None = None
        self._due_at = 0.0
        """When the next review should begin."""

    def __len__(self) -> int:
        """The number of connections."""
        return len(self._new) + len(self._active) + len(self._idle)

    def grant_buffer(self, one: Connection) -> int:
        """Return the size of a new connection's read buffer."""
        if len(self._reading_ahead) >= READ_AHEAD_CONNECTIONS_MAX:
            return UNREAD_BYTES
        self._reading_ahead.add(one)
        return READ_AHEAD_BYTES

    def add(self, one: Connection) -> bool:
        """Add a new connection; False if there is no room for it."""
        now = monotonic_s()
        most = self._connections_max or fit_open_files(CONNECTIONS_MAX, CONNECTIONS_MIN)
        if len(self) >= most and not self._replace_one(now):
            return False
        self._new[one] = now
        if self._timer is None:
            self._schedule_review()
        return True

    def remove(self, one: Connection) -> None:
        """Remove a closed connection."""
        for state in (self._new, self._active, self._idle, self._unread):
            state.pop(one, None)
        self._reading_ahead.discard(one)

    async def flush(self, within_s: float) -> None:
        """Wait until clients have received what was written to them, ``within_s`` at most."""
        until = monotonic_s() + within_s
        while monotonic_s() < until:
            # a response whose handler has just ended gets written meanwhile
            await asyncio.sleep(FLUSH_POLL_S)
            if not any(map(_unsent, (*self._active, *self._idle))):
                return

    def begin_request(self, connection: Connection, request: web.Request) -> bool:
        """Record that a request is in progress until ``end_request``; True if it must ``wait_to_start``."""
        is_new = self._idle.pop(connection, None) is None and self._new.pop(connection, None) is not None
        self._active[connection] = (monotonic_s(), request)
        return is_new and len(self._active) > CROWD_MIN

    async def wait_to_start(self) -> None:
        """Wait for a turn of the loop in which fewer than ``STARTS_PER_TURN`` requests have begun."""
        async with self._starting:
            await asyncio.sleep(0)

    def end_request(self, connection: Connection) -> None:
        """Record that the connection's request is answered."""
        if self._active.pop(connection, None) is not None:
            self._idle[connection] = monotonic_s()

    def middleware(self) -> Middleware:
        """Return middleware that records which connections have a request in progress."""

        @web.middleware
        async def track(request: web.Request, handler: Handler) -> web.StreamResponse:
            connection = cast("Connection", request.protocol)
            try:
                if self.begin_request(connection, request):
                    await self.wait_to_start()
                return await handler(request)
            finally:
                self.end_request(connection)

        return track

    def _replace_one(self, now: float) -> bool:
        """Close the connection that is first to be replaced; False if there is none."""
        one = next(self._replaceable(now), None)
        if one is None:
            return False
        self._abort(one)
        return True

    def _replaceable(self, now: float) -> Iterator[Connection]:
        for connection, since in self._new.items():
            if now - since < SPARED_S:
                break
            yield connection
        for connection, since in self._idle.items():
            if now - since < REPLACED_AFTER_S:
                break
            if _unsent(connection) == 0:
                yield connection
        for connection, (since, request) in self._active.items():
            if now - since < REPLACED_AFTER_S:
                break
            if not request.content.is_eof() and not request.get(PAUSED, False):
                yield connection
        yield from self._new

    def _abort(self, one: Connection) -> None:
        self.remove(one)
        transport = one.transport
        if transport is not None:
            cast("asyncio.WriteTransport", transport).abort()  # closing would wait for its reader
        one.force_close()

    def _schedule_review(self) -> None:
        delay_s = min(REVIEW_S, HEADERS_TIMEOUT_S)
        self._due_at = monotonic_s() + delay_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._review)

    def _review(self) -> None:
        now, self._timer = monotonic_s(), None
        # On a busy machine, requests may wait unread while this process does not run.
        late_s = max(0.0, now - self._due_at)
        for connection, since in tuple(self._new.items()):
            self._new[connection] = since + late_s
            if now - since - late_s >= HEADERS_TIMEOUT_S:
                self._abort(connection)
        idle = [(connection, (since, 0)) for connection, since in self._idle.items()]
        active = [
            (connection, (since, request.writer.output_size)) for connection, (since, request) in self._active.items()
        ]
        for connection, written in (*idle, *active):
            self._review_answer(connection, written, now)
        if len(self):
            self._schedule_review()

    def _review_answer(self, one: Connection, written: tuple[float, int], now: float) -> None:
        unsent = _unsent(one)
        if not unsent:
            self._unread.pop(one, None)
            return
        of, until = self._unread.get(one, (None, 0.0))
        if of != written:
            until = now + BODY_TIMEOUT_S + unsent / BODY_BYTES_PER_S_MIN
            self._unread[one] = (written, until)
        if now >= until:
            self._abort(one)


def _unsent(one: Connection) -> int:
    """Return how many bytes the client has not received; with TLS, including those of TLS itself."""
    transport = cast("asyncio.WriteTransport | None", one.transport)
    return 0 if transport is None else transport.get_write_buffer_size()
