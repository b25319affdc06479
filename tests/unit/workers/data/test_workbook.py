"""Workbooks that openpyxl has written."""

from datetime import date, datetime
from pathlib import Path

import openpyxl
import pytest

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data

CSV = """\
Name,Age,Weight,Visited,Measured,Smoker,Code,Grade
Anna Müller,34,61.255,2024-01-13,2024-01-13 08:30:15,TRUE,038.9,1
José,NA,93.75,2024-02-01,2024-02-01 00:00:00,FALSE,38.9,2
Zoë,,0.1,1965-12-24,2023-12-24 23:59:59,FALSE,250,1
Søren,67,#N/A,2024-03-05,2024-03-05 12:00:00,TRUE,V10,3
"""
ROWS = [
    CSV.splitlines()[0].split(","),
    ["Anna Müller", 34, 61.255, date(2024, 1, 13), datetime.fromisoformat("2024-01-13 08:30:15"), True, "038.9", 1],
    ["José", "NA", 93.75, date(2024, 2, 1), datetime.fromisoformat("2024-02-01"), False, 38.9, 2],
    ["Zoë", None, 0.1, date(1965, 12, 24), datetime.fromisoformat("2023-12-24 23:59:59"), False, 250, 1],
    ["Søren", 67, "#N/A", date(2024, 3, 5), datetime.fromisoformat("2024-03-05 12:00"), True, "V10", 3],
]


def saved(path: Path, rows=ROWS, *, top: int = 1, left: int = 1) -> openpyxl.Workbook:
    workbook = openpyxl.Workbook()
    workbook.active.title = "Visits"
    for number, row in enumerate(rows, top):
        for column, value in enumerate(row, left):
            workbook.active.cell(number, column, value)
    workbook.save(path)
    return workbook


def columns(path: Path, query: str = "") -> list[dict[str, object]]:
    tables = read_local_data(
        LocalData(str(path), query), {"grade": ["1", "2", "3"]}, types={"code": "text", "measured": "date"}
    )
    return [
        {
            name: column if isinstance(column, list) else (column.dtype, column.numpy().tobytes())
            for name, column in table.items()
        }
        for table in tables
    ]


@pytest.fixture
def expected(tmp_path: Path) -> list[dict[str, object]]:
    (tmp_path / "visits.csv").write_text(CSV)
    return columns(tmp_path / "visits.csv")


@pytest.mark.parametrize(
    ("rows", "top", "left"), [(ROWS, 1, 1), (ROWS, 4, 3), ([["Visits of 2024"], [], *ROWS[:3], [], *ROWS[3:]], 2, 1)]
)
def test_a_sheet_gives_the_tensors_of_the_same_table_in_csv(
    rows, top: int, left: int, expected, tmp_path: Path
) -> None:
    saved(tmp_path / "visits", rows, top=top, left=left)
    assert columns(tmp_path / "visits") == expected


def test_one_of_several_sheets_must_be_named(expected, tmp_path: Path) -> None:
    workbook = saved(path := tmp_path / "visits.xlsx")
    workbook.create_sheet("Empty", 0)
    notes = workbook.create_sheet("Notes")
    notes["A1"], notes.sheet_state = "from the archive", "hidden"
    workbook.save(path)
    assert columns(path) == expected
    notes.sheet_state = "visible"
    workbook.save(path)
    with pytest.raises(ConfigError, match=r"several sheets.*'Empty', 'Visits', 'Notes'.*query = "):
        columns(path)
    assert columns(path, "Visits") == expected
    with pytest.raises(ConfigError, match="no sheet 'Visit' has cells"):
        columns(path, "Visit")


def test_an_error_names_the_row_as_the_sheet_numbers_it(tmp_path: Path) -> None:
    saved(tmp_path / "visits.xlsx", [["age"], [1], [2], ["about 5"], [4]], top=3, left=2)
    with pytest.raises(ConfigError, match=r"visits\.xlsx sheet 'Visits' row 6; 'about 5'"):
        columns(tmp_path / "visits.xlsx")
    saved(tmp_path / "visits.xlsx", [[34, 61.5], [51, 93.5]])
    with pytest.raises(ConfigError, match="no row of the sheet 'Visits' has a name"):
        columns(tmp_path / "visits.xlsx")


def test_a_cell_in_the_last_corner_of_a_sheet_is_named_as_the_cause(tmp_path: Path) -> None:
    workbook = saved(path := tmp_path / "visits.xlsx")
    workbook.active["XFD1048576"] = "note"
    workbook.save(path)
    with pytest.raises(ConfigError, match="delete the cells far from the table"):
        columns(path)
