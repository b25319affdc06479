"""Nothing that is shown counts fewer than ten rows, or lets a subtraction do so."""

from bisect import bisect_right
from collections import Counter
from itertools import starmap
from random import Random
from statistics import fmean

import pytest

from agent.features.privacy.logic.data_statistics.buckets import BUCKET, edges
from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.request import StatisticsRequest, parse_request
from agent.features.privacy.logic.data_statistics.sums import Totals, packed_moments
from agent.foundation.errors import Malformed, UsageError
from agent.wire.statistics_messages import ColumnSums, DataSums


def of_numbers(values: list[float], missing: int = 0) -> dict:
    mean, totals = fmean(values), Totals(StatisticsRequest("d"))
    moments = packed_moments(len(values), mean, sum((number - mean) ** 2 for number in values))
    counts = Counter(bisect_right(edges("numbers"), number) - 1 for number in values)
    buckets = b"".join(starmap(BUCKET.pack, counts.items()))
    column = ColumnSums("x", "numbers", missing, (), *moments, buckets)
    totals.add(DataSums(len(values) + missing, (column,)))
    return describe(totals)["columns"]["x"]


def of_classes(*sites: dict[str, int], others: int = 0, missing: int = 0) -> dict:
    totals = Totals(StatisticsRequest("d", classes={"x": [*sites[0]]}))
    for counts in sites:
        column = ColumnSums("x", "classes", missing, (*counts.values(),))
        totals.add(DataSums(sum(counts.values()) + others + missing, (column,)))
    return describe(totals)["columns"]["x"]


def check_cells(column: dict, cells: list[int | None]) -> None:
    cells = [*cells, column["missing"]]
    assert all(not cell or cell >= 10 for cell in cells)
    assert (column["count"] is None) == (column["missing"] is None)
    rest = column["rows"] - sum(filter(None, cells))
    assert rest >= 10 and cells.count(None) >= 2 if None in cells else rest == 0


@pytest.mark.parametrize("seed", range(40))
def test_no_bar_or_quantile_tells_of_few_rows(seed: int) -> None:
    rng = Random(seed)
    draw = rng.choice([lambda: rng.gauss(0, 1), lambda: rng.paretovariate(1), lambda: int(rng.expovariate(1))])
    values = sorted(draw() for _ in range(rng.choice([12, 25, 60, 300, 2000])))
    column = of_numbers(values, rng.choice([0, 0, 3, 40]))
    bars = column["histogram"]
    check_cells(column, [bar["rows"] for bar in bars] or [column["count"]])
    told = [*(bar["from"] for bar in bars), *column["quantiles"].values()]
    low, high = values[9] - abs(values[9]) / 100, values[-10]
    assert all(low <= quantile <= high for quantile in told if quantile is not None)


@pytest.mark.parametrize("seed", range(40))
def test_no_class_tells_of_few_rows(seed: int) -> None:
    rng, sizes = Random(seed), [0, 0, 1, 4, 9, 9, 10, 30]
    counts = {"a": 50, **{name: rng.choice(sizes) for name in "bcd"}}
    column = of_classes(counts, others=rng.choice(sizes), missing=rng.choice(sizes))
    common = [column["classes"][name] for name, rows in counts.items() if rows >= 10]
    check_cells(column, [*common, column["others"]])
    assert all(column["classes"][name] is None for name, rows in counts.items() if rows < 10)


def test_a_second_class_is_hidden_only_if_the_total_betrays_the_first() -> None:
    assert of_classes({"a": 90, "b": 20, "c": 3})["classes"] == {"a": 90, "b": None, "c": None}
    assert of_classes({"a": 90, "b": 8, "c": 3})["classes"] == {"a": 90, "b": None, "c": None}
    assert of_classes({"a": 90, "b": 20, "c": 0})["classes"] == {"a": 90, "b": 20, "c": None}
    # Two hidden cells of 18 rows together would have nine each.
    assert of_classes({"a": 90, "b": 20}, others=9, missing=9)["classes"] == {"a": 90, "b": None}


def test_cells_that_are_small_at_each_site_are_shown_in_the_total() -> None:
    assert of_classes({"a": 9, "b": 5}, {"a": 4, "b": 6})["classes"] == {"a": 13, "b": 11}


def test_the_answer_does_not_tell_whether_a_listed_name_occurs() -> None:
    assert of_classes({"a": 50, "Anna": 1}, others=30) == of_classes({"a": 50, "Anna": 0}, others=31)


@pytest.mark.parametrize(
    ("counts", "is_told"),
    [
        ((97, 3), False),
        ((90, 10), True),
        ((50, 40, 4), False),
        ((50, 2, 2, 2), False),
        ((50,), True),
        ((3, 3, 2, 1), False),
    ],
)
def test_a_mean_that_gives_away_a_small_cell_is_hidden(counts: tuple, *, is_told: bool) -> None:
    column = of_numbers([value for value, rows in enumerate(counts) for _ in range(rows)], 20)
    assert (column["mean"] is not None, column["deviation"] is not None) == (is_told, is_told)


def test_values_beyond_the_buckets_have_no_quantile() -> None:
    assert of_numbers([-1e30] * 30 + [1e30] * 30)["median"] is None


@pytest.mark.parametrize(
    "column",
    [
        ColumnSums("x", "text", 21),
        ColumnSums("x", "classes", 0, (5,)),
        ColumnSums("fine", "dates"),
        ColumnSums("x", "numbers", buckets=b"1"),
        ColumnSums("x", "numbers", buckets=BUCKET.pack(5, 19)),
        ColumnSums("x", "dates", buckets=BUCKET.pack(60_000, 20)),
    ],
)
def test_nothing_of_a_contribution_that_contradicts_itself_is_added(column: ColumnSums) -> None:
    totals = Totals(StatisticsRequest("d"))
    with pytest.raises(Malformed):
        totals.add(DataSums(20, (ColumnSums("fine", "text"), column)))
    assert describe(totals) == {"rows": 0, "columns": {}}


@pytest.mark.parametrize(
    "more",
    [
        '"where": "age > 90"',
        '"classes": {"x": "a"}',
        '"types": {"x": []}',
        '"at": NaN',
        '"classes": {"x": ["\\ud800"]}',
    ],
)
def test_a_request_with_anything_unknown_is_refused(more: str) -> None:
    with pytest.raises(UsageError, match="not valid"):
        parse_request(f'{{"dataset": "d", {more}}}')
