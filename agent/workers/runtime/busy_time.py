"""Divides the time in which a model is at work among the requests that it works on together."""

import threading
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from weakref import WeakSet

SERVERS_MAX: Final = 1024
"""More than an upstream has at once; their addresses change over time."""


class BusyTime:
    """Each of n running requests gets 1/n of each second. Times are monotonic seconds; any thread may call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._running: WeakSet[TimeShare] = WeakSet()
        """Weak, because a request whose gateway has ended may be dropped without an answer."""
        self._state = (0.0, 0.0, 1)
        """The time of the last change, the reading then, and the number of requests since."""

    def read(self, now: float) -> float:
        """Return the seconds that a request would have got if it had always been running."""
        changed_at, reading_s, running = self._state
        return reading_s + (now - changed_at) / running

    def join(self, now: float) -> "TimeShare":
        """Begin a request."""
        with self._lock:
            share = TimeShare(self, self.read(now))
            self._running.add(share)
            self._state = (now, share.first_reading_s, len(self._running))
        return share

    def leave(self, share: "TimeShare", now: float) -> None:
        """End a request."""
        with self._lock:
            self._running.discard(share)
            self._state = (now, self.read(now), len(self._running) or 1)


@dataclass(eq=False)
class TimeShare:
    """One request's part of a ``BusyTime``."""

    busy: BusyTime
    first_reading_s: float


@lru_cache(maxsize=SERVERS_MAX)
def get_busy_time(_server: str) -> BusyTime:
    """Return the time of one server of this worker's model; the worker itself has an empty name."""
    return BusyTime()
