"""What the aggregator makes of a round's sums: the bins at first, and then one more level of each open tree.

A successor must compute the same bytes. So sums are taken in a fixed order, sorting is stable, and the first of equal
splits wins.
"""

import math
from collections.abc import Mapping
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.features.trees.workers.boosting.binning import FIXED, cuts_between, finer_cells, quantile_cells
from agent.features.trees.workers.boosting.fine_binning import FINE_CELLS, CellCounts, cells_of
from agent.features.trees.workers.boosting.forest import SUMS, Floats, Forest, Integers, Reals, key_of, value_of
from agent.foundation.errors import Malformed
from agent.wire.boosted_trees import BINNING_ROUNDS, CELLS, Trees
from agent.wire.catalog_documents import Job

GAIN_MIN: Final = 1e-6
"""A smaller gain comes from rounding; as in XGBoost."""
CROWDING: Final = 3.0
"""How strongly a tree avoids the features of the open trees before it. With 0, trees fall behind those of XGBoost."""
LOGIT_STEP_MAX: Final = 4.0
"""Newton's step for a rare class is the reciprocal of its probability, which is far too long."""
VALUE_STEP_MAX: Final = 1000.0
"""Largest step of a regression, in standard deviations of the target; only a wrong sum comes near it."""
BINNING_ROUNDS_MAX: Final = 8
"""A sum adds up to three digits, and float64 has sixteen."""
MISPLACED_MAX: Final = 0.005
"""If float32 puts a larger share of the rows into another bin of some feature, the model takes float64."""


def finish_round(job: Job, base: Mapping[str, Floats] | None, mean: Mapping[str, Floats], samples: int) -> None:
    """The recipe's ``FinishRound``. A region passes its sums on, and an evaluation changes nothing."""
    assert job.trees is not None, "the job has this recipe"
    if not (job.trees.is_regional or job.evaluate_only):
        assert base is not None, "trees grow from the round's parameters"
        grow(job, base, mean, samples)


