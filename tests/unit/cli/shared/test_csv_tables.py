"""Text stays text in the tables that are written for spreadsheets."""

import csv
import io

import pytest

from agent.cli.shared.csv_tables import csv_text


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
@pytest.mark.parametrize(
    "text", ["=1+1", "+A1", "-2+3", "@SUM(A1)", " =1", "\t=1", "a;=1", 'a;"=1', "a,=1", "a\t=1", "\uff1d1"]
)
def test_no_cell_begins_a_formula_whatever_the_delimiter(text, delimiter) -> None:
    written = csv_text([text, "round", text], [("x", text, text)])
    cells = [cell for row in csv.reader(io.StringIO(written), delimiter=delimiter) for cell in row]
    assert not [cell for cell in cells if cell.lstrip().startswith(tuple("=+-@\uff1d"))]


def test_numbers_and_plain_text_are_unchanged() -> None:
    assert csv_text(["top-5", "f1@10"], [(-1.5, "-"), (None, "a,b")]) == ('top-5,f1@10\n-1.5,-\n,"a,b"\n')
    assert csv_text(["label"], [("-1",), ("-0.5",)]) == "label\n-1\n-0.5\n"
