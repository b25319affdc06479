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
RELEARNED_WINDOWS = 24
"""A new version has a confidence of its own. It is tested after a day, with at least the former spread and limit."""
SPREAD_MIN = 0.01
"""A scene that never changed in the first week must not alarm at a trifle."""
SLACK = 1.0
STEP_MAX = 4.0
LIMIT_MIN = 7.0
"""These three are in spreads. One or two odd hours never reach the limit."""
MARGIN = 1.5
"""The limit as a multiple of the highest sum within the reference."""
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

    @property
    def level(self) -> float:
        """The larger sum as a share of the limit: 1 raises the alarm."""
        return max(self.fall, self.rise) / self.limit

    @property
    def windows_lacking(self) -> int:
        """Windows until the test begins."""
        return max(0, (RELEARNED_WINDOWS if self.spread else REFERENCE_WINDOWS) - len(self.reference))

    def serves(self, version: str) -> None:
        """Note which version answers from now on; another one starts a new reference."""
        if version != self.version:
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
        if len(self.reference) < REFERENCE_WINDOWS and not self.since_s:
            self.reference.append(mean)
            if not self.windows_lacking:
                self._calibrate()

    def _test(self, mean: float, now_s: float) -> None:
        sums = _step(self.fall, self.rise, (mean - fmean(self.reference)) / self.spread)
        # Without a ceiling, an alarm would outlast its cause by as long as that has lasted.
        self.fall, self.rise = (min(one, MARGIN * self.limit) for one in sums)
        if self.level >= 1:
            self.since_s = self.since_s or now_s
        elif not self.level:
            self.since_s = 0.0
        self.history.append((self.hour * WINDOW_S, round(self.level, 2)))
        del self.history[:-HISTORY_MAX]

    def _calibrate(self) -> None:
        if len(self.reference) == REFERENCE_WINDOWS:
            self.spread, self.limit = SPREAD_MIN, LIMIT_MIN
        elif len(self.reference) != RELEARNED_WINDOWS:
            return
        usual, fall, rise = fmean(self.reference), 0.0, 0.0
        self.spread = max(self.spread, stdev(self.reference))
        for mean in self.reference * 2:  # the reference may have begun in the middle of a weekend
            fall, rise = _step(fall, rise, (mean - usual) / self.spread)
            self.limit = max(self.limit, MARGIN * fall, MARGIN * rise)


def _step(fall: float, rise: float, deviation: float) -> tuple[float, float]:
    deviation = max(-STEP_MAX, min(STEP_MAX, deviation))
    return max(0.0, fall - deviation - SLACK), max(0.0, rise + deviation - SLACK)
