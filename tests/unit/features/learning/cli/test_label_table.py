"""Joining a CSV file of labels with a site's rows."""

from pathlib import Path

import pytest

from agent.features.learning.cli.label_table import LabelTable
from agent.foundation.errors import UsageError

ROWS = [
    [["#1", "body"], 1, "app", "a", "digest a", 0],
    [["7.0", ""], 1, "app", "b", "digest b", 0],
    *([["batch"], 2, "app", "c", "digest c", row] for row in (0, 1)),
]


def joined(text, task="value", key=""):
    table = LabelTable(text, Path("l.csv"), key, ["label"], ["none", "some"])
    return [(request, row, label) for _, request, _, row, _, label in table.joined(ROWS, task)]


@pytest.mark.parametrize(
    "text",
    ["id,label\n#1,1.5\n7,2.125\n,3\nbatch,n/a", "March\n\nLabel;Request ID\r\n1,5;body\r\n2,125;7\r\nsum;Total"],
)
def test_numbers_are_read_in_either_spelling(text):
    assert joined(text) == [("a", 0, 1.5), ("b", 0, 2.125)]


def test_a_key_is_read_like_the_cell_of_a_request():
    rows = [[[key], 1, "app", key, key, 0] for key in ("1234.56", "123456.0", "7")]
    table = LabelTable("feed;label\n1234,56;1\n123 456;2\n007;3", Path("l.csv"), "feed", ["label"], [])
    assert [(row[1], row[-1]) for row in table.joined(rows, "value")] == [("1234.56", 1), ("123456.0", 2)]


def test_a_row_of_a_batch_gets_a_class_that_looks_like_a_missing_value():
    assert joined("id,row,label\nbatch,1,none", "class") == [("c", 1, "none")]


@pytest.mark.parametrize(
    ("text", "key", "message"),
    [
        ("id,label\nbatch,1", "", "line 2: the request had 2 rows"),
        ("order,label\nbatch,1", "order", "different rows"),
        ("id,label\n7,1\n7,2", "", "line 3: line 2 has another label"),
        ("id;label\n7;1.234", "", "thousands"),
        ('id,label\n7,"1,234"', "", "thousands"),
        ("id,label\n7,12 kg", "", "is no label"),
        ("id,label\n7,1e999", "", "line 2: '1e999' is no label"),
        ("id,label\n1.2E+15,1", "", "rounded"),
        ("order,label\n7,1", "", "--key"),
    ],
)
def test_what_is_unclear_is_refused(text, key, message):
    with pytest.raises(UsageError, match=message):
        joined(text, key=key)
