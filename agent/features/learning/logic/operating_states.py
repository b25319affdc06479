"""Sorts the readings of healthy devices into states, such as running and idle.

A motor that draws no current is healthy while it is switched off, and has tripped while it is switched on. So what is
usual must be known for each state.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, NamedTuple, TypeAlias, TypeGuard

Reading: TypeAlias = Mapping[str, Any]

STATES_MAX: Final = 4
"""Each one costs as many probes as a device without states."""
READINGS_MIN: Final = 20
"""That show what is usual in one state."""
SHARE_MIN: Final = 0.02
"""Of the readings. Fewer may be failures that nobody has reported."""
GAP_MIN: Final = 0.1
"""The share of a column's range that has no readings between two states."""
TAIL: Final = 0.1
"""Of the readings at each end, which do not count when two states are told apart."""
COLUMNS_MIN: Final = 2
"""That change with the state. A coarse sensor has gaps too, but moves no other column."""
SPLITS_TRIED: Final = 8
"""Those with the widest gaps, because each one reads all columns."""


class _Split(NamedTuple):
    """Readings on the two sides of a gap."""

    moved_columns: int
    below: list[Reading]
    above: list[Reading]


def split_into_states(healthy: Sequence[Reading]) -> list[list[Reading]]:
    """Return the readings of each state, the most common first."""
    readings_min = max(READINGS_MIN, round(SHARE_MIN * len(healthy)))
    pending, states = [[*healthy]], list[list[Reading]]()
    while pending:
        readings = pending.pop(0)
        has_room = len(states) + len(pending) + 1 < STATES_MAX
        if has_room and (split := _find_split(readings, readings_min)):
            pending += split.below, split.above
        else:
            states.append(readings)
    return sorted(states, key=len, reverse=True)


def numbers_of(readings: Sequence[Reading], column: str) -> list[float]:
    """Return the numbers of a column in ascending order."""
    return sorted(cell for reading in readings if is_number(cell := reading.get(column)))


def is_number(cell: object) -> TypeGuard[float]:
    """Whether a cell has a finite number."""
    return isinstance(cell, int | float) and not isinstance(cell, bool) and abs(cell) < 1e100  # noqa: PLR2004 - finite


def _find_split(readings: Sequence[Reading], readings_min: int) -> _Split | None:
    """Return the split that moves the most columns."""
    columns = [*readings[-1]]
    gaps = [(*gap, column) for column in columns if (gap := _find_gap(numbers_of(readings, column), readings_min))]
    splits = []
    for _, border, column in sorted(gaps, reverse=True)[:SPLITS_TRIED]:
        measured = [reading for reading in readings if is_number(reading.get(column))]
        below = [reading for reading in measured if reading[column] <= border]
        above = [reading for reading in measured if reading[column] > border]
        moved_columns = sum(_are_apart(numbers_of(below, other), numbers_of(above, other)) for other in columns)
        if moved_columns >= COLUMNS_MIN:
            splits.append(_Split(moved_columns, below, above))
    return max(splits, key=lambda split: split.moved_columns, default=None)


def _find_gap(numbers: Sequence[float], readings_min: int) -> tuple[float, float] | None:
    """Return the widest gap with enough readings on both sides: its share of the range, and the number below it."""
    inner = numbers[readings_min - 1 : len(numbers) - readings_min + 1]
    if len(numbers) < 2 * readings_min or inner[0] == inner[-1]:
        return None
    width, border = max((above - below, below) for below, above in pairwise(inner))
    share = width / (inner[-1] - inner[0])
    return (share, border) if share >= GAP_MIN else None


def _are_apart(first: Sequence[float], second: Sequence[float]) -> bool:
    if not (first and second):
        return False
    first_tail, second_tail = int(TAIL * len(first)), int(TAIL * len(second))
    return first[-1 - first_tail] < second[second_tail] or second[-1 - second_tail] < first[first_tail]