def grow(job: Job, base: Mapping[str, Floats], mean: Mapping[str, Floats], samples: int) -> None:
    """Turn the mean of a round's updates into its parameters, in place.

    Args:
        job: one with trees.
        base: the parameters that the round began with. No site can change them, because only the sums are taken from
            ``mean``.
        mean: has the layout of ``base``.
        samples: the total weight of the updates.

    Raises:
        Malformed: ``base`` is damaged, or has no room for another tree.
    """
    trees, rate = job.trees, job.learning_rate
    assert trees is not None, "the caller has looked"
    if (before := Forest(trees, base)).count >= before.room:
        raise Malformed("the parameters have no room for another tree")
    sums = mean[SUMS].astype(np.float64) * samples
    for name, tensor in base.items():
        mean[name][...] = tensor
    forest = Forest(trees, mean)
    if forest.rounds < BINNING_ROUNDS:
        counts = sums[: (len(trees.features) + 1) * CELLS].reshape(-1, CELLS)
        # Half of the rounds are left for trees, and ``patience`` must not end the job before the first.
        most = min(BINNING_ROUNDS_MAX, job.rounds // 2, job.patience or job.rounds)
        if forest.is_fine and not _find_fine_bins(forest, counts, samples, most):
            return  # the last of the ``BINNING_ROUNDS`` is repeated
        _find_bins(forest, np.rint(counts).clip(0, samples).astype(np.int64))
    else:
        _add_levels(forest, rate, sums, samples)
    forest.store("rounds", forest.rounds + 1)


def _add_levels(forest: Forest, rate: float, sums: Reals, samples: int) -> None:
    trees, bias = forest.trees, 0.0
    gradients, hessians = sums[: math.prod(trees.histograms)].reshape(trees.histograms)
    if forest.is_fine and not forest.count:
        forest.store("is_float64", sums[-len(trees.features) :].max() > MISPLACED_MAX * samples)
        if not trees.target_classes:
            # The offset has four digits of the target's mean. The first tree adds the rest at once.
            bias = -math.fsum(gradients[0, 0, 0]) / max(1.0, math.fsum(hessians[0, 0, 0]))
            bias = min(max(bias, -VALUE_STEP_MAX), VALUE_STEP_MAX)
            gradients = gradients + bias * hessians
    for level in range(trees.depth):
        nodes = slice((1 << level) - 1, (2 << level) - 1)
        left_over = _left_over(forest, forest.open_tree(level), rate)
        splits = _Splits(trees, gradients[:, nodes], hessians[:, nodes].clip(0), left_over)
        forest.split(forest.open_tree(level), nodes, splits.features, splits.right)
        gains = np.bincount(splits.features.ravel(), splits.gains.ravel(), len(trees.features))
        forest.tensors["importance"][...] += np.minimum(gains / samples, VALUE_STEP_MAX)
        if level == trees.depth - 1:
            most = LOGIT_STEP_MAX if trees.target_classes else VALUE_STEP_MAX
            steps = splits.steps().clip(-most, most)
            forest.tensors["leaves"][forest.count] = rate * steps + bias + 0.0  # no -0


def hessian_max(trees: Trees) -> float:
    """Return the most that one row adds to a sum of hessians, which thus gives a lower bound of the rows."""
    return {0: 1.0, 2: 0.25}.get(len(trees.target_classes), 0.5)


def _find_fine_bins(forest: Forest, sums: Reals, samples: int, rounds_max: int) -> bool:
    """Store the cuts of each feature, or the ranges of its next sum.

    Return False if the second sum has to be repeated.
    """
    trees, edges, is_binned = forest.trees, forest.edges, forest.whole("is_binned")
    rounds = int(forest.whole("binning_rounds")[0]) + 1
    for at in np.flatnonzero(is_binned == 0):
        cells = cells_of(edges[at] if forest.rounds else None)
        found = CellCounts.of(sums[at], cells, samples, trees.bins - 1, trees.leaf_rows_min)
        if not forest.rounds or (found.is_crowded and rounds < rounds_max):
            edges[at] = found.ranges(trees.bins)
        else:
            cuts, edges[at], is_binned[at] = found.cuts(), np.inf, 1
            edges[at, : len(cuts), 0] = cuts
    forest.store_edges(edges)
    forest.store("is_binned", is_binned)
    forest.store("binning_rounds", rounds)
    return not forest.rounds or bool(is_binned.all())


def _find_bins(forest: Forest, counts: Integers) -> None:
    """Store the offset, the unit, which features are dates, and all cuts that are keys."""
    trees, cuts = forest.trees, forest.whole("cuts")
    if classes := len(trees.target_classes):
        rows = ((counts[-1, :classes] + 1) * np.array(trees.class_weights or 1)).tolist()
        others = rows[0] if trees.outputs == 1 else sum(rows) / classes
        # Rounded, because the last digit of a logarithm differs between machines.
        logits = [round(math.log(count / others), 3) for count in rows[-trees.outputs :]]
        forest.store("offset", key_of(logits))
    elif forest.rounds:
        _find_unit(forest, finer_cells(cuts[-1]), counts[-1])
    if not forest.rounds:
        numbers = counts[:-1, : FINE_CELLS if forest.is_fine else FIXED].sum(1)
        forest.store("dates", 2 * counts[:-1, -1] > numbers)
    names = (*trees.features, trees.target)
    for at in range(-len(cuts), 0):
        name = names[at]
        if name in trees.listed or (forest.rounds and name == trees.target):
            cuts[at] = 0
        elif forest.rounds:
            edges = finer_cells(cuts[at])
            cuts[at] = cuts_between(edges, counts[at], cuts.shape[1], trees.leaf_rows_min)
        else:
            cuts[at] = quantile_cells(counts[at, :FIXED], cuts.shape[1])
    forest.store("cuts", cuts)


def _find_unit(forest: Forest, edges: Integers, counts: Integers) -> None:
    """Estimate the target's mean and deviation; the trees make up for the error."""
    pairs = [*zip(value_of(edges).tolist(), counts.tolist(), strict=False)]
    total = max(1, sum(rows for _, rows in pairs))
    mean = math.fsum(value * rows for value, rows in pairs) / total
    scatter = math.fsum((value - mean) * (value - mean) * rows for value, rows in pairs)
    forest.store("offset", key_of([mean]))
    # Targets that are all in one cell may still differ by its width.
    forest.store("scale", key_of([max(math.sqrt(scatter / total), abs(mean) / 8192, 1e-30)]))


def _left_over(forest: Forest, tree: int, rate: float) -> Reals:
    """Estimate the share of each feature's gain that the open trees before ``tree`` will leave, by output and feature.

    They are not in the gradients yet. Without this, all open trees would go for the same gain.
    """
    trees = forest.trees
    shares = np.array([1 / (1 << (node + 1).bit_length() - 1) for node in range(trees.nodes)])
    uses = np.zeros((trees.outputs, len(trees.features)))
    for earlier in range(forest.count, tree):
        features, right = forest.whole("features", earlier), forest.goes_right(earlier)
        for output in range(trees.outputs):
            found = np.bincount(features[output], right[output].any(1) * shares, len(trees.features))
            uses[output] += found.clip(0, 1)
    left = 1 / (1 + CROWDING * rate * uses)
    return left * left


class _Splits:
    """The best split of each node of a level; all arrays are by output and node first."""

    def __init__(self, trees: Trees, gradients: Reals, hessians: Reals, left_over: Reals) -> None:
        """``gradients``, ``hessians``: then by feature and bin. ``left_over``: from ``_left_over``."""
        self._l2 = trees.l2 / trees.weight_max
        # A little less, because a sum of exactly so many rows may have been rounded down.
        self._least = (trees.leaf_rows_min - 0.01) * hessian_max(trees)
        is_class = np.array([name in trees.listed for name in trees.features])
        both, bins = np.stack([gradients, hessians]), np.arange(trees.bins)
        # The best split of classes is one between them in the order of their steps (Fisher 1958).
        order = np.broadcast_to(bins, gradients.shape).copy()
        steps = gradients[:, :, is_class] / (hessians[:, :, is_class] + self._l2)
        order[:, :, is_class] = steps.argsort(axis=3, kind="stable")
        up_to = np.take_along_axis(both, order[None], 4).cumsum(4)
        left, total = up_to[..., :-1], up_to[..., -1:]
        missing = np.where(is_class[:, None], 0.0, both[..., -1:])
        gains = np.stack([self._gains(left, total), self._gains(left + missing, total)], 2)
        expected = np.where(gains > GAIN_MIN, gains * left_over[:, None, None, :, None], -1.0)
        best = expected.reshape(*gains.shape[:2], -1).argmax(2)
        is_missing_left, self.features, last_left = np.unravel_index(best, gains.shape[2:])
        outputs, nodes = np.indices(best.shape)
        self.gains = gains[outputs, nodes, is_missing_left, self.features, last_left].clip(0)
        self.right: NDArray[np.bool_] = order[outputs, nodes, self.features].argsort(axis=2) > last_left[..., None]
        self.right[..., -1] &= is_missing_left == 0
        self.right &= (self.gains > GAIN_MIN)[..., None]
        self._sums = both[:, outputs, nodes, self.features]
        # A class or a missing value that no row of the node has goes where most rows go.
        is_unseen = (self._sums[1] == 0) & (is_class[self.features, None] | (bins == bins[-1]))
        weights = self._sides()[1]
        self.right = np.where(is_unseen, weights[..., 1:] > weights[..., :1], self.right)

    def steps(self) -> Reals:
        """Return Newton's step for the two children of each node, by output and child."""
        gradients, hessians = self._sides()
        return np.asarray(-gradients / (hessians + self._l2)).reshape(len(gradients), -1)

    def _sides(self) -> Reals:
        """Return the sums of gradients and of hessians, by output, node and child."""
        sides = [(self._sums * side).cumsum(3)[..., -1] for side in (~self.right, self.right)]
        return np.stack(sides, 3)

    def _gains(self, left: Reals, total: Reals) -> Reals:
        right = total - left
        scores = [sums[0] * sums[0] / (sums[1].clip(0) + self._l2) for sums in (left, right, total)]
        is_allowed = np.minimum(left[1], right[1]) >= self._least
        gains: Reals = np.where(is_allowed, scores[0] + scores[1] - scores[2], -1.0)
        return gains
