"""HTTP over a login's connection, which can tell a slow answer from a site that has gone silent."""

import http.client
import selectors
import ssl
import time
from collections.abc import Callable
from typing import Any

from agent.cli.shared.client import read_body
from agent.cli.shared.login_connection import LINE_BYTES_MAX, STEP_S
from agent.logic.identity.invitations import LoginSite

WATCH_S = 1.0
"""Most answers come sooner, so they cause no check."""


class SiteSilent(OSError):
    """A request was given up before its time limit."""


class WatchedConnection(http.client.HTTPConnection):
    """It waits in short steps instead of having a thread abort it, which not every system allows."""

    auto_open = 0  # it must never open a connection without TLS

    def __init__(self, site: LoginSite, connected: ssl.SSLSocket) -> None:
        super().__init__("localhost")
        self.site, self.sock = site, connected
        self._timeout_s = STEP_S
        self._is_lost: Callable[[float], bool] | None = None

    def prepare(self, timeout_s: float, is_lost: Callable[[float], bool] | None = None) -> None:
        """Set the limits of the next request.

        Until its response begins, ``is_lost`` is asked every ``WATCH_S`` without progress, with the time of the last.
        """
        self._timeout_s, self._is_lost = timeout_s, is_lost
        self.sock.settimeout(timeout_s)

    def is_readable(self, wait_s: float = 0.0) -> bool:
        """Whether the site has sent something, or has closed the connection."""
        with selectors.DefaultSelector() as selector:
            selector.register(self.sock, selectors.EVENT_READ)
            return bool(selector.select(wait_s))

    def ping(self) -> None:
        """Make a round trip that changes nothing. No route has this path, but any status is a sign of life."""
        self.prepare(STEP_S)
        self.request("GET", "/")
        read_body(self.getresponse(), LINE_BYTES_MAX)
        if self.sock is None:
            raise ConnectionResetError("it closed the connection")

    def send(self, data: Any) -> None:
        """Send bytes; a large body waits here if the site is silent."""
        rest, since = memoryview(data), time.monotonic()
        self.sock.settimeout(min(WATCH_S, self._timeout_s))
        try:
            while rest:
                try:
                    rest, since = rest[self.sock.send(rest) :], time.monotonic()
                except TimeoutError:
                    # Even if there is something to read: a proxy may close its own direction, and stop reading.
                    if self._has_lost_site(since):
                        raise SiteSilent("no response in time") from None
        finally:
            self.sock.settimeout(self._timeout_s)

    def getresponse(self) -> http.client.HTTPResponse:
        """Wait for the response to begin."""
        since = time.monotonic()
        while self._is_lost is not None and not self.is_readable(min(WATCH_S, self._timeout_s)):
            if self._has_lost_site(since) and not self.is_readable():  # a check takes seconds
                raise SiteSilent("no response in time")
        return super().getresponse()

    def _has_lost_site(self, since: float) -> bool:
        """Raise TimeoutError if the request's time is up."""
        if time.monotonic() >= since + self._timeout_s:
            raise TimeoutError
        return self._is_lost is not None and self._is_lost(since)
