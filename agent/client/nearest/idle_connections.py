"""Keeps connections between requests, because the handshakes of a new one take two round trips."""

import weakref
from http.client import HTTPConnection
from os import getpid
from selectors import EVENT_READ, DefaultSelector
from typing import Final, NamedTuple

from agent.drivers.system.clock import wall_s

IDLE_MAX: Final = 8
"""For all sites together. A DataFrame uses four at once."""
IDLE_S_MAX: Final = 20.0
"""A site closes a silent connection after 30 s, and some routers forget it then."""


class _LastUse(NamedTuple):
    url: str
    process: int
    """After a fork, two processes have the same socket, and would read each other's answers."""
    at: float
    """Unix time, because the monotonic clock stands still while a device sleeps."""


class IdleConnections:
    """Safe for several threads: whoever pops a connection owns it. A lock could stay held for ever after a fork."""

    def __init__(self) -> None:
        self._idle: dict[HTTPConnection, _LastUse] = {}
        weakref.finalize(self, _close_oldest, self._idle, 0)

    def take(self, url: str) -> HTTPConnection | None:
        """Return the newest connection to a site that is not known to be closed."""
        for connection, use in reversed(self._idle.copy().items()):
            is_outdated = use.process != getpid() or abs(wall_s() - use.at) >= IDLE_S_MAX
            if (is_outdated or use.url == url) and self._idle.pop(connection, None) is not None:
                if not (is_outdated or _has_input(connection)):
                    return connection
                connection.close()
        return None

    def keep(self, url: str, connection: HTTPConnection) -> None:
        """Take over a connection whose last response has been read to its end."""
        self._idle[connection] = _LastUse(url, getpid(), wall_s())
        _close_oldest(self._idle, IDLE_MAX)

    def clear(self) -> None:
        """Close all of them."""
        _close_oldest(self._idle, 0)


def _close_oldest(idle: dict[HTTPConnection, _LastUse], kept: int) -> None:
    for connection in [*reversed(idle.copy())][kept:]:
        if idle.pop(connection, None) is not None:
            connection.close()


def _has_input(connection: HTTPConnection) -> bool:
    """Between requests, that is the connection's end, or a proxy's notice of it."""
    with DefaultSelector() as selector:
        selector.register(connection.sock, EVENT_READ)
        return bool(selector.select(0))
