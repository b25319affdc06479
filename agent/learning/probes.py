"""Makes up readings that show which alarms a version knows, also for failures that the site has never had.

A *probe* is a usual reading in which one or two numbers are far too high or too low. Which ones, and in which
direction, is its *symptom*.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from random import Random
from statistics import NormalDist, median, pstdev
from typing import Any, Final, NamedTuple, TypeAlias, TypeGuard

Cells: TypeAlias = dict[str, Any]

STEPS: Final = (4, 5, 6, 8, 12, 16, 24, 32, 64)
"""How far a probe is from the usual, in standard deviations."""
FIRST_STEPS: Final = (16, 64)
"""Most symptoms raise no alarm, and cost only these probes."""
PROBES_PER_STEP: Final = 3
UNUSUAL: Final = 3.0
"""A real reading has a symptom from this many standard deviations."""
HEALTHY_MIN, HEALTHY_MAX = 20, 2000
"""Readings that show what is usual."""
WITNESSES_MIN, WITNESSES_MAX = 2, 20
"""Labelled readings that decide about a symptom. A single one may be mistyped."""
DEVIATIONS_PER_MEDIAN: Final = 1.4826
"""Turns the median absolute deviation of a normal distribution into its standard deviation."""
OUTLIER_SHARE: Final = 0.005
"""Of the healthy readings, which do not count for the edge of their range."""
NARROW: Final = 0.8
"""A range that ends before this share of a normal distribution's does not do so by chance."""


class Shift(NamedTuple):
    """One number that is off."""

    column: str
    sign: int


Symptom: TypeAlias = tuple[Shift, ...]


def describe(symptom: Symptom) -> str:
    """Return a phrase such as "air is high and amps is low"."""
    return " and ".join(f"{shift.column} is {'high' if shift.sign > 0 else 'low'}" for shift in symptom)


def pair_up(symptoms: Sequence[Symptom]) -> Iterable[Symptom]:
    """Yield the symptoms of two columns, from those of one."""
    return (first + second for first, second in combinations(symptoms, 2) if first[0].column != second[0].column)


class UsualReading:
    """The middle and the spread of each column in the readings of healthy devices."""

    def __init__(self, healthy: Sequence[Mapping[str, Any]]) -> None:
        self.cells: Cells = {}
        self._spreads: dict[str, float] = {}
        self._units: dict[Shift, float] = {}
        self._whole: set[str] = set()
        self._constant: set[str] = set()
        for column in healthy[-1]:
            cells = [row[column] for row in healthy if row.get(column) is not None]
            if cells and all(map(_is_number, cells)):
                middle = median(cells)
                spread = DEVIATIONS_PER_MEDIAN * median(abs(cell - middle) for cell in cells)
                self._spreads[column] = spread or pstdev(cells) or 1.0
                for sign in (1, -1):
                    distances = [sign * (cell - middle) for cell in cells]
                    self._units[Shift(column, sign)] = _find_unit(distances, self._spreads[column])
                if all(cell == int(cell) for cell in cells):
                    self._whole.add(column)
                if column in self._whole and len({*cells}) == 1:  # a switch, whose mildest probe must be the next value
                    self._constant.add(column)
                    self._units |= {Shift(column, sign): 1 / STEPS[0] for sign in (1, -1)}
                self.cells[column] = self._rounded(column, middle)
            else:
                counts = Counter(cell for cell in cells if isinstance(cell, str | bool))
                self.cells[column] = max(counts, key=counts.__getitem__, default=healthy[-1][column])

    def list_symptoms(self) -> list[Symptom]:
        """Return those of one column."""
        return [(Shift(column, sign),) for column in self._spreads for sign in (1, -1)]

    def make_probes(self, symptom: Symptom, steps: Iterable[float], random: Random) -> list[Cells]:
        """Return a probe for each step. Its other numbers vary as they usually do."""
        probes = []
        for step in steps:
            distances = {column: random.gauss(0, 1) for column in self._spreads if column not in self._constant}
            distances |= {shift.column: shift.sign * step for shift in symptom}
            numbers = {column: self._number_at(column, distance) for column, distance in distances.items()}
            probes.append(self.cells | numbers)
        return probes

    def strength(self, symptom: Symptom, cells: Mapping[str, Any]) -> float:
        """Return by how many standard deviations a reading shows all parts of a symptom."""
        distances = []
        for shift in symptom:
            cell, middle = cells.get(shift.column), self.cells[shift.column]
            distances.append(shift.sign * (cell - middle) / self._units[shift] if _is_number(cell) else 0.0)
        return min(distances)

    def _number_at(self, column: str, distance: float) -> float:
        unit = self._units[Shift(column, 1 if distance > 0 else -1)]
        return self._rounded(column, self.cells[column] + distance * unit)

    def _rounded(self, column: str, number: float) -> float:
        """Keep two digits of the spread, because people read these numbers."""
        if column in self._whole:
            return round(number)
        return round(number, 2 - math.floor(math.log10(self._spreads[column])))


def _find_unit(distances: Sequence[float], spread: float) -> float:
    """Return what counts as a standard deviation on one side of the middle.

    A number that follows the load has a wide range with a sharp edge, and its alarm begins soon after that edge. It
    then counts as the normal distribution that has this edge.
    """
    rank = 1 + int(OUTLIER_SHARE * len(distances))
    deviations = NormalDist().inv_cdf(1 - rank / (len(distances) + 1))
    edge = sorted(distances)[-rank]
    return edge / deviations if 0 < edge < NARROW * spread * deviations else spread


def _is_number(cell: object) -> TypeGuard[float]:
    return isinstance(cell, int | float) and not isinstance(cell, bool) and abs(cell) < 1e100  # noqa: PLR2004 - finite
