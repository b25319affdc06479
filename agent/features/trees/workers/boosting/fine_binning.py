"""Finds the bins of a feature to the last digit of float64, from sums of counts.

Each sum counts a column's values in cells. The first has fixed cells, two for each power of two. Each further one
divides the *ranges* that held the quantiles of the sum before. Two sums are enough for most columns. A column gets
another while a cell has the rows of several bins and more than one value, as with periods, identifiers or the times of
one day.

To tell that, each value stands for a point on the unit circle, and a cell's points are added up. The sum is as long as
the count only if they are all the same.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.features.trees.workers.boosting.binning import cut_places, fixed_cells
from agent.features.trees.workers.boosting.forest import Integers, Reals, value_of
from agent.wire.boosted_trees import CELLS

FINE_CELLS: Final = (CELLS - 1) // 3
"""Each has a count and two coordinates. The last number of a column counts its dates."""
MOST: Final = float(np.finfo(np.float32).max)
"""Larger values are clipped to this value."""
CROWDED: Final = 2.0
"""A cell with the rows of this many bins is worth another round."""
SHORTER: Final = 1e-5
SUM_ERROR: Final = 1e-7
"""Rounding may shorten a cell's sum by ``SHORTER`` of its own rows, and by ``SUM_ERROR`` of all rows."""
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)
"""2^64 divided by the golden ratio (Knuth's multiplicative hashing)."""


def cells_of(ranges: Reals | None) -> Reals:
    """Return the lower edges of a sum's cells; ``ranges``: from ``CellCounts.ranges``, None for the first sum."""
    if ranges is None:
        return np.unique(value_of(fixed_cells()[::2]))
    # Divided by the bits of their ends, so that a range over many powers of two gets cells of all sizes.
    bits = np.abs(ranges).view(np.int64) * np.sign(ranges).astype(np.int64)
    steps = []
    for (low, high), times in zip(*np.unique(bits, axis=0, return_counts=True), strict=True):
        parts = int(times) * (FINE_CELLS - 1) // len(ranges) - 1
        steps += [int(low) + (int(high) - int(low)) * part // parts for part in range(parts + 1)]
    found = np.array(steps, np.int64)
    return np.unique(np.append(np.abs(found).view(np.float64) * np.sign(found), -MOST))


def count_values(values: Reals, edges: Reals) -> Reals:
    """Return a site's part of a column's sum, ``3 * FINE_CELLS`` numbers."""
    values = values[~np.isnan(values)].clip(-MOST, MOST) + 0.0  # no -0
    cells, bits = edges.searchsorted(values, "right") - 1, values.view(np.uint64)
    for _ in range(2):
        bits = (bits ^ (bits >> np.uint64(32))) * _ODD
    angles = bits * (2 * np.pi / 2**64)
    parts = (None, np.cos(angles), np.sin(angles))
    return np.concatenate([np.bincount(cells, part, FINE_CELLS) for part in parts], dtype=np.float64)


@dataclass(frozen=True)
class CellCounts:
    """The cells of a column that have rows, in their order."""

    ends: Reals
    """Lower and upper edge of each."""
    rows: Integers
    is_mixed: NDArray[np.bool_]
    """It has different values, and enough rows to divide them."""
    bins: int
    rows_min: int

    @classmethod
    def of(cls, sums: Reals, edges: Reals, samples: int, bins: int, rows_min: int) -> "CellCounts":
        """``sums``: of ``count_values`` at all sites, which have ``samples`` rows.

        ``bins``: without that for missing values.
        """
        counts, xs, ys = sums[: 3 * FINE_CELLS].reshape(3, -1)[:, : len(edges)]
        rows = np.rint(counts).clip(0, samples).astype(np.int64)
        least = (rows * (1 - SHORTER) - samples * SUM_ERROR).clip(0)
        is_mixed = (xs * xs + ys * ys < least * least) & (rows >= 2 * rows_min)
        ends = np.stack([edges, np.append(edges[1:], MOST)], 1)
        return cls(ends[rows > 0], rows[rows > 0], is_mixed[rows > 0], bins, rows_min)

    @property
    def is_crowded(self) -> bool:
        """Whether finer cells would give better bins."""
        return bool((self.rows[self.is_mixed] >= CROWDED * self._rows_of_a_bin()).any())

    def cuts(self) -> Reals:
        """Return the lower edges of all bins but the first."""
        return self._between()[cut_places(self.rows.tolist(), self.bins - 1, self.rows_min)]

    def ranges(self, count: int) -> Reals:
        """Return the two ends of a range around each of so many quantiles; a frequent value counts for one bin only.

        The job's sites see them. So a range reaches halfway to the neighbouring rows, unless its cell has to be
        divided.
        """
        between = self._between()
        if not len(between) and not self.is_mixed.any():
            return np.zeros((count, 2))
        around = np.pad(between, 1, "edge") if len(between) else self.ends[0]
        ends = np.where(self.is_mixed[:, None], self.ends, np.stack([around[:-1], around[1:]], 1))
        weights = np.where(self.is_mixed, self.rows, self.rows.clip(0, self._rows_of_a_bin()))
        ranks = (np.arange(count) + 0.5) / count * (up_to := weights.cumsum())[-1]
        return np.asarray(ends[up_to.searchsorted(ranks, "right").clip(0, len(ends) - 1)])

    def _between(self) -> Reals:
        return np.asarray((self.ends[:-1, 1] + self.ends[1:, 0]) / 2)

    def _rows_of_a_bin(self) -> float:
        """Return the rows per remaining bin, after each value with more rows than that has got a bin of its own."""
        remaining, bins = int(self.rows.sum()), self.bins
        for count in sorted(self.rows[~self.is_mixed].tolist(), reverse=True)[: bins - 1]:
            if count * bins < remaining:
                break
            remaining, bins = remaining - count, bins - 1
        return max(1.0, remaining / bins)
