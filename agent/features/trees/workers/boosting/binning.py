"""Finds the bins of a column of numbers from two sums of counts, so that no site has to tell its range.

The first sum counts in fixed cells, four for each power of two. The second divides the cells that hold the quantiles,
so that years or coordinates, which differ only in later digits, get bins too. All numbers here are keys
(``forest.key_of``).

That tells apart four digits. It is enough for the mean and deviation of a target. Features are binned in this way only
in trees that older sites can grow too; otherwise see ``fine_binning``.
"""

from typing import Final

import numpy as np

from agent.features.trees.workers.boosting.forest import BITS, NO_CUT, Integers, key_of, value_of
from agent.wire.boosted_trees import CELLS

FIXED: Final = CELLS // 2
WIDTH: Final = (1 << BITS) // FIXED


def fixed_cells() -> Integers:
    """Return the lower edges of the first sum's cells."""
    return np.arange(FIXED, dtype=np.int64) * WIDTH


def quantile_cells(counts: Integers, quantiles: int) -> Integers:
    """Return the lower edge of the fixed cell that holds each quantile."""
    up_to = counts.cumsum()
    ranks = (2 * np.arange(quantiles) + 1) * up_to[-1] // (2 * quantiles)
    return np.asarray(up_to.searchsorted(ranks, "right").clip(0, FIXED - 1) * WIDTH, np.int64)


def finer_cells(quantiles: Integers) -> Integers:
    """Return the lower edges of the second sum's cells, at most ``CELLS``; ``quantiles``: from ``quantile_cells``."""
    edges = [fixed_cells()]
    for start, times in zip(*np.unique(quantiles, return_counts=True), strict=True):
        parts = times * (CELLS - FIXED) // len(quantiles)
        edges.append(start + np.arange(parts) * WIDTH // parts)
    return np.unique(np.concatenate(edges))


def cuts_between(edges: Integers, counts: Integers, cuts: int, rows_min: int) -> Integers:
    """Return the lower edges of all bins but the first, padded with ``NO_CUT``.

    Each edge is midway between two cells that have rows.
    """
    filled = np.flatnonzero(counts[: len(edges)])
    places = cut_places(counts[filled].tolist(), cuts, rows_min)
    low, high = edges[filled[places] + 1], edges[filled[places + 1]]
    middle = key_of((value_of(low) + value_of(high)) / 2).clip(low, high)
    return np.pad(middle, (0, cuts - len(places)), constant_values=NO_CUT)


def cut_places(rows: list[int], cuts: int, rows_min: int) -> Integers:
    """Return the cells after which a bin ends; ``rows``: of each cell that has some.

    Bins have about equally many rows and at least ``rows_min``. A value that is more frequent gets a bin of its own,
    and leaves the other bins to the rest.
    """
    share = _rows_of_a_bin(rows, cuts + 1)
    after: list[int] = []
    inside, remaining, weight = 0, sum(rows), 0.0
    for at, count in enumerate(rows[:-1]):
        inside, remaining, weight = inside + count, remaining - count, weight + min(count, share)
        is_due = weight + min(rows[at + 1], share) / 2 > (len(after) + 1) * share
        if is_due and len(after) < cuts and min(inside, remaining) >= rows_min:
            after.append(at)
            inside = 0
    return np.array(after, np.int64)


def _rows_of_a_bin(rows: list[int], bins: int) -> float:
    """Return the rows per remaining bin, after each cell with more rows than that has got a bin of its own."""
    remaining = sum(rows)
    for count in sorted(rows, reverse=True)[: min(bins, len(rows)) - 1]:
        if count * bins < remaining:
            break
        remaining, bins = remaining - count, bins - 1
    return remaining / bins
