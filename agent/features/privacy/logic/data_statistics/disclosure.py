"""Decides what is shown of the total of all sites: nothing that counts, or points at, fewer than ten rows.

Cells are hidden in the total, because hiding them at each site would lose five times as many rows. Hidden numbers are
None.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, pairwise
from math import ceil
from typing import Final

from agent.features.privacy.logic.answers import (
    ClassCounts,
    ColumnStatistics,
    HistogramBar,
    NumberStatistics,
    TableStatistics,
)
from agent.features.privacy.logic.data_statistics.buckets import bar_edges, edges
from agent.features.privacy.logic.data_statistics.sums import CELL_ROWS_MIN, UNCLEAR, ColumnTotal, Totals
from agent.logic.bundles.column_kinds import CLASSES, DATES, EMPTY, NUMBERS

PERCENTS: Final = (1, 5, 25, 50, 75, 95, 99)
BARS_MIN, BARS_MAX = 4, 24
ROWS_OF_A_BAR: Final = 25
"""The average number of rows in a bar, chosen so that few bars are hidden."""
SOLVED_VALUES_MAX: Final = 3
"""Count, mean and deviation are three equations, from which the rows of three known values follow."""


def describe(totals: Totals) -> TableStatistics:
    """Return ``rows`` and ``columns``, as docs/train/statistics.md lists their keys."""
    kinds: dict[str, dict[str, ColumnTotal]] = {}
    for (name, kind), total in sorted(totals.columns.items()):
        kinds.setdefault(name, {})[kind] = total
    columns = {name: _column(some, totals.classes.get(name, ())) for name, some in kinds.items()}
    return TableStatistics(rows=totals.rows, columns=columns)


def _column(kinds: dict[str, ColumnTotal], classes: Sequence[str]) -> ColumnStatistics:
    """Describe the kind that most rows have. Sites where the column is empty fit any."""
    kind = max(kinds, key=lambda other_kind: (other_kind != EMPTY, other_kind != UNCLEAR, kinds[other_kind].rows))
    fitting = [total for other_kind, total in kinds.items() if other_kind in (kind, EMPTY)]
    total, missing = kinds[kind], sum(part.missing for part in fitting)
    found = ColumnStatistics(
        kind=kind,
        sites=sum(part.sites for part in fitting),
        rows=total.count + missing,
        other_kinds={other_kind: other.sites for other_kind, other in kinds.items() if other_kind not in (kind, EMPTY)},
        count=None,
        missing=None,
    )
    if kind == UNCLEAR:
        return found
    if kind in (NUMBERS, DATES):
        found.missing, figures = _numbers(kind, total, missing)
        found = ColumnStatistics.merge(found, figures)
    elif kind == CLASSES:
        found.missing, counts = _classes(classes, total, missing)
        found = ColumnStatistics.merge(found, counts)
    else:
        found.missing = _hidden([total.count], missing)[1]
    found.count = None if found.missing is None else total.count
    return found


def _hidden(cells: Sequence[int], missing: int) -> tuple[list[int | None], int | None]:
    """Hide the cells that count too few rows. The cells and ``missing`` add up to a known number of rows.

    So a reader can compute the sum of the hidden cells. If that sum is small, or reveals their values, the smallest of
    the other cells is hidden too.
    """
    every = [*cells, missing] if missing else [*cells]
    hidden = {at for at, rows in enumerate(every) if rows < CELL_ROWS_MIN}
    rest = sum(every[at] for at in hidden)
    if not rest:
        return [*cells], missing
    if rest < CELL_ROWS_MIN or rest == len(hidden) * (CELL_ROWS_MIN - 1):
        others = [at for at in range(len(every)) if at not in hidden]
        hidden |= set(sorted(others, key=lambda at: (at == len(cells), every[at]))[:1])
    shown = [None if at in hidden else rows for at, rows in enumerate(cells)]
    return shown, None if len(cells) in hidden else missing


def _classes(names: Sequence[str], total: ColumnTotal, missing: int) -> tuple[int | None, ClassCounts]:
    """A rare class counts among the others, so that listing somebody's name changes no number."""
    common = {name: rows for name, rows in zip(names, total.classes, strict=True) if rows >= CELL_ROWS_MIN}
    others = total.count - sum(common.values())
    cells, shown_missing = _hidden([*common.values(), *([others] if others else [])], missing)
    counts = dict.fromkeys(names) | dict(zip(common, cells, strict=False))
    return shown_missing, ClassCounts(classes=counts, others=cells[-1] if others else 0)


def _numbers(kind: str, total: ColumnTotal, missing: int) -> tuple[int | None, NumberStatistics]:
    count = total.count
    # Sites send buckets for a limited number of columns, and for every column with few different values.
    buckets = total.buckets if total.buckets.total() == count else Counter()
    is_told = count >= CELL_ROWS_MIN and not _moments_betray(buckets)
    mean, deviation = total.moments() if is_told else (None, None)
    lower, filled = edges(kind), sorted(buckets)
    up_to = list(accumulate(buckets[index] for index in filled))
    quantiles: dict[str, float | None] = {}
    for percent in PERCENTS:
        rank = ceil(percent * count / 100)
        is_inner = filled and CELL_ROWS_MIN <= rank <= count + 1 - CELL_ROWS_MIN
        bucket = filled[bisect_left(up_to, rank)] if is_inner else 0
        quantiles[str(percent / 100)] = lower[bucket] if 0 < bucket < len(lower) - 1 else None
    # The outer bars have no end and at least ten rows, so that their places tell nothing about the extremes.
    tail = max(CELL_ROWS_MIN, count // 100)
    inner = filled[bisect_left(up_to, tail) : bisect_left(up_to, count + 1 - tail) + 1]
    starts = bar_edges(kind, inner, min(BARS_MAX, max(BARS_MIN, count // ROWS_OF_A_BAR)))
    before = [[0, *up_to][bisect_left(filled, start)] for start in starts]
    cells, shown_missing = _hidden([b - a for a, b in pairwise([0, *before, count])], missing)
    ends = pairwise([None, *(lower[start] for start in starts), None])
    bars = [HistogramBar(from_=a, to=b, rows=rows) for (a, b), rows in zip(ends, cells, strict=True)]
    return shown_missing, NumberStatistics(
        mean=mean, deviation=deviation, median=quantiles["0.5"], quantiles=quantiles, histogram=bars if starts else []
    )


def _moments_betray(buckets: Counter[int]) -> bool:
    """Whether mean and deviation reveal a small count, as the mean of a column with three ones among zeros does."""
    most = max(buckets.values(), default=0)
    if most >= CELL_ROWS_MIN and 0 < buckets.total() - most < CELL_ROWS_MIN:
        return True
    return 1 < len(buckets) <= SOLVED_VALUES_MAX and min(buckets.values()) < CELL_ROWS_MIN
