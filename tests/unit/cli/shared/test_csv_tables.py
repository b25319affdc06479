"""Text stays text in the tables that are written for spreadsheets."""

import csv
import io

import pytest

from agent.cli.shared.csv_tables import csv_text
from agent.cli.shared.spreadsheet_rows import plain_cell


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


def test_scripts_that_split_at_commas_get_identifiers_without_quotes() -> None:
    assert csv_text(["a", "b", "c"], [("0042", "123456789012", "+4930")]) == "a,b,c\n0042,123456789012,'+4930\n"


@pytest.mark.parametrize("identifier", ["0042", "038.9", "+4930123", "12e3", "12345678901234567"])
def test_an_identifier_stays_a_text_in_a_spreadsheet(identifier) -> None:
    _, (cell, count) = csv.reader(csv_text(["id", "count"], [(identifier, 42)], is_for_spreadsheet=True).splitlines())
    assert (cell, count, plain_cell(cell)) == (f'="{identifier}"', "42", identifier)
