"""Estimates of a request rate and of a mean, which stay calm under steady demand and follow a change quickly."""

import math
from typing import Final

WINDOWS_S: Final = (1800.0, 180.0, 30.0, 6.0)
"""Time constants of the counts, the longest first."""
ROOT_SPREAD: Final = 1.2
"""The square root of a fading Poisson count has a standard deviation of 0.35 at any rate. This is 3.4 times that."""
SAMPLES_REMEMBERED: Final = 40


class RequestRate:
    """The rate over the longest window, corrected as far as a shorter window differs by more than chance."""

    __slots__ = ("_counts", "counted_at")

    def __init__(self) -> None:
        self._counts = [0.0] * len(WINDOWS_S)
        self.counted_at = -math.inf

    def add(self, requests: int, span_s: float, now: float) -> None:
        """Count requests that were spread over the last ``span_s`` seconds."""
        age_s = now - self.counted_at
        for index, window_s in enumerate(WINDOWS_S):
            weight = -math.expm1(-span_s / window_s) * window_s / span_s if span_s else 1.0
            self._counts[index] = self._counts[index] * math.exp(-age_s / window_s) + requests * weight
        self.counted_at = now

    def per_s(self, now: float) -> float:
        """Return the estimate."""
        if not self._counts[0]:
            return 0.0
        rate = self.mean_per_s(WINDOWS_S[0], now)
        for count, window_s in zip(self._counts[1:], WINDOWS_S[1:], strict=True):
            root = math.sqrt(count * math.exp((self.counted_at - now) / window_s))
            lowest = max(root - ROOT_SPREAD, 0.0) ** 2 / window_s
            highest = (root + ROOT_SPREAD) ** 2 / window_s
            rate = min(max(rate, lowest), highest)
        return rate

    def mean_per_s(self, window_s: float, now: float) -> float:
        """Return the plain mean over one of ``WINDOWS_S``."""
        count = self._counts[WINDOWS_S.index(window_s)]
        return count * math.exp((self.counted_at - now) / window_s) / window_s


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


class FadingSum:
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
