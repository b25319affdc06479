"""Makes up readings that show which alarms a version knows, also for failures that the site has never had.

A *probe* is a usual reading in which one or two numbers are far too high or too low. Which ones, and in which
direction, is its *symptom*. A device with several states, such as running and idle, has a usual reading for each.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from random import Random
from statistics import NormalDist, median, pstdev
from typing import Any, Final, NamedTuple, Self, TypeAlias

from agent.features.learning.logic.operating_states import Reading, is_number, numbers_of, split_into_states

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
EDGE_STEP, AFTER_EDGE_STEP = 3.6, 4.4
"""A sharp edge counts as so many standard deviations. The two mildest probes are then a ninth and two ninths beyond."""
STATE_COLUMNS_SHOWN: Final = 2


class Shift(NamedTuple):
    """One number that is off."""

    column: str
    sign: int


class Flip(Shift):
    """A switch that has its next value, however strong the symptom is."""

    __slots__ = ()


Symptom: TypeAlias = tuple[Shift, ...]


def pair_up(symptoms: Sequence[Symptom]) -> Iterable[Symptom]:
    """Yield the symptoms of two columns, from those of one."""
    return (first + second for first, second in combinations(symptoms, 2) if first[0].column != second[0].column)


def find_usual_readings(healthy: Sequence[Reading]) -> list["UsualReading"]:
    """Return one for each state of the devices, the most common first."""
    ranges = {column: _Range.of(numbers) for column in healthy[-1] if (numbers := numbers_of(healthy, column))}
    states: list[UsualReading] = []
    states += [UsualReading(readings, ranges, states) for readings in split_into_states(healthy)]
    return states


class _Range(NamedTuple):
    """The numbers of a column in all states."""

    width: float
    is_switch: bool

    @classmethod
    def of(cls, numbers: Sequence[float]) -> Self:
        return cls(numbers[-1] - numbers[0], {*numbers} <= {0, 1})


class UsualReading:
    """The middle and the spread of each column in the readings of healthy devices that are in one state."""

    def __init__(
        self, healthy: Sequence[Reading], ranges: Mapping[str, _Range], states: Sequence["UsualReading"]
    ) -> None:
        self.cells: Cells = {}
        self._states = states
        self._spreads: dict[str, float] = {}
        self._units: dict[Shift, float] = {}
        self._whole: set[str] = set()
        self._steady: set[str] = set()
        self._switches: set[str] = set()
        self._sharp_edges: set[Shift] = set()
        for column in healthy[-1]:
            cells = [row[column] for row in healthy if row.get(column) is not None]
            if cells and column in ranges and all(map(is_number, cells)):
                self._measure(column, cells, ranges[column])
            else:
                counts = Counter(cell for cell in cells if isinstance(cell, str | bool))
                self.cells[column] = max(counts, key=counts.__getitem__, default=healthy[-1][column])

    def list_symptoms(self) -> list[Symptom]:
        """Return those of one column."""
        kinds = {column: Flip if column in self._switches else Shift for column in self._spreads}
        return [(kind(column, sign),) for column, kind in kinds.items() for sign in (1, -1)]

    def list_steps(self, symptom: Symptom) -> Sequence[float]:
        """Return the strengths at which a candidate is checked, the mildest first."""
        return sorted((*STEPS, AFTER_EDGE_STEP)) if self._sharp_edges.issuperset(symptom) else STEPS

    def make_probes(self, symptom: Symptom, steps: Iterable[float], random: Random) -> list[Cells]:
        """Return a probe for each step. Its other numbers vary as they usually do."""
        probes = []
        for step in steps:
            distances = {column: self._vary(column, random) for column in self._spreads if column not in self._steady}
            for shift in symptom:
                distances[shift.column] = shift.sign * (STEPS[0] if isinstance(shift, Flip) else step)
            numbers = {column: self._number_at(column, distance) for column, distance in distances.items()}
            probes.append(self.cells | numbers)
        return probes

    def strength(self, symptom: Symptom, cells: Reading) -> float:
        """Return by how many standard deviations a reading shows all parts of a symptom.

        A reading of another state shows none. A flipped switch fits any strength, and so counts as infinite.
        """
        distances = []
        for shift in symptom:
            distance = self._distance(shift, cells)
            distances.append(math.inf if distance >= UNUSUAL and isinstance(shift, Flip) else distance)
        return 0.0 if min(distances) >= UNUSUAL and self._is_elsewhere(symptom, cells) else min(distances)

    def list_unusual(self, symptom: Symptom, cells: Reading) -> list[str]:
        """Return the columns outside the symptom in which a reading does not fit this state."""
        shifted = {shift.column for shift in symptom}
        others = (shift for shift in self._units if shift.column not in shifted)
        return [shift.column for shift in others if self._distance(shift, cells) >= STEPS[0]]

    def describe(self, symptom: Symptom) -> str:
        """Return a phrase such as "air is high and amps is low", or "running is low while amps is about 30"."""
        phrase = " and ".join(f"{shift.column} is {'high' if shift.sign > 0 else 'low'}" for shift in symptom)
        telling = {column: None for state in self._states for column in self.list_unusual(symptom, state.cells)}
        values = [f"{column} is about {self.cells[column]:g}" for column in [*telling][:STATE_COLUMNS_SHOWN]]
        return f"{phrase} while {' and '.join(values)}" if values else phrase

    def _measure(self, column: str, numbers: Sequence[float], whole_range: _Range) -> None:
        middle = median(numbers)
        spread = DEVIATIONS_PER_MEDIAN * median(abs(number - middle) for number in numbers)
        self._spreads[column] = spread or pstdev(numbers) or 1.0
        if all(number == int(number) for number in numbers):
            self._whole.add(column)
        self.cells[column] = self._rounded(column, middle)
        if whole_range.is_switch:
            self._switches.add(column)
        shifts = Shift(column, 1), Shift(column, -1)
        if whole_range.is_switch or (column in self._whole and len({*numbers}) == 1):
            self._steady.add(column)
            # The mildest probe is the next value, unless the strongest would then not reach the other states.
            self._units |= dict.fromkeys(shifts, max(1 / STEPS[0], whole_range.width / STEPS[-1]))
            return
        for shift in shifts:
            edge = _find_sharp_edge([shift.sign * (number - middle) for number in numbers], self._spreads[column])
            self._units[shift] = edge / EDGE_STEP if edge else self._spreads[column]
            if edge:
                self._sharp_edges.add(shift)

    def _distance(self, shift: Shift, cells: Reading) -> float:
        """Return 0 for any number within a sharp edge, since all of these are usual."""
        if not is_number(cell := cells.get(shift.column)):
            return 0.0
        distance = shift.sign * (cell - self.cells[shift.column]) / self._units[shift]
        return 0.0 if shift in self._sharp_edges and distance <= EDGE_STEP else distance

    def _vary(self, column: str, random: Random) -> float:
        """Return a usual distance. Up to a sharp edge, all are equally likely."""
        distance = random.gauss(0, 1)
        is_sharp = Shift(column, 1 if distance > 0 else -1) in self._sharp_edges
        return EDGE_STEP * (2 * NormalDist().cdf(distance) - 1) if is_sharp else distance

    def _is_elsewhere(self, symptom: Symptom, cells: Reading) -> bool:
        """Whether the rest of a reading fits another state better."""
        others = [len(state.list_unusual(symptom, cells)) for state in self._states if state is not self]
        return bool(others) and min(others) < len(self.list_unusual(symptom, cells))

    def _number_at(self, column: str, distance: float) -> float:
        unit = self._units[Shift(column, 1 if distance > 0 else -1)]
        return self._rounded(column, self.cells[column] + distance * unit)

    def _rounded(self, column: str, number: float) -> float:
        """Keep two digits of the spread, because people read these numbers."""
        if column in self._whole:
            return round(number)
        return round(number, 2 - math.floor(math.log10(self._spreads[column])))


def _find_sharp_edge(distances: Sequence[float], spread: float) -> float | None:
    """Return how far from the middle the readings end, if that is sooner than in a normal distribution.

    A level, or a number that follows the load, has a wide range with such an edge. Its alarm begins soon after it.
    """
    rank = 1 + int(OUTLIER_SHARE * len(distances))
    deviations = NormalDist().inv_cdf(1 - rank / (len(distances) + 1))
    edge = sorted(distances)[-rank]
    return edge if 0 < edge < NARROW * spread * deviations else None
