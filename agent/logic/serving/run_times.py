"""Measures how long one model runs at this site, for each size of request.

Sizes are classes of input bytes, two for each doubling. No formula links bytes and time, because a list takes longer
with each item while a larger JPEG takes no longer. Each class has a mean, which admission adds up, and a *typical* time
for routing, which ignores an outlier but follows a lasting change at once.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from math import exp2
from typing import Final

SMOOTHING: Final = 0.1
"""Weight of a new measurement in the moving averages."""
OUTDATED_S: Final = 5.0
"""After a pause of this length, one faster run replaces the averages."""
OUTLIER_FACTOR: Final = 1.6
OUTLIERS_IN_A_ROW: Final = 3
"""A run is an outlier if it differs from the typical time by this factor. So many in a row are a change."""
FORGET_S: Final = 25.0
"""After so long without a run, a site counts as being as fast as it ever was; otherwise nobody would try it again."""
REPORT_STEP: Final = 1.1
"""Smaller changes are not reported, so that other sites rarely have to parse a report."""
SIZE_CLASSES: Final = 80
"""Enough for a terabyte."""


@lru_cache(SIZE_CLASSES)  # clients send the same sizes again and again
def size_class(body_bytes: int, header: str | None = None) -> int:
    """Return the size class of a request; ``header``: its ``Inference-Header-Content-Length``.

    Binary inputs count without their description, which is much longer than a short list.
    """
    try:
        input_bytes = body_bytes - int(header or 0)
    except ValueError:  # the request is refused later
        input_bytes = 0
    return ((input_bytes if 0 < input_bytes < body_bytes else body_bytes) ** 2).bit_length()


def interpolate(times_us: Mapping[int, float], size: int) -> float:
    """Return the time for a size class from those of others. Beyond them, time is taken as proportional to bytes."""
    if size in times_us:
        return times_us[size]
    below = max((known for known in times_us if known < size), default=min(times_us))
    above = min((known for known in times_us if known > size), default=below)
    if above == below:
        return times_us[below] * exp2((size - below) / 2)
    return float(times_us[below] * (times_us[above] / times_us[below]) ** ((size - below) / (above - below)))


@dataclass(slots=True)
class _Average:
    mean_us: float
    measured_at: float
    deviation_us: float = 0.0


class RunTimes:
    """The run times of one model."""

    def __init__(self, assumed_us: float) -> None:
        """``assumed_us``: the time of any request until one has run."""
        self.typical_us: dict[int, float] = {}
        """By size class."""
        self.report = ""
        """``typical_us`` for other sites, as ``SIZE=MICROSECONDS,...``."""
        self._reported_us: dict[int, float] = {}
        self._averages: dict[int, _Average] = {}
        self._quickest_us = self._alone_us = self._best_us = assumed_us
        """The least typical time: now, when a request last ran alone, and ever."""
        self._outliers: list[float] = []
        """The ratios to the typical times of the latest runs, if all were too slow or all too fast."""
        self._runs = 0
        self._ran_at = 0.0

    def expected_us(self, size: int) -> tuple[int, float]:
        """Return the mean run time for a size class, and the mean deviation from it."""
        if (average := self._averages.get(size)) is not None:
            return round(average.mean_us) or 1, average.deviation_us
        if not self.typical_us:
            return round(self._quickest_us), 0.0
        # A guess must not get a request refused, so none is larger than what was measured.
        return round(interpolate(self.typical_us, min(size, max(self.typical_us)))) or 1, 0.0

    def announced_us(self, now_s: float, *, is_idle: bool) -> int:
        """Return the one run time that gossip carries: that of the quickest size class.

        Concurrent runs take longer, so an idle site announces what it has measured alone.
        """
        if is_idle and now_s - self._ran_at >= FORGET_S:
            return round(min(self._quickest_us, self._best_us)) or 1
        return round(min(self._quickest_us, self._alone_us) if is_idle else self._quickest_us) or 1

    def add(self, size: int, run_us: int, now_s: float, *, is_alone: bool) -> None:
        """Record a run."""
        typical_us = self.typical_us
        if (average := self._averages.get(size)) is None:
            self._averages[size] = _Average(run_us, now_s)
            typical_us[size] = run_us
        else:
            ratio = run_us / typical_us[size]
            average.deviation_us += SMOOTHING * (abs(run_us - average.mean_us) - average.deviation_us)
            average.mean_us += SMOOTHING * (run_us - average.mean_us)
            if ratio < 1 and now_s - average.measured_at >= OUTDATED_S:
                if ratio < 1 / OUTLIER_FACTOR and now_s - self._ran_at >= OUTDATED_S:
                    self._scale(size, ratio)
                typical_us[size] = average.mean_us = run_us
                self._outliers = []
            elif 1 / OUTLIER_FACTOR <= ratio <= OUTLIER_FACTOR:
                typical_us[size] += SMOOTHING * (run_us - typical_us[size])
                self._outliers = []
            else:
                self._add_outlier(size, ratio)
            average.measured_at = now_s
        self._quickest_us = quickest_us = min(typical_us.values())
        self._runs = self._runs + 1
        self._ran_at = now_s
        if is_alone or self._runs == 1:
            self._alone_us = quickest_us
        # The first runs may all be cold starts or long lists, so the assumed time counts until there are several.
        if quickest_us < self._best_us or self._runs == OUTLIERS_IN_A_ROW:
            self._best_us = quickest_us
        if not 1 / REPORT_STEP < self._reported_us.get(size, 0.0) / typical_us[size] < REPORT_STEP:
            self._reported_us = dict(typical_us)
            self.report = ",".join([f"{known}={round(time_us) or 1}" for known, time_us in typical_us.items()])

    def _add_outlier(self, size: int, ratio: float) -> None:
        self._outliers = [*(former for former in self._outliers if (former > 1) == (ratio > 1)), ratio]
        if len(self._outliers) >= OUTLIERS_IN_A_ROW:
            self._scale(size, min(self._outliers) if ratio > 1 else max(self._outliers))
            self._outliers = []
        else:
            self.typical_us[size] *= 1 + SMOOTHING * (min(ratio, OUTLIER_FACTOR) - 1)

    def _scale(self, size: int, ratio: float) -> None:
        """The site's speed has changed. Sizes other than the measured one follow, but not beyond its best speed."""
        others = max(ratio, self._best_us / self._quickest_us)
        for known in self.typical_us:
            self.typical_us[known] *= ratio if known == size else others
