"""What a site computes from its rows: the model's outputs, and its part of a round's sums."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from agent.features.trees.workers.boosting.binning import finer_cells, fixed_cells
from agent.features.trees.workers.boosting.fine_binning import FINE_CELLS, MOST, cells_of, count_values
from agent.features.trees.workers.boosting.forest import BY_TREE, SUMS, Floats, Forest, Integers, Reals, key_of
from agent.wire.boosted_trees import BINNING_ROUNDS, CELLS

SUM_MAX: Final = 7.5
"""A secure sum takes changes of up to 8."""
SEPARATOR_BINS: Final = 1.5
"""A separator counts as the rows of so many bins. More than one, because a bin may have more than its share."""


class Rows:
    """Some rows of a site. It keeps their outputs, so that a round only has to add its new trees."""

    def __init__(self, inputs: Reals, targets: Reals) -> None:
        """``inputs``: by feature and row; a class is its number, and a missing value NaN."""
        self.inputs, self.targets = inputs, targets
        self.separators: Mapping[str, Sequence[float]] = {}
        """By feature: values that fill a bin each, so that rare values beyond them share none with the usual ones."""
        self._bins: NDArray[np.uint8] = np.zeros((0, 0), np.uint8)
        self._leaves: Reals = np.zeros((0, 0))
        """The sum of the leaves, by output and row."""
        self._known: Forest | None = None
        """The trees that ``_bins`` and ``_leaves`` are of."""

    def outputs(self, forest: Forest, advanced: Callable[[float], object] = lambda _: None) -> Reals:
        """Return logits or values, by output and row; ``advanced`` is called after each tree."""
        known, self._known = self._known, None
        if known is None or not _continues(forest, known):
            known, self._bins = None, _binned(forest, self.inputs, forest.input_type)
            self._leaves = np.zeros((forest.trees.outputs, len(self.targets)))
        for tree in range(known.count if known else 0, forest.count):
            leaves = self._nodes(forest, tree, forest.trees.depth) - forest.trees.nodes
            self._leaves += np.take_along_axis(forest.tensors["leaves"][tree], leaves, 1)
            advanced(0.0)
        self._known = forest.extended(0)
        return forest.offset[:, None] + forest.scale * self._leaves

    def sums(
        self,
        forest: Forest,
        dates: NDArray[np.bool_],
        samples: int,
        advanced: Callable[[float], object] = lambda _: None,
    ) -> Floats:
        """Return the tensor ``SUMS`` of an update.

        Args:
            forest: the round's parameters.
            dates: which features are dates.
            samples: the update's weight. The sums are divided by it, so that the weighted mean is that of all rows.
            advanced: called with the completed share.
        """
        if forest.rounds < BINNING_ROUNDS:
            found = self._counts(forest, dates).ravel()
        else:
            found = self._histograms(forest, advanced).ravel()
        found = np.pad(found, (0, forest.tensors[SUMS].size - found.size))
        if forest.is_fine and forest.rounds == BINNING_ROUNDS:
            found[-len(self.inputs) :] = self._count_misplaced(forest, dates)
        found /= max(1, samples)
        # Only a site whose targets are far from all others gets here. It then counts as if it had fewer rows.
        found /= max(1.0, np.abs(found).max() / SUM_MAX)
        return found.astype(np.float32)

    def _count_misplaced(self, forest: Forest, dates: NDArray[np.bool_]) -> Integers:
        """Count by feature the rows that float32 puts into another bin; all rows if it changes an integer or a time."""
        counts = (_binned(forest, self.inputs, np.float64) != _binned(forest, self.inputs, np.float32)).sum(1)
        for at, (column, is_date) in enumerate(zip(self.inputs, dates, strict=True)):
            values = column[np.abs(column) <= MOST]
            changed = values[values != values.astype(np.float32)]
            if len(changed) and (is_date or (values == np.rint(values)).all()):
                counts[at] = len(column)
        return np.asarray(counts)

    def _counts(self, forest: Forest, dates: NDArray[np.bool_]) -> Reals:
        """Count each column of numbers by cell, and the target's classes. The first sum has room to count the dates."""
        trees, quantiles = forest.trees, forest.whole("cuts")
        counts = np.zeros((len(trees.features) + 1, CELLS))
        names = (*trees.features, trees.target)
        ranges = forest.edges if forest.is_fine else np.zeros(0)
        rows_of_a_bin = math.ceil(SEPARATOR_BINS * len(self.targets) / trees.bins)
        for at, (name, column) in enumerate(zip(names, (*self.inputs, self.targets), strict=True)):
            if name in trees.listed:
                continue
            values = np.append(column, np.repeat(self.separators.get(name, ()), rows_of_a_bin))
            if name == trees.target or not forest.is_fine:
                own = quantiles[-1 if name == trees.target else at]
                edges = finer_cells(own) if forest.rounds else fixed_cells()
                cells = edges.searchsorted(key_of(values[~np.isnan(values)]), "right") - 1
                counts[at] = np.bincount(cells, minlength=CELLS)[:CELLS]
            elif not forest.whole("is_binned", at):
                fine = cells_of(ranges[at] if forest.rounds else None)
                counts[at, : 3 * FINE_CELLS] = count_values(values, fine)
        if trees.target_classes:
            counts[-1] = np.bincount(self.targets.astype(np.int64), minlength=CELLS)
        if not forest.rounds:
            counts[:-1, -1] = dates * counts[:-1, : FINE_CELLS if forest.is_fine else None].sum(1)
        return counts

    def _histograms(self, forest: Forest, advanced: Callable[[float], object]) -> Reals:
        trees = forest.trees
        slopes = _slopes(forest, self.outputs(forest, advanced), self.targets)
        if trees.class_weights:  # as shares of the largest, so that ``hessian_max`` holds
            weights = np.array(trees.class_weights)[self.targets.astype(np.int64)] / trees.weight_max
            slopes = slopes[0] * weights, slopes[1] * weights
        sums = np.zeros(trees.histograms)
        for level in range(trees.depth):
            first, count = (1 << level) - 1, 1 << level
            starts = (self._nodes(forest, forest.open_tree(level), level) - first) * trees.bins
            for output, feature in np.ndindex(trees.outputs, len(trees.features)):
                cells = starts[output] + self._bins[feature]
                for kind, slope in enumerate(slopes):
                    found = np.bincount(cells, slope[output], count * trees.bins)
                    sums[kind, output, first : first + count, feature] = found.reshape(count, -1)
                advanced(level / trees.depth)
        return sums

    def _nodes(self, forest: Forest, tree: int, level: int) -> Integers:
        """Return the node that each row reaches at a level, by output and row."""
        features, right = forest.whole("features", tree), forest.goes_right(tree)
        outputs, rows = np.arange(len(features))[:, None], np.arange(len(self.targets))
        nodes = np.zeros((len(features), len(rows)), np.int64)
        for _ in range(level):
            nodes = 2 * nodes + 1 + right[outputs, nodes, self._bins[features[outputs, nodes], rows]]
        return nodes


