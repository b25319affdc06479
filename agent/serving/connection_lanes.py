"""Chooses among the few multiplexed connections to one site, which are called *lanes*.

On a slow link or through a relay, seconds of data wait in buffers that a gateway cannot reorder. Only a further TCP
connection gets past them. So small requests with small answers have lane 0 to themselves, and tenants that move more
data each get another lane, as far as there are enough.

Pure: time (monotonic seconds) is passed in.
"""

from typing import Final

SMALL_BYTES: Final = 4 << 10
"""A hundred such bodies take two seconds on a link of 200 kB/s."""
SMALL_ANSWER_BYTES: Final = 16 << 10
"""Answers come one by one, as their model finishes them."""
BULK_LANES: Final = 4
"""With the lane of small requests, they take a third of the connections that two sites may have."""
LARGE_FOR_S: Final = 600.0
"""After a large answer, further ones are expected of its model for so long."""
KNOWN_MAX: Final = 4096
"""Tenants, and paths with large answers, that are remembered. A forgotten one is learned again."""


class ConnectionLanes:
    """What one gateway knows of its tenants and of the answers of models."""

    def __init__(self) -> None:
        """Begin without knowledge."""
        self._lanes: dict[str, int] = {}
        self._large_until: dict[str, float] = {}

    def choose(self, tenant: str, path: str, body_bytes: int, now: float) -> int:
        """Return the lane of a request."""
        if body_bytes <= SMALL_BYTES and self._large_until.get(path, now) <= now:
            return 0
        if tenant not in self._lanes and len(self._lanes) >= KNOWN_MAX:
            self._lanes.clear()
        return self._lanes.setdefault(tenant, 1 + len(self._lanes) % BULK_LANES)

    def note_answer(self, path: str, answer_bytes: int, now: float) -> None:
        """Take the size of an answer, or of a piece of one."""
        if answer_bytes > SMALL_ANSWER_BYTES:
            if path not in self._large_until and len(self._large_until) >= KNOWN_MAX:
                self._large_until.clear()
            self._large_until[path] = now + LARGE_FOR_S
