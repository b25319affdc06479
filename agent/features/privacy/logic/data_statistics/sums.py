"""Adds up the contributions of sites. All sums are integers, so the order of the sites does not change a bit."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import zip_longest
from math import sqrt
from typing import Final

from agent.features.privacy.logic.data_statistics.buckets import BUCKET, edges
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest
from agent.foundation.errors import Malformed
from agent.logic.bundles.column_kinds import CLASSES
from agent.wire.statistics_messages import DESCRIBED_COLUMNS_MAX, ColumnSums, DataSums

CELL_ROWS_MIN: Final = 10
"""A count of fewer rows is not shown, and a site with fewer contributes nothing."""
UNCLEAR: Final = "unclear"
"""The kind given to a column that cannot be described, and that jobs cannot use either."""
VALUE_MAX: Final = float(1 << 128)
"""The range of float32. Larger values count as missing, as infinite ones do."""
UNIT: Final = 1 << 128
"""Values are summed in units of ``1 / UNIT``, and their squares in units of ``1 / UNIT**2``."""
ADDED_COLUMNS_MAX: Final = 5 * DESCRIBED_COLUMNS_MAX
"""Different names and kinds at all sites together; it bounds the memory of the site that adds them up."""


def packed_moments(count: int, mean: float, scatter: float) -> tuple[bytes, bytes]:
    """Return ``total`` and ``squares`` of ``ColumnSums``.

    ``scatter`` is the sum of the squared distances from the mean.

    Nothing is rounded after the mean, so a small deviation beside a large mean is not lost.
    """
    center = round(Fraction(mean) * UNIT)
    total, squares = count * center, round(Fraction(scatter) * UNIT**2) + count * center**2
    return packed_number(total), packed_number(squares)


def packed_number(number: int) -> bytes:
    """Encode a moment in the form that ``ColumnSums`` stores."""
    return number.to_bytes(number.bit_length() // 8 + 1, "little", signed=True)


def unpacked_number(data: bytes) -> int:
    """The inverse of ``packed_number``."""
    return int.from_bytes(data, "little", signed=True)


@dataclass(slots=True)
class ColumnTotal:
    """The total of one column, over the sites at which the column has the same kind."""

    sites: int = 0
    rows: int = 0
    missing: int = 0
    classes: list[int] = field(default_factory=list)
    total: int = 0
    squares: int = 0
    buckets: Counter[int] = field(default_factory=Counter)

    @property
    def count(self) -> int:
        """Rows with a value."""
        return self.rows - self.missing

    def moments(self) -> tuple[float, float]:
        """The mean and the sample's standard deviation; there must be two values."""
        count = self.count
        scatter = max(0, count * self.squares - self.total**2)
        return self.total / (count * UNIT), sqrt(scatter / (count * (count - 1) * UNIT**2))

    def add(self, rows: int, column: ColumnSums, sites: int = 1) -> None:
        """Add the sums of a column that cover the given numbers of sites and rows."""
        self.sites += sites
        self.rows += rows
        self.missing += column.missing
        self.classes = list(map(sum, zip_longest(self.classes, column.classes, fillvalue=0)))
        self.total += unpacked_number(column.total)
        self.squares += unpacked_number(column.squares)
        for bucket, count in BUCKET.iter_unpack(column.buckets):
            self.buckets[bucket] += count


class Totals:
    """The sums of the sites so far."""

    def __init__(self, request: StatisticsRequest) -> None:
        """Begin without sites."""
        self.classes = request.listed_classes()
        self.rows = 0
        self.columns: dict[tuple[str, str], ColumnTotal] = {}
        """By name and kind."""

    def add(self, sums: DataSums) -> None:
        """Add a site's contribution, either completely or not at all.

        Raises:
            Malformed: its numbers contradict each other, or the sites have too many different columns.
        """
        keys = [(column.name, column.kind) for column in sums.columns]
        is_unique = len({name for name, _ in keys}) == len(keys)
        if not is_unique or not all(self._fits(sums.rows, column) for column in sums.columns):
            raise Malformed("its numbers contradict each other")
        if len({*self.columns, *keys}) > ADDED_COLUMNS_MAX:
            raise Malformed(f"with its columns, the sites have more than {ADDED_COLUMNS_MAX:,} different ones")
        self.rows += sums.rows
        for key, column in zip(keys, sums.columns, strict=True):
            self.columns.setdefault(key, ColumnTotal()).add(sums.rows, column)

    def add_cohort(self, rows: int, columns: Iterable[tuple[ColumnSums, int, int]]) -> None:
        """Add the total of several sites: each column with its sites and their rows.

        Raises:
            Malformed: the numbers contradict each other.
        """
        self.rows += rows
        for column, sites, own_rows in columns:
            if not self._fits(own_rows, column):
                raise Malformed("the sites' numbers contradict each other")
            key = column.name, column.kind
            self.columns.setdefault(key, ColumnTotal()).add(own_rows, column, sites)

    def _fits(self, rows: int, column: ColumnSums) -> bool:
        count = rows - column.missing
        listed = self.classes.get(column.name, ()) if column.kind == CLASSES else ()
        if min((column.missing, *column.classes)) < 0:
            return False
        if len(column.classes) != len(listed) or sum(column.classes) > count:
            return False
        if not column.buckets:
            return True
        if len(column.buckets) % BUCKET.size:
            return False
        numbers, counts = zip(*BUCKET.iter_unpack(column.buckets), strict=True)
        return bool(sum(counts) == count and max(numbers) < len(edges(column.kind)))
