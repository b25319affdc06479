"""Estimates of a request rate and of a mean, which stay calm under steady demand and follow a change quickly."""

import math
from typing import Final

WINDOWS_S: Final = (1800.0, 180.0, 30.0, 6.0)
"""Time constants of the counts, the longest first."""
ROOT_SPREAD: Final = 1.2
"""The square root of a fading Poisson count has a standard deviation of 0.35 at any rate. This is 3.4 times that."""
ENDED_S: Final = 8.0
ENDED_REQUESTS: Final = 20
"""Demand has ended after a silence of ``ENDED_S`` or more in which so many requests should have come."""
SPAN_S_MIN: Final = 0.1
"""Keeps the rate of a first count finite."""
SAMPLES_REMEMBERED: Final = 40


class RequestRate:
    """The rate over the longest window, corrected as far as a shorter window differs by more than chance.

    Each window divides its requests by the time that it has observed, so a new rate is right from the start.
    """

    __slots__ = ("_due_at", "_latest_per_s", "_windows", "counted_at")

    def __init__(self) -> None:
        self._windows: list[tuple[float, float]] = []
        """Requests and observed seconds, both fading."""
        self._latest_per_s: float | None = 0.0
        self._due_at = math.inf
        """Until the next count is due, silence says nothing."""
        self.counted_at = -math.inf

    def add(self, requests: int, span_s: float, now: float) -> None:
        """Count requests that were spread over the last ``span_s`` seconds."""
        if self._windows:
            span_s = min(span_s, now - self.counted_at)
            before = self._after_silence(now - self.counted_at - span_s)
            self._windows = []
            for index, (count, observed_s) in enumerate(before):
                kept = math.exp(-span_s / WINDOWS_S[index])
                self._windows.append((count * kept + requests, observed_s * kept + span_s))
        else:
            self._windows = [(requests, max(span_s, SPAN_S_MIN))] * len(WINDOWS_S)
        self._latest_per_s = None
        self._due_at = now + span_s
        self.counted_at = now

    def per_s(self, now: float) -> float:
        """Return the estimate."""
        if self._latest_per_s is None:
            self._latest_per_s = _estimate(self._windows)
        silent_s = now - self._due_at
        if silent_s <= 0:
            return self._latest_per_s
        seen, _ = self._windows[0]
        if silent_s >= ENDED_S and min(seen, self._latest_per_s * silent_s) >= ENDED_REQUESTS:
            return 0.0
        return _estimate(self._after_silence(silent_s))

    def mean_per_s(self, window_s: float, now: float) -> float:
        """Return the plain mean over one of ``WINDOWS_S``."""
        if not self._windows:
            return 0.0
        count, observed_s = self._after_silence(now - self._due_at)[WINDOWS_S.index(window_s)]
        return count / observed_s

    def _after_silence(self, silent_s: float) -> list[tuple[float, float]]:
        if silent_s <= 0:
            return self._windows
        windows = []
        for (count, observed_s), window_s in zip(self._windows, WINDOWS_S, strict=True):
            kept = math.exp(-silent_s / window_s)
            windows.append((count * kept, observed_s * kept + window_s * (1 - kept)))
        return windows


def _estimate(windows: list[tuple[float, float]]) -> float:
    count, observed_s = windows[0]
    rate = count / observed_s
    for count, observed_s in windows[1:]:
        root = math.sqrt(count)
        excess = math.sqrt(rate * observed_s) - root
        if abs(excess) > ROOT_SPREAD:
            rate = (root + math.copysign(ROOT_SPREAD, excess)) ** 2 / observed_s
    return rate


class RecentMean:
    """The mean of the latest samples. Without new ones it stays, so a copy remembers what forwarding has cost."""

    __slots__ = ("samples", "value")

    def __init__(self) -> None:
        self.samples = 0
        self.value = 0.0

    def add(self, total: float, samples: int) -> None:
        """Take some samples by their sum."""
        if samples:
            self.value = (self.value * self.samples + total) / (self.samples + samples)
            self.samples = min(self.samples + samples, SAMPLES_REMEMBERED)


class DecayingSum:
    """A sum whose terms fade with a time constant."""

    __slots__ = ("_added_at", "_sum", "_window_s")

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._sum = 0.0
        self._added_at = -math.inf

    def add(self, amount: float, now: float) -> None:
        """Add a term."""
        self._sum = self.at(now) + amount
        self._added_at = now

    def at(self, now: float) -> float:
        """Return the sum."""
        return self._sum * math.exp((self._added_at - now) / self._window_s)
