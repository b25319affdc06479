"""Limits the upload rate and shares it fairly between receivers: a pure machine.

Start-time fair queueing (as in ``agent.logic.serving.fair_queue``, with bytes as work and equal weights): the
receiver that got least is served first, and idle time is not saved up. The total rate is a token bucket of
``BURST_S``.
"""

from collections import deque
from collections.abc import Hashable
from math import inf
from typing import Generic, TypeVar

from agent.foundation.errors import Busy

BURST_S = 0.25
"""Burst after idle time: a few chunks, so that a small blob is sent at once."""
WAIT_S_MAX = 10.0
"""With a longer queue, receivers should ask another site; less than the time-out of a fetch (15 s)."""

Item = TypeVar("Item")


class UploadRateLimit(Generic[Item]):
    """Queue of uploads; bounded by ``WAIT_S_MAX`` of the rate."""

    def __init__(self, bytes_per_s: float) -> None:
        """``bytes_per_s`` > 0."""
        self._rate = bytes_per_s
        self._free_at = -inf
        self._waiting: dict[Hashable, deque[tuple[int, Item]]] = {}
        """Queues by receiver; empty ones are removed."""
        self._bytes = 0
        self._tags: dict[Hashable, float] = {}
        """Virtual start time of each receiver, in bytes."""
        self._now = 0.0

    def ask(self, receiver: Hashable, size: int, item: Item) -> None:
        """Queue ``item`` of ``size`` bytes.

        Raises:
            Busy: the queue is too long.
        """
        if self._bytes > WAIT_S_MAX * self._rate:
            raise Busy("more is asked for than this site may send", why="[serving] blob_bytes_per_s")
        if receiver not in self._waiting:
            self._waiting[receiver] = deque()
            self._tags[receiver] = max(self._tags.get(receiver, 0.0), self._now)
        self._waiting[receiver].append((size, item))
        self._bytes += size

    def ready(self, now: float) -> list[Item]:
        """Return the items that may be sent at monotonic time ``now`` (seconds)."""
        found: list[Item] = []
        self._free_at = max(self._free_at, now - BURST_S)
        while self._waiting and self._free_at <= now:
            receiver = min(self._waiting, key=self._tags.__getitem__)
            size, item = self._waiting[receiver].popleft()
            self._now = self._tags[receiver]
            self._tags[receiver] += size
            if not self._waiting[receiver]:
                del self._waiting[receiver]
            self._bytes -= size
            self._free_at += size / self._rate
            found.append(item)
        if not self._waiting:
            self._tags.clear()
            self._now = 0.0
        return found

    def wake_at(self) -> float:
        """Return when the next item may be sent; infinite for an empty queue."""
        return self._free_at if self._waiting else inf
