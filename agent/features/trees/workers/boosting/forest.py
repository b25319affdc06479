"""A job's trees as float32 parameters.

The mean of updates has one scale for each block of values, so a large number would cost the sums beside it their
digits. Whole numbers of up to 24 bits are therefore stored divided by 2^24, which is exact, and numbers of the data as
their *keys*, or as the bits of float64 in three parts. Parameters without the tensor ``edges`` have only keys; see
``Trees.has_fine_bins``.

Every tree is complete; node n has the children 2n + 1 and 2n + 2. A node without a split sends all rows to the left.
"""

from collections.abc import Mapping
from hashlib import sha256
from math import prod
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from agent.foundation.errors import Malformed
from agent.wire.boosted_trees import BINNING_ROUNDS, CELLS, Trees

Floats: TypeAlias = NDArray[np.float32]
Reals: TypeAlias = NDArray[np.float64]
Integers: TypeAlias = NDArray[np.int64]

BITS: Final = 24
NO_CUT: Final = (1 << BITS) - 1
"""Above the key of every number."""
SUMS: Final = "sums"
BY_TREE: Final = ("features", "right", "leaves")
"""The tensors whose first dimension is the round that finishes a tree."""
_SIGN, _ALL = np.uint32(1 << 31), np.uint32(0xFFFFFFFF)
_SHIFTS = np.array([2 * BITS, BITS, 0], np.uint64)


def key_of(values: ArrayLike) -> Integers:
    """Return the upper 24 bits of float32 numbers, arranged so that their order is that of the numbers."""
    most = np.finfo(np.float32).max
    bits = (np.clip(values, -most, most).astype(np.float32) + np.float32(0)).view(np.uint32)  # no -0
    return ((bits ^ np.where(bits & _SIGN, _ALL, _SIGN)) >> (32 - BITS)).astype(np.int64)


def value_of(keys: Integers) -> Reals:
    """Return the lowest number that has each key, within the finite ones."""
    lowest, highest = key_of([-np.inf, np.inf])
    bits = keys.clip(lowest, highest).astype(np.uint32) << (32 - BITS)
    values: Reals = (bits ^ np.where(bits & _SIGN, _SIGN, _ALL)).view(np.float32).astype(np.float64)
    return values


