"""Adapts the number of chunks in flight from one source to its rate and its round trip.

The window grows while chunks arrive sooner than a target delay after their request, and shrinks while they take longer
(as in FAST TCP, Wei 2006). It settles at the link's rate times that delay, plus one chunk. The target is two round
trips and a short queue. The queue hides the pauses of both sites; but a chunk waits in it at each site that passes it
on, and the end of a fetch waits for its slowest source.
"""

from typing import Final

from agent.foundation.link_limits import ROUND_TRIP_S_MAX

CHUNKS_IN_FLIGHT_MAX: Final = 32_768
"""8 GiB: 25 Gbit/s for three round trips of 700 ms. Requests take no memory for the chunks that they ask for."""
SINGLE_REQUESTS_MAX: Final = 4
"""For a source that does not stream. Each request needs a connection, and memory for its chunk."""
SINGLE_QUEUE_S: Final = 1.0
"""Single requests pass through the event loops of both sites, whose delays are no sign of a full link."""
RUN_CHUNKS_MAX: Final = 256
"""64 MiB: 50 requests a second at 25 Gbit/s."""
RUNS_PER_WINDOW: Final = 4
"""The window is filled up when a quarter of it is free."""
GROWTH_MAX: Final = 2.0
"""Added for each chunk that arrives, so the window at most triples in a round trip."""


class RequestWindow:
    """The window of one source."""

    def __init__(self, *, streams: bool, round_trip_s: float | None) -> None:
        """``round_trip_s`` counts until one is measured on the path that the chunks take, which may have a relay."""
        self.streams = streams
        self._size = 1.0
        self._is_measured = False
        self.round_trip_s = round_trip_s or 0.0
        self.delay_s: float | None = None
        """Smoothed time from the request of a chunk to its arrival."""
        self.chunks_per_s = 0.0
        """Smoothed rate while requests were open; 0: not measured."""
        self.is_queueing = False
        """The last chunk took more than two round trips, so the link limits that rate and not the window."""

    @property
    def size(self) -> int:
        """The most chunks in flight."""
        return int(self._size)

    @property
    def run_chunks(self) -> int:
        """The most chunks in one request."""
        return max(1, min(self.size // RUNS_PER_WINDOW, RUN_CHUNKS_MAX)) if self.streams else 1

    def answered(self, after_s: float) -> None:
        """Note the time that any answer took. The shortest is the round trip."""
        self.round_trip_s = min(after_s, self.round_trip_s if self._is_measured else ROUND_TRIP_S_MAX)
        self._is_measured = True

    def arrived(self, count: int, delay_s: float, ahead: int, in_flight: int, queue_s: float) -> None:
        """Adapt to the arrival of ``count`` chunks.

        Args:
            count: their number.
            delay_s: the time since their request.
            ahead: chunks that the source has sent in that time, including these.
            in_flight: chunks that were in flight just before.
            queue_s: how long requests should wait at the source.
        """
        delay_s = max(delay_s, 1e-4)  # clocks are coarse
        if self._is_measured:
            self.answered(delay_s)
        self.is_queueing = self.delay_s is not None and delay_s > 2 * self.round_trip_s  # the first has a handshake
        weight = 1.0 if self.delay_s is None else min(1.0, count / (self._size + 2))
        self.delay_s = weight * delay_s + (1 - weight) * (self.delay_s or 0.0)
        self.chunks_per_s += weight * (ahead / delay_s - self.chunks_per_s)
        target_s = 2 * self.round_trip_s + (queue_s if self.streams else SINGLE_QUEUE_S)
        change = min(target_s / delay_s + 1 / self._size - 1, GROWTH_MAX)
        if change < 0 or 2 * in_flight >= self.size:  # a window that is not used proves nothing
            most = CHUNKS_IN_FLIGHT_MAX if self.streams else SINGLE_REQUESTS_MAX
            self._size = max(1.0, min(self._size + count * change, most))

    def open_to(self, size: int) -> None:
        """Make the window at least so large."""
        self._size = max(self._size, size)

    def close(self) -> None:
        """Begin again with one chunk."""
        self._size = 1.0
