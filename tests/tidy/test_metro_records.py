"""examples/metro notices when a usage report disagrees with its clients' records."""

import runpy
from pathlib import Path

import pytest

MODULE = runpy.run_path(str(Path(__file__).parents[2] / "examples/metro/records.py"))
Record = MODULE["Record"]
usage_differences = MODULE["usage_differences"]
target_differences = MODULE["target_differences"]

TARGET_MS = 1000
GROUP = {"application": "helpdesk", "model": "chat", "site": "tower", "served_by": "core", "outcome": "completed"}
RECORDS = [
    Record(**GROUP, took_ms=900, prompt_tokens=20, answer_tokens=8),
    Record(**GROUP, took_ms=1010, is_fallback=True),  # the site may have measured less than the target
    Record(**GROUP, took_ms=2500, delay_ms=2000),
]
ROW = GROUP | {"requests": 3, "prompt_tokens": 20, "answer_tokens": 8, "fallbacks": 1}


def test_a_true_report_has_no_differences():
    assert not list(usage_differences(RECORDS, [ROW]))


@pytest.mark.parametrize("column", ROW)
def test_a_wrong_value_in_any_column_is_a_difference(column):
    wrong = "other" if column in GROUP else ROW[column] + 1
    assert list(usage_differences(RECORDS, [ROW | {column: wrong}]))


@pytest.mark.parametrize("rows", [[], [ROW, ROW], [ROW, ROW | {"application": "local"}]])
def test_a_missing_or_additional_row_is_a_difference(rows):
    assert list(usage_differences(RECORDS, rows))


@pytest.mark.parametrize(
    ("met", "missed", "is_possible"), [(1, 2, True), (2, 1, True), (0, 3, False), (3, 0, False), (2, 0, False)]
)
def test_latency_verdicts_must_be_possible_by_the_clients_times(met, missed, is_possible):
    rows = [ROW | {"target_met": met, "target_missed": missed}]
    differences = list(target_differences(RECORDS, rows, "helpdesk", TARGET_MS))
    assert (not differences) == is_possible
