"""The statistics of a data set, as docs/train/statistics.md explains them. A hidden number is None."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from agent.foundation.json_object import JsonObject


class HistogramBar(JsonObject):
    """The outer bars have no end."""

    from_: float | None
    to: float | None
    rows: int | None


class NumberStatistics(JsonObject):
    """The keys that only a column of numbers or dates has."""

    mean: float | None = None
    deviation: float | None = None
    median: float | None = None
    quantiles: Mapping[str, float | None] = MappingProxyType({})
    histogram: Sequence[HistogramBar] = ()


class ClassCounts(JsonObject):
    """The keys that only a column of classes has."""

    classes: Mapping[str, int | None] = MappingProxyType({})
    others: int | None = None


class ColumnStatistics(NumberStatistics, ClassCounts):
    """A column, in the kind that most rows have."""

    kind: str
    sites: int
    rows: int
    other_kinds: dict[str, int]
    """The number of sites with each."""
    count: int | None
    missing: int | None


class TableStatistics(JsonObject):
    """What a job's code gets."""

    rows: int
    columns: dict[str, ColumnStatistics]


class OmittedSite(JsonObject):
    """A site whose rows, or some of whose columns, are not in the total."""

    site: str
    why: str


class StatisticsScope(JsonObject):
    """Whose rows are in the total, and how they are protected."""

    dataset: str
    sites: list[str]
    left_out: list[OmittedSite]
    labels: Sequence[Sequence[str]]
    """The residencies of the sites' data sets."""
    epsilon: float | None = None
    group_column: str | None = None
    by_person: Sequence[str] = ()
    """The sites that have counted one row of each person."""


class Statistics(StatisticsScope, TableStatistics):
    """``POST /1/statistics``."""
