"""How often each model was asked at this site in the last minutes, and how long it took."""

from collections import deque
from collections.abc import Mapping

from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts

SAMPLE_S = 10
"""The interval at which the gateway reports."""
SAMPLES = 30
"""Five minutes: long enough for a trend, short enough for what is wrong now."""
RATE_SAMPLES = 6
"""A rate is that of the last minute, as in the web UI's overview."""
MODELS_MAX = 256
"""Most models with samples, the most recently used; together at most 4 MB."""


class Sample(Struct):
    """Requests of one model within ``SAMPLE_S``."""

    at: int
    """End of the time, in multiples of ``SAMPLE_S``."""
    counts: RequestCounts


class RecentModelRequests:
    """The samples of all models by key."""

    def __init__(self) -> None:
        self._samples: dict[bytes, deque[Sample]] = {}
        self.timed: dict[bytes, int] = {}
        """Of the same models, the requests whose duration was measured since the agent started."""

    def note(self, counts: Mapping[bytes, RequestCounts], now: float) -> None:
        """Add what was counted since the last time; ``now``: monotonic seconds."""
        at = int(now / SAMPLE_S)
        for key, more in counts.items():
            self.timed[key] = self.timed.get(key, 0) + sum(more.times)
            samples = self._samples.pop(key, None) or deque(maxlen=SAMPLES)
            if samples and samples[-1].at == at:
                more = samples.pop().counts.plus(more)  # noqa: PLW2901
            samples.append(Sample(at, more))
            self._samples[key] = samples  # last, as the most recently used
        while len(self._samples) > MODELS_MAX:
            oldest = next(iter(self._samples))
            del self._samples[oldest]
            del self.timed[oldest]

    def total(self, key: bytes, now: float) -> RequestCounts:
        """Sum of a model's requests in the last ``SAMPLES`` times ``SAMPLE_S``."""
        found = NO_COUNTS
        for sample in self._recent(key, now):
            found = found.plus(sample.counts)
        return found

    def series(self, key: bytes, now: float) -> list[RequestCounts]:
        """One entry for each sample, the oldest first; without requests, ``NO_COUNTS``."""
        found = {sample.at: sample.counts for sample in self._recent(key, now)}
        last = int(now / SAMPLE_S)
        return [found.get(at, NO_COUNTS) for at in range(last - SAMPLES + 1, last + 1)]

    def rate(self, key: bytes, now: float, started_at: float) -> float:
        """Requests a second in the last minute, or since the site has started if that is shorter."""
        age_s = now // SAMPLE_S * SAMPLE_S - started_at  # until the latest report
        requests = sum(counts.requests for counts in self.series(key, now)[-RATE_SAMPLES:])
        return requests / min(max(age_s, SAMPLE_S), SAMPLE_S * RATE_SAMPLES)

    def used(self, now: float) -> list[bytes]:
        """The models that were asked in this time, the last one first."""
        return [key for key in reversed(self._samples) if self._recent(key, now)]

    def _recent(self, key: bytes, now: float) -> list[Sample]:
        first = int(now / SAMPLE_S) - SAMPLES + 1
        return [sample for sample in self._samples.get(key, ()) if sample.at >= first]
