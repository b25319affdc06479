"""What the rules against bad sites have in common.

They share the distances between updates, the outliers, and the mean of the middle values.

All updates weigh the same, because a bad site may claim any number of samples. Every machine computes the same bytes:
products are summed as integers, and other sums keep the order of the updates, which is that of their digests.
"""

from math import frexp
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Floats, max_magnitude
from agent.workers.aggregation.rule import Buffers, Rule
from agent.workers.aggregation.updates import Updates

Reals = NDArray[np.float64]

UPDATES_MAX: Final = 1000
"""The work grows with the square of the updates."""
PIECE_VALUES: Final = 2**12
"""Values of each update that are in memory at once: 32 MiB for all."""
CHANGE_BITS: Final = 20
"""The sum of a piece's products stays within 2^52, so float64 holds it exactly in whatever order BLAS adds."""
OUTLIER_FACTOR: Final = 3
"""An outlier is this many times further from most updates than is usual in its round."""


class RobustRule(Rule):
    """A rule that leaves out the extreme values of each parameter."""

    def __init__(self, updates: Updates, job: Job) -> None:
        """Read all updates once.

        Raises:
            InvalidUpdates: some are not finite.
            UsageError: there are too many.
        """
        super().__init__(updates, job)
        self.count = len(updates.weights)
        if self.count > UPDATES_MAX:
            raise UsageError(
                f"a robust rule takes at most {UPDATES_MAX} updates, not {self.count}",
                why="it compares each with every other",
                mend="set sites_per_round or regions in the job file",
            )
        self.distances = _squared_distances(updates)
        """Between all pairs of updates."""

    @property
    def outliers(self) -> tuple[int, ...]:
        """See ``Rule``."""
        reach = np.sort(self.distances, axis=1)[:, self.count // 2]  # a minority cannot shorten it
        usual = np.sort(reach)[(self.count - 1) // 2]
        return tuple(map(int, np.flatnonzero(reach > OUTLIER_FACTOR**2 * usual)))

    @property
    def cut(self) -> int:
        """How many of the lowest values are left out, and equally how many of the highest."""
        return (self.count - 1) // 2

    def mixed(self, values: Reals) -> Reals:
        """Return the values that the rule uses in place of ``values``, which has a row for each update."""
        return values

    def aggregate(self, at: slice, out: Floats, buffers: Buffers) -> None:  # noqa: ARG002
        """See ``Rule``."""
        blocks, kept = self.updates.block(at), self.count - 2 * self.cut
        for start in range(0, out.size, PIECE_VALUES):
            piece = slice(start, start + PIECE_VALUES)
            values = self.mixed(np.array([block[piece] for block in blocks], np.float64))
            values.sort(axis=0)
            out[piece] = sum(values[self.cut : self.cut + kept]) / kept


def _squared_distances(updates: Updates) -> Reals:
    count, size = len(updates.weights), sum(tensor.size for tensor in updates.like.tensors.values())
    products, integers = np.zeros((count, count)), np.empty((count, PIECE_VALUES))
    units = np.empty(count)
    for start in range(0, size, PIECE_VALUES):
        at = slice(start, min(start + PIECE_VALUES, size))
        blocks, base = updates.block(at), updates.base_block(at)
        rows = integers[:, : at.stop - start]
        for number, (block, row) in enumerate(zip(blocks, rows, strict=True)):
            if not np.isfinite(max_magnitude(block)):
                raise updates.not_finite(at)
            np.subtract(block, base, out=row, dtype=np.float64)
            # Each update has its own unit: huge values of one must not round the others to zero.
            units[number] = 2.0 ** (frexp(np.abs(row).max())[1] - CHANGE_BITS)
        np.rint(rows / units[:, None], out=rows)
        products += (rows @ rows.T) * np.outer(units, units)
    lengths = products.diagonal()
    return np.maximum(np.add.outer(lengths, lengths) - 2 * products, 0.0)
