"""Notices that a model has become less or more confident at a site than it usually is there.

A two-sided CUSUM (Page 1954) runs over the mean confidence of each hour. Tests that take requests as independent, such
as Kolmogorov-Smirnov, alarm all the time at a camera. Here the unit is the spread between the site's own hours in a
week of reference, and the limit lies above what the nights and the weekend of that week added up to.
"""

from dataclasses import dataclass, field
from statistics import fmean, stdev

WINDOW_S = 3600
ANSWERS_MIN = 20
"""A window lasts further hours until it has so many answers."""
REFERENCE_WINDOWS = 168
SETTLING_WINDOWS = 3
"""A new version has a confidence of its own. It is tested after these, with at least the former spread and limit."""
RELEARNED_WINDOWS = 24
ALLOWANCE = 1.0
"""Spreads that do not count in a version's first week, and twice in its first day: its mean may be a night's."""
SPREAD_MIN = 0.01
"""A scene that never changed in the first week must not alarm at a trifle."""
SLACK = 1.0
STEP_MAX = 4.0
LIMIT_MIN = 8.5
"""These three are in spreads. One or two odd hours never reach the limit."""
MARGIN = 2.0
"""The limit as a multiple of the highest sum within the reference, whose one weekend may have been a mild one."""
LEVEL_MAX = 1.5
HISTORY_MAX = 720
"""A month of windows."""


@dataclass(slots=True)
class Drift:
    """The test for one model at one site. All fields are plain values, so that it can be stored."""

    version: str = ""
    reference: list[float] = field(default_factory=list)
    spread: float = 0.0
    """0 until the first reference is complete."""
    limit: float = LIMIT_MIN
    fall: float = 0.0
    rise: float = 0.0
    since_s: float = 0.0
    """Unix time of the alarm; 0: none. It ends when both sums are back at 0, or with the version."""
    hour: int = 0
    answers: int = 0
    total: float = 0.0
    history: list[tuple[int, float]] = field(default_factory=list)
    """The end of each tested window in Unix time, and its ``level``."""
    earlier: list[float] = field(default_factory=list)
    """The windows of versions that served less than a week, each less its version's mean. They add up to a week."""

    @property
    def level(self) -> float:
        """The larger sum as a share of the limit: 1 raises the alarm."""
        return max(self.fall, self.rise) / self.limit

    @property
    def windows_lacking(self) -> int:
        """Windows until the test begins."""
        needed = max(SETTLING_WINDOWS, 0 if self.spread else REFERENCE_WINDOWS - len(self.earlier))
        return max(0, needed - len(self.reference))

    def serves(self, version: str) -> None:
        """Note which version answers from now on; another one starts a new reference."""
        if version != self.version:
            if SETTLING_WINDOWS <= len(self.reference) < REFERENCE_WINDOWS:
                self.earlier += self._deviations()
            self.version, self.reference = version, []
            self.fall = self.rise = self.since_s = self.total = self.answers = 0

    def observe(self, confidence: float, now_s: float, answers: int = 1) -> None:
        """Count answers with this mean confidence, from 0 to 1."""
        self.advance(now_s)
        self.answers += answers
        self.total += confidence * answers

    def advance(self, now_s: float) -> None:
        """Close the window if its hour is over."""
        before, self.hour = self.hour, int(now_s // WINDOW_S)
        if before == self.hour or self.answers < ANSWERS_MIN:
            return
        mean, self.answers, self.total = self.total / self.answers, 0, 0.0
        if not self.windows_lacking:
            self._test(mean, now_s)
        # A few odd hours would pull a young version's mean after them.
        is_odd = self.since_s or (self.level and len(self.reference) < RELEARNED_WINDOWS)
        if len(self.reference) < REFERENCE_WINDOWS and not is_odd:
            self.reference.append(mean)
            if not self.windows_lacking:
                self._calibrate()

    def _test(self, mean: float, now_s: float) -> None:
        deviation = (mean - fmean(self.reference)) / self.spread
        allowance = ALLOWANCE * sum(len(self.reference) < whole for whole in (RELEARNED_WINDOWS, REFERENCE_WINDOWS))
        deviation -= max(-allowance, min(allowance, deviation))
        sums = _step(self.fall, self.rise, deviation)
        # Without a ceiling, an alarm would outlast its cause by as long as that has lasted.
        self.fall, self.rise = (min(total, LEVEL_MAX * self.limit) for total in sums)
        if self.level >= 1:
            self.since_s = self.since_s or now_s
        elif not self.level:
            self.since_s = 0.0
        self.history.append((self.hour * WINDOW_S, round(self.level, 2)))
        del self.history[:-HISTORY_MAX]

    def _deviations(self) -> list[float]:
        usual = fmean(self.reference)
        return [mean - usual for mean in self.reference]

    def _calibrate(self) -> None:
        if len(self.earlier) + len(self.reference) >= REFERENCE_WINDOWS:
            deviations, self.earlier = self.earlier + self._deviations(), []
            self.spread, self.limit = SPREAD_MIN, LIMIT_MIN
        elif len(self.reference) == RELEARNED_WINDOWS:
            deviations = self._deviations()
        else:
            return
        self.spread, fall, rise = max(self.spread, stdev(deviations)), 0.0, 0.0
        for deviation in deviations * 2:  # the reference may have begun in the middle of a weekend
            fall, rise = _step(fall, rise, deviation / self.spread)
            self.limit = max(self.limit, MARGIN * fall, MARGIN * rise)


def _step(fall: float, rise: float, deviation: float) -> tuple[float, float]:
    deviation = max(-STEP_MAX, min(STEP_MAX, deviation))
    return max(0.0, fall - deviation - SLACK), max(0.0, rise + deviation - SLACK)
