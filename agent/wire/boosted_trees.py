"""The settings of the recipe ``trees``, as a job's document has them."""

from collections.abc import Mapping
from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.data_report import COLUMNS_MAX
from agent.wire.messagepack_codec import AtMost, Range, omitted

TREES: Final = "trees"
"""``Job.recipe``."""
DEPTH_MAX: Final = 8
"""Each level doubles the size of an update."""
BINS_MIN, BINS_MAX = 8, 256
"""A row's bin takes one byte."""
CELLS: Final = 4096
"""The number of cells in which the values of a column are counted, to find its bins."""
BINNING_ROUNDS: Final = 2
"""The first rounds of a job, which find the bins and add no tree. Some columns need more."""
WEIGHT_MIN, WEIGHT_MAX = 0.001, 1000.0

Text = Annotated[str, AtMost(200)]


class Trees(Struct):
    """Columns have the names that a table gives them."""

    target: Text
    features: Annotated[tuple[Text, ...], AtMost(COLUMNS_MAX)]
    depth: Annotated[int, Range(1, DEPTH_MAX)]
    bins: Annotated[int, Range(BINS_MIN, BINS_MAX)]
    """Bins per column; in a column of numbers, the last bin is for missing values."""
    leaf_rows_min: Annotated[int, Range(1, 1_000_000)]
    l2: Annotated[float, Range(0.001, 1e6)]
    """Draws the values of leaves towards 0; XGBoost's lambda."""
    classes: Annotated[tuple[tuple[Text, Annotated[tuple[Text, ...], AtMost(BINS_MAX)]], ...], AtMost(64)] = ()
    types: Annotated[tuple[tuple[Text, Text], ...], AtMost(COLUMNS_MAX + 3)] = ()
    time_column: Text = ""
    group_column: Text = ""
    """``classes``, ``types``, ``time_column`` and ``group_column`` are as in the bundle of a job's own code."""
    is_regional: bool = omitted(False)
    """Whether this is a region's job, which passes its histograms on and grows no trees."""
    has_fine_bins: bool = omitted(False)
    """Whether bins distinguish all digits of float64, and not only four.

    Sites without ``Capability.FINE_TREES`` cannot read such parameters, and would ignore ``class_weights``.
    """
    class_weights: Annotated[tuple[Annotated[float, Range(WEIGHT_MIN, WEIGHT_MAX)], ...], AtMost(BINS_MAX)] = omitted(
        ()
    )
    """The weight of each class of the target; empty: all are 1."""

    @property
    def weight_max(self) -> float:
        """The largest weight of a class."""
        return max(self.class_weights, default=1.0)

    @property
    def listed(self) -> Mapping[str, tuple[str, ...]]:
        """The classes of each column that has some."""
        return dict(self.classes)

    @property
    def target_classes(self) -> tuple[str, ...]:
        """Empty for a regression."""
        return self.listed.get(self.target, ())

    @property
    def outputs(self) -> int:
        """Numbers that the model gives for a row, which is also the trees that a round adds; 1 for two classes."""
        count = len(self.target_classes)
        return count if count > 2 else 1  # noqa: PLR2004 - binary

    @property
    def nodes(self) -> int:
        """Splits of one tree."""
        return (1 << self.depth) - 1

    @property
    def histograms(self) -> tuple[int, ...]:
        """Shape of a round's sums: of gradients and hessians, by output, node, feature and bin."""
        return 2, self.outputs, self.nodes, len(self.features), self.bins
