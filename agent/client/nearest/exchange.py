"""One HTTP request to one site, which records how far it got, so that the caller knows whether to repeat it."""

import http.client
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from http import HTTPStatus
from threading import Event, Lock, Thread
from typing import Final, TypeVar
from urllib.parse import urlsplit

from agent.cli.models.gateway_request import error_of
from agent.cli.shared.client import read_body
from agent.client.nearest.idle_connections import IdleConnections
from agent.foundation.errors import AtollError, Unreachable

CONNECT_S: Final = 3.0
"""Time to connect, and to answer a check. It allows for one lost packet on a mobile link."""
WATCH_S: Final = 1.0
SILENT_CHECKS: Final = 2
"""A site hangs if it misses so many checks in a row, which are ``WATCH_S`` apart. A slow model misses none."""
UNACKNOWLEDGED_S: Final = 8.0
"""A kept connection is dead if its data is not acknowledged for as long as a site may hang. Health checks cannot tell:
after this machine has changed its network, their new connections work."""
SMALL_BYTES_MAX: Final = 1 << 20
"""Far above any error, check or list of addresses."""
LOST_HEADER: Final = "Atoll-Request-Lost"
"""As in ``agent.gateway.core.peer_calls``, which would make every client load the server's libraries."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Request:
    """What is sent; without a body it is a GET."""

    path: str
    headers: Mapping[str, str]
    body: bytes | None = None


def read_small(response: http.client.HTTPResponse) -> bytes:
    """Read a body that is no model's answer."""
    return read_body(response, SMALL_BYTES_MAX)


class Exchange:
    """A request and its response. It follows no redirect, which could lead the token to any host."""

    def __init__(
        self,
        url: str,
        tls: ssl.SSLContext,
        before_sending: Callable[[], None] = lambda: None,
        idle: IdleConnections | None = None,
    ) -> None:
        """``before_sending`` is called once there is a connection; from then on, the site may get the request.

        Without ``idle``, the connection is a new one, and is closed afterwards.
        """
        self._idle = idle
        self._is_read = False
        self._aborting = Lock()
        self._before_sending = before_sending
        self._url = url
        self._tls = tls
        self._has_hung = False
        self.status = 0
        """0: no response has begun."""
        self.is_stream = False
        self.has_crashed_worker = False

    def run(
        self,
        request: Request,
        read: Callable[[http.client.HTTPResponse], T],
        timeout_s: float,
        *,
        is_watched: bool = False,
    ) -> T:
        """Return what ``read`` makes of the response; the request is sent at most once.

        ``is_watched``: another site can take over, so give up early if this one hangs.

        Raises:
            AtollError: there was no answer, or an error.
        """
        try:
            with self._connect(min(CONNECT_S, timeout_s), may_break=is_watched) as connection:
                connection.sock.settimeout(timeout_s)
                with self._watch(connection.sock) if is_watched else nullcontext():
                    return self._converse(connection, request, read)
        except (OSError, http.client.HTTPException) as error:
            if self._idle is not None:  # if this machine has changed its network, all of them are dead
                self._idle.clear()
            raise Unreachable(
                f"no response from {self._url}",
                why="it responds to no health checks" if self._has_hung else str(error) or type(error).__name__,
                mend="check this machine's network, and try again",
            ) from error

    @contextmanager
    def _connect(self, timeout_s: float, *, may_break: bool) -> Iterator[http.client.HTTPConnection]:
        connection = self._reuse(timeout_s, may_break=may_break) or self._make_connection(timeout_s)
        try:
            if connection.sock is None:
                connection.connect()
            yield connection
        finally:
            if self._idle is not None and self._is_read and connection.sock is not None and not self._has_hung:
                _limit_unacknowledged(connection.sock, 0)
                self._idle.keep(self._url, connection)
            else:
                connection.close()

    def _reuse(self, timeout_s: float, *, may_break: bool) -> http.client.HTTPConnection | None:
        """A kept connection may have died unnoticed, which looks like a site that has run the request and crashed.

        So the request cannot be sent again. Unless another site may get it, a round trip tests the connection first.
        """
        if self._idle is None or (connection := self._idle.take(self._url)) is None:
            return None
        if may_break and _limit_unacknowledged(connection.sock, UNACKNOWLEDGED_S):
            return connection
        with suppress(OSError, http.client.HTTPException):
            connection.sock.settimeout(timeout_s)
            connection.request("GET", "/v2/health/ready")  # a site that is stopping is still live
            with connection.getresponse() as response:
                read_small(response)
                if response.status == HTTPStatus.OK:
                    return connection
        connection.close()
        self._idle.clear()
        return None

    def _make_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        parts = urlsplit(self._url)
        if parts.scheme == "https":
            return http.client.HTTPSConnection(parts.netloc, timeout=timeout_s, context=self._tls)
        return http.client.HTTPConnection(parts.netloc, timeout=timeout_s)

    def _converse(
        self, connection: http.client.HTTPConnection, request: Request, read: Callable[[http.client.HTTPResponse], T]
    ) -> T:
        self._before_sending()
        connection.request("GET" if request.body is None else "POST", request.path, request.body, request.headers)
        with connection.getresponse() as response:
            self.status = response.status
            self.is_stream = response.headers.get_content_type() == "text/event-stream"
            self.has_crashed_worker = LOST_HEADER in response.headers
            if response.status != HTTPStatus.OK:
                raise error_of(response, read_small(response))
            answer = read(response)
            self._is_read = response.isclosed()
            return answer

    @contextmanager
    def _watch(self, connected: socket.socket) -> Iterator[None]:
        is_over = Event()
        # The watcher has a descriptor of its own, because a TLS socket is not safe for two threads.
        copy = socket.fromfd(connected.fileno(), connected.family, connected.type)
        Thread(target=self._abort_if_silent, args=(copy, is_over), daemon=True).start()
        try:
            yield
        finally:
            with self._aborting:  # from now on, the connection may be that of another request
                is_over.set()

    def _abort_if_silent(self, connected: socket.socket, is_over: Event) -> None:
        missed = 0
        with connected:
            while not (is_over.wait(WATCH_S) or self.is_stream):  # no other site would get a stream that has begun
                check = Exchange(self._url, self._tls)
                with suppress(AtollError):
                    check.run(Request("/v2/health/live", {}), read_small, CONNECT_S)
                missed = 0 if check.status else missed + 1
                if missed >= SILENT_CHECKS and not self.is_stream:
                    with self._aborting, suppress(OSError):
                        if not is_over.is_set():
                            self._has_hung = True
                            connected.shutdown(socket.SHUT_RDWR)
                    return


def _limit_unacknowledged(connected: socket.socket, limit_s: float) -> bool:
    """Return whether this system can; 0 restores its default."""
    with suppress(AttributeError, OSError):
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(limit_s * 1000))
        return True
    return False
