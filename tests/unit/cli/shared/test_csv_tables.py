"""Cells stay exact, and text stays text in the tables that are written for spreadsheets."""

from argparse import Namespace

import openpyxl
import pytest
from python_calamine import CalamineWorkbook

from agent.cli.shared.csv_tables import csv_text, export_table
from agent.foundation.errors import UsageError

FORMULAS = ["=1+1", "+A1", "-2+3", "@SUM(A1)", " =1", "\t=1", "\xa0=1", "a;=1", 'a;"=1', "a\t=1", "a\n =1", "\uff1d1"]


@pytest.mark.parametrize("text", FORMULAS)
def test_csv_with_a_formula_is_refused_whatever_the_delimiter(text, capsys) -> None:
    with pytest.raises(UsageError, match=r"row 3, column 'note'.*formula; use --spreadsheet"):
        export_table(Namespace(spreadsheet=None), ["round", "note"], [(1, "fine"), (2, text)])
    assert not capsys.readouterr().out
    with pytest.raises(UsageError, match="row 1"):
        csv_text([text], [])


def test_numbers_identifiers_and_plain_text_are_unchanged() -> None:
    assert csv_text(["top-5", "f1@10"], [(-1.5, "-"), (None, "a,=1")]) == ('top-5,f1@10\n-1.5,-\n,"a,=1"\n')
    assert csv_text(["label"], [("-1",), ("-0.5",)]) == "label\n-1\n-0.5\n"
    assert csv_text(["a", "b", "c"], [("0042", "123456789012", "+4930")]) == "a,b,c\n0042,123456789012,+4930\n"


def test_a_workbook_keeps_texts_as_texts_and_numbers_as_numbers(tmp_path) -> None:
    texts = [*FORMULAS, "0042", "038.9", "+4930123", "12e3", "2024-12-05", "#N/A", "TRUE", "<a> & b\r\n", "'x"]
    others = [42, -1.5e-7, True, None, 10**15 - 1, 10**17 + 1, float("inf")]
    header = [f"c{place}" for place in range(len(texts) + len(others))]
    export_table(Namespace(spreadsheet=tmp_path / "a.xlsx"), header, [[*texts, *others]])
    first, second = openpyxl.load_workbook(tmp_path / "a.xlsx").active.rows
    assert [cell.value for cell in first] == header
    assert [cell.value for cell in second] == [*texts, *others[:5], "100000000000000001", "inf"]
    assert {(cell.data_type, cell.number_format) for cell in second[: len(texts)]} == {("s", "@")}


def test_characters_that_xml_cannot_hold_survive(tmp_path) -> None:
    texts = ["bell\x07", "_x0041_"]
    export_table(Namespace(spreadsheet=tmp_path / "a.xlsx"), texts, [])
    assert CalamineWorkbook.from_path(tmp_path / "a.xlsx").get_sheet_by_index(0).to_python() == [texts]


@pytest.mark.parametrize(
    ("name", "text", "told"), [("a.csv", "x", ".xlsx"), ("a.xlsx", "x" * 40_000, "40,000")], ids=["name", "cell"]
)
def test_a_workbook_that_excel_would_not_open_whole_is_refused(tmp_path, name, text, told) -> None:
    with pytest.raises(UsageError, match=told):
        export_table(Namespace(spreadsheet=tmp_path / name), ["note"], [[text]])
    assert not (tmp_path / name).exists()