def shapes(trees: Trees, count: int, *, is_fine: bool) -> dict[str, tuple[int, ...]]:
    """Return the layout of parameters with room for ``count`` trees for each output."""
    features, nodes = len(trees.features), (count + trees.depth, trees.outputs, trees.nodes)
    layout: dict[str, tuple[int, ...]] = {
        "settings": (4,),
        "rounds": (1,),
        "cuts": (features + 1, trees.bins - 2),
        "dates": (features,),
        "offset": (trees.outputs,),
        "scale": (1,),
        "importance": (features,),
        "features": nodes,
        "right": (*nodes, -(-trees.bins // BITS)),
        "leaves": (*nodes[:2], trees.nodes + 1),
        SUMS: (max(prod(trees.histograms), (features + 1) * CELLS),),
    }
    if is_fine:
        layout["cuts"] = 1, trees.bins - 2  # the target's
        # The ranges that a feature's next sum divides. Once it is binned, the first of each pair is a cut.
        layout["edges"] = features, trees.bins, 2, len(_SHIFTS)
        layout |= {"is_binned": (features,), "binning_rounds": (1,), "is_float64": (1,)}
        # At the end: the rows of each feature that float32 would put into another bin.
        layout[SUMS] = (layout[SUMS][0] + features,)
    return layout


class Forest:
    """A view of parameters."""

    def __init__(self, trees: Trees, tensors: Mapping[str, Floats]) -> None:
        """Check them, because they come from another site.

        Raises:
            Malformed: they were made for other columns, classes, depth or bins, or are no trees at all.
        """
        self.trees, self.tensors = trees, tensors
        self.room = max((*np.shape(tensors.get("leaves", ()))[:1], trees.depth)) - trees.depth
        """Trees that fit in, for each output."""
        self.is_fine = "edges" in tensors
        layout = shapes(trees, self.room, is_fine=self.is_fine)
        is_like = {name: tensor.shape for name, tensor in tensors.items()} == layout
        if not is_like or not np.array_equal(self.whole("settings"), _mark(trees)):
            raise Malformed("the parameters are not trees with the job's target, features, classes, depth and bins")
        is_finite = all(np.isfinite(tensor).all() for tensor in tensors.values())
        is_finite = is_finite and not (self.is_fine and np.isnan(self.edges).any())
        features = self.whole("features")
        if not is_finite or features.max() >= len(trees.features) or self.count > self.room:
            raise Malformed("the trees in the parameters are damaged")

    @classmethod
    def empty(cls, trees: Trees, room: int, *, is_fine: bool) -> "Forest":
        """Return the parameters before the first round."""
        layout = shapes(trees, room, is_fine=is_fine)
        tensors = {name: np.zeros(shape, np.float32) for name, shape in layout.items()}
        tensors["settings"][:] = _mark(trees) / (1 << BITS)
        forest = cls(trees, tensors)
        forest.store("offset", key_of([0.0]))
        forest.store("scale", key_of([1.0]))
        return forest

    def extended(self, more: int) -> "Forest":
        """Return a copy with room for this many more trees, and without sums."""
        longer = Forest.empty(self.trees, self.count + more, is_fine=self.is_fine)
        for name, tensor in self.tensors.items():
            part = slice(self.count + self.trees.depth if name in BY_TREE else None)
            if name != SUMS:
                longer.tensors[name][part] = tensor[part]
        return longer

    def whole(self, name: str, at: Any = ...) -> Integers:
        """Return the whole numbers in a tensor, or in a part of it."""
        values = self.tensors[name][at]
        numbers = np.rint(np.where(values > 0, np.minimum(values, 1), 0) * (1 << BITS))  # NaN counts as 0
        return np.asarray(numbers, np.int64)

    def store(self, name: str, numbers: ArrayLike, at: Any = ...) -> None:
        """Set what ``whole`` returns."""
        self.tensors[name][at] = np.asarray(numbers) / (1 << BITS)

    @property
    def edges(self) -> Reals:
        """The numbers in that tensor."""
        parts = self.whole("edges").astype(np.uint64) << _SHIFTS
        return np.asarray(parts.sum(-1, np.uint64)).view(np.float64)

    def store_edges(self, edges: Reals) -> None:
        """Set what ``edges`` returns."""
        self.store("edges", (edges.view(np.uint64)[..., None] >> _SHIFTS) % np.uint64(1 << BITS))

    @property
    def cuts(self) -> Reals:
        """The lowest number of each bin but the first, by feature; infinite for bins that are not used."""
        if self.is_fine:
            is_binned = self.whole("is_binned")[:, None] > 0
            return np.where(is_binned, self.edges[:, : self.trees.bins - 2, 0], np.inf)
        keys = self.whole("cuts")[:-1]
        return np.where(keys < NO_CUT, value_of(keys), np.inf)

    @property
    def input_type(self) -> type[np.floating[Any]]:
        """To which the model's inputs are rounded."""
        return np.float64 if self.is_fine and self.whole("is_float64")[0] else np.float32

    @property
    def rounds(self) -> int:
        """Sums so far, of which at most ``BINNING_ROUNDS`` count for the bins; a job's round may end without one."""
        return int(self.whole("rounds")[0])

    @property
    def count(self) -> int:
        """Finished trees, for each output."""
        return max(0, self.rounds - BINNING_ROUNDS)

    @property
    def offset(self) -> Reals:
        """The outputs before the first tree."""
        return value_of(self.whole("offset"))

    @property
    def scale(self) -> float:
        """The unit of the leaves: about the target's deviation in a regression, and otherwise 1."""
        return float(value_of(self.whole("scale"))[0])

    def open_tree(self, level: int) -> int:
        """Return the tree whose nodes of this level the next sum splits."""
        return self.count + self.trees.depth - 1 - level

    def goes_right(self, tree: int) -> NDArray[np.bool_]:
        """Return where each bin of a node's feature goes, by output, node and bin."""
        bits = self.whole("right", tree)[..., None] >> np.arange(BITS) & 1
        return np.asarray(bits.reshape(*bits.shape[:2], -1)[..., : self.trees.bins], np.bool_)

    def split(self, tree: int, nodes: slice, features: Integers, right: NDArray[np.bool_]) -> None:
        """Set the feature of some nodes, and what ``goes_right`` returns."""
        bits = np.pad(right, ((0, 0), (0, 0), (0, -self.trees.bins % BITS)))
        words = (bits.reshape(*right.shape[:2], -1, BITS).astype(np.int64) << np.arange(BITS)).sum(3)
        self.store("right", words, np.s_[tree, :, nodes])
        self.store("features", features, np.s_[tree, :, nodes])


def _mark(trees: Trees) -> Integers:
    """Stands for the settings without which the trees would mean something else."""
    text = ascii((trees.target, trees.features, sorted(trees.classes), trees.depth, trees.bins))
    return np.frombuffer(sha256(text.encode()).digest()[:8], "<u2").astype(np.int64)