def _continues(forest: Forest, known: Forest) -> bool:
    """Whether ``forest`` has the bins and the finished trees of ``known``."""
    has_bins = forest.input_type is known.input_type and np.array_equal(forest.cuts, known.cuts)
    pairs = ((known.tensors[name], forest.tensors[name]) for name in BY_TREE)
    return (
        has_bins
        and known.count <= forest.count
        and all(np.array_equal(array[: known.count], other[: known.count]) for array, other in pairs)
    )


def _binned(forest: Forest, inputs: Reals, rounding: type[np.floating[Any]]) -> NDArray[np.uint8]:
    trees, cuts = forest.trees, forest.cuts
    bins = np.empty(inputs.shape, np.uint8)
    for at, (name, values) in enumerate(zip(trees.features, inputs, strict=True)):
        if name in trees.listed:
            bins[at] = values
        else:
            found = cuts[at].searchsorted(values.clip(-MOST, MOST).astype(rounding), "right")
            bins[at] = np.where(np.isnan(values), trees.bins - 1, found)
    return bins


def _slopes(forest: Forest, outputs: Reals, targets: Reals) -> tuple[Reals, Reals]:
    """Return the first and second derivative of the loss, as XGBoost has them; see ``growth.hessian_max``."""
    classes = len(forest.trees.target_classes)
    if not classes:
        return (outputs - targets) / forest.scale, np.ones_like(outputs)
    if len(outputs) == 1:
        chances = (1 + np.tanh(outputs / 2)) / 2
        return chances - targets, chances * (1 - chances)
    chances = np.exp(outputs - outputs.max(0))
    chances /= chances.sum(0)
    return chances - (targets == np.arange(classes)[:, None]), 2 * chances * (1 - chances)
