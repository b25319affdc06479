"""Estimates a member's round trip, from which the timeout of its probes follows.

Sources: RFC 6298 sections 2 and 5.5 (Jacobson/Karels); Ledlie, Gardner, Seltzer 2007, section 4.1
(latency filter: a low percentile of a few samples).
"""

from dataclasses import dataclass

GAIN = 1 / 8
VARIATION_GAIN = 1 / 4
VARIATIONS = 4
FILTERED_SAMPLES = 5
"""Samples in the latency filter; members are probed too rarely for more."""
BACKOFF_MAX = 8


@dataclass(slots=True)
class RoundTrip:
    """Smoothed round trip and its mean deviation, in seconds."""

    smoothed_s: float | None = None
    variation_s: float = 0.0
    measured_at: float = float("-inf")
    """Monotonic time of the last sample."""
    recent: tuple[float, ...] = ()
    backoff: int = 1

    @property
    def filtered_s(self) -> float | None:
        """25th percentile of the last samples, used for distances and coordinates.

        Ledlie found it better than the median, because queues and schedulers only ever add time.
        """
        return sorted(self.recent)[len(self.recent) // 4] if self.recent else None

    def add(self, sample_s: float, now: float) -> None:
        """Add a measured round trip (>= 0)."""
        self.measured_at, self.backoff = now, 1
        self.recent = (*self.recent, sample_s)[-FILTERED_SAMPLES:]
        if self.smoothed_s is None:
            self.smoothed_s, self.variation_s = sample_s, sample_s / 2
            return
        self.variation_s += VARIATION_GAIN * (abs(self.smoothed_s - sample_s) - self.variation_s)
        self.smoothed_s += GAIN * (sample_s - self.smoothed_s)

    def back_off(self) -> None:
        """An answer came after the timeout and cannot be matched to a ping (Karn's rule): double the timeout.

        Otherwise a path that became slower would never be measured again.
        """
        self.backoff = min(2 * self.backoff, BACKOFF_MAX)

    def timeout_s(self, low: float, high: float) -> float:
        """Timeout of a probe, between ``low`` and ``high``; ``high`` before the first sample."""
        if self.smoothed_s is None:
            return high
        measured_s = max(low, self.smoothed_s + VARIATIONS * self.variation_s)
        return min(high, measured_s * self.backoff)
