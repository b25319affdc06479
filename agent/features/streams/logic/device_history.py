"""Makes a device's curves, alarms and reported failures from what a stream remembers and what a data set has kept."""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Final, NamedTuple, TypeAlias

from agent.features.streams.logic.answers import Curve, Period
from agent.features.streams.logic.device_alarms import AlarmRule, DatedClass, periods

CURVES_MAX: Final = 24
"""More than a page can show, and few enough for an answer to another site."""
STEPS: Final = 200
"""A curve has the lowest and the highest value of each step, so that no peak is lost."""
PERIODS_MAX: Final = 100
"""The newest alarms, and as many failures."""
DIGITS: Final = 7
"""A model gets 32-bit numbers, whose further digits are noise."""

Values: TypeAlias = Mapping[str, float]
_Point: TypeAlias = tuple[float, float]


class KeptReading(NamedTuple):
    """A reading in a data set."""

    at: float
    values: Values
    answer: str | None
    label: str | None
    """Empty if it waits for a log, and has no report yet. None if no log can label it."""


@dataclass(frozen=True, kw_only=True)
class DeviceHistory:
    """What is known about a device between two Unix times. Each sequence is in the order of time."""

    since: float
    now: float
    rule: AlarmRule
    gap_s: float
    """A longer time between two values is a gap."""
    recent: Sequence[tuple[float, Values]] = ()
    changes: Sequence[DatedClass] = ()
    """Every change of the model's answer, as far back as the stream knows them."""
    kept: Sequence[KeptReading] = ()
    missing: Collection[str] = ()
    """The fields that the device now sends no value for."""
    is_silent: bool = False

    def curves(self) -> list[Curve]:
        """Return the ``points`` and the ``gaps`` of each field. The faulty ones come first."""
        fields = defaultdict[str, list[_Point]](list, {name: [] for name in self.missing})
        # Recent readings are as the device has sent them, while a kept one may have a filled gap.
        recent_since = self.recent[0][0] if self.recent else math.inf
        rows = [*((row.at, row.values) for row in self.kept if row.at < recent_since), *self.recent]
        for at, values in rows:
            for name, value in values.items() if at >= self.since else ():
                fields[name].append((at, value))
        first_at = min((points[0][0] for points in fields.values() if points), default=self.since)
        return [self._curve(name, sorted(fields[name]), first_at) for name in [*fields][:CURVES_MAX]]

    def alarms(self) -> list[Period]:
        """Return the alarms. Before the stream's own memory begins, they are those of the kept readings."""
        known_since = self.changes[0][0] if self.changes else math.inf
        earlier = [(row.at, row.answer) for row in self.kept if row.at < known_since]
        classes = [*self._ended_at_gaps(earlier, known_since), *self.changes]
        return self._shown(periods(classes, self.rule.is_alarm))

    def failures(self) -> list[Period]:
        """Return the periods in which the kept readings have the label of a failure."""
        labels = [(row.at, row.label) for row in self.kept if row.label is not None]
        return self._shown(periods(self._ended_at_gaps(labels, math.inf), self.rule.is_failure))

    def _shown(self, found: Iterable[Period]) -> list[Period]:
        return [period for period in found if period.until is None or period.until >= self.since][-PERIODS_MAX:]

    def _ended_at_gaps(self, classes: Sequence[DatedClass], next_at: float) -> Iterator[DatedClass]:
        """A full data set drops the normal readings between two failures, which must not become one."""
        for (at, name), (following_at, _) in pairwise([*classes, (next_at, None)]):
            yield at, name
            if following_at - at > self.gap_s:
                yield at, None

    def _curve(self, name: str, points: Sequence[_Point], first_at: float) -> Curve:
        step_s = max(self.now - first_at, 1.0) / STEPS
        gap_s = max(self.gap_s, step_s)
        times = [at for at, _ in points] or [first_at]
        gaps = [(before, after) for before, after in pairwise(times) if after - before > gap_s]
        if self.is_silent or name in self.missing or self.now - times[-1] > gap_s:
            gaps.append((times[-1], max(self.now, times[-1])))
        edges = {at for gap in gaps for at in gap}
        shown = {point for point in points if point[0] in edges} | {*points[:1], *points[-1:]}
        for _, step in groupby(points, lambda point: (point[0] - first_at) // step_s):
            by_value = sorted(step, key=itemgetter(1))
            shown |= {by_value[0], by_value[-1]}
        rounded = [(at, float(f"{value:.{DIGITS}g}")) for at, value in sorted(shown)]
        return Curve(name=name, points=rounded, gaps=gaps)
