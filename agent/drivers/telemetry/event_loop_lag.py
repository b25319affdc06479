"""Measures how late an event loop runs its callbacks.

A timer is set to fixed times that do not depend on the loop, and its delay is recorded. So the delays are a
fair sample of what any event would wait, including stalls shorter than the timer's period.

A process that should sleep most of the time has no such timer; it records the delays of its existing ones.
"""

import asyncio

from agent.drivers.system.ticks import find_next_tick
from agent.drivers.telemetry.histogram import Histogram
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.wire.answers.status import LoopLag

EVERY_S = 0.1
"""Ten wake-ups a second use a few hundredths of a percent of a core."""
MISSED_MAX = 600
"""One minute: the time that a machine was suspended does not count as lag."""
BUCKETS_S = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0)
STALL_S = 0.05
"""Longest acceptable delay."""


class EventLoopLag:
    """A histogram of delays since the start."""

    def __init__(self, name: str, about: str) -> None:
        """``name`` and ``about``: name and help text of the metric."""
        self._name, self._about = name, about
        self._longest_s = 0.0
        self._delays = Histogram(BUCKETS_S)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Start sampling; needs a running loop."""
        loop = asyncio.get_running_loop()
        first = find_next_tick(loop.time(), EVERY_S)
        self._timer = loop.call_at(first, self._tick, first)

    def stop(self) -> None:
        """Stop sampling."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self, wanted_at: float) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self.note(now - wanted_at)
        missed = int((now - wanted_at) / EVERY_S)
        # Events during the stall would have waited too.
        for number in range(1, min(missed, MISSED_MAX) + 1):
            self.note(now - wanted_at - number * EVERY_S)
        following = wanted_at + (missed + 1) * EVERY_S
        self._timer = loop.call_at(following, self._tick, following)

    def note(self, lag_s: float) -> None:
        """Record a delay, seconds."""
        self._longest_s = max(self._longest_s, lag_s)
        self._delays.note(max(lag_s, 0.0))

    def summary(self) -> LoopLag:
        """Return values for ``atoll status``: samples, those over ``STALL_S``, and the longest in milliseconds."""
        counts = self._delays.counts
        return LoopLag(
            samples=sum(counts),
            over_50_ms=sum(counts[BUCKETS_S.index(STALL_S) + 1 :]),
            longest_ms=round(1000 * self._longest_s, 1),
        )

    def render(self) -> str:
        """Return the histogram in the Prometheus text format."""
        return metric_family(self._name, "histogram", self._about, {"": self._delays})
