"""Workbooks that openpyxl has written."""

import re
from datetime import date, datetime
from pathlib import Path
from zipfile import ZipFile

import openpyxl
import pytest

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.column_table import ColumnTable, ColumnUnclear
from agent.workers.data.job_rows import JobRows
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


def as_job(path: Path, **options) -> ColumnTable:
    data = LocalData(str(path))
    return read_local_data(data, {}, "row", rows=JobRows(data), **options)[0]


@pytest.mark.parametrize("usual", [1.5, "low"])
@pytest.mark.parametrize("cell", ["#DIV/0!", "#REF!", "=1+1"])
def test_a_job_is_refused_a_column_with_an_error_or_an_uncalculated_formula(cell, usual, tmp_path: Path) -> None:
    rows = [["row", "ratio", "gap"], [1, usual, "#N/A"], [2, cell, 7], [3, usual, 8], [None, None, cell]]
    saved(path := tmp_path / "a.xlsx", rows, top=2, left=27)
    table = as_job(path)
    with pytest.raises(ColumnUnclear, match=r"column 'ratio' in a\.xlsx sheet 'Visits' row 4; it has errors"):
        table["ratio"]
    assert table["gap"].nan_to_num(-1).tolist() == [-1, 7]
    assert len(as_job(path, is_lenient=True)["ratio"]) == 2


@pytest.mark.parametrize(
    ("result", "flag", "expected"),
    [
        ("><f>1</f><v>0</v>", "1", None),
        ("><f>1</f><v>0</v>", "0", 0),
        ("><f>1</f><v>2</v>", "1", 2),
        (' t="str"><f>1</f><v/>', "0", -1),
    ],
)
def test_a_stored_result_counts_unless_it_is_the_0_that_a_library_writes(
    result, flag, expected, tmp_path: Path
) -> None:
    saved(tmp_path / "made.xlsx", [["row", "sum"], [1, "=1"], [2, 5], [3, 6]])
    with ZipFile(tmp_path / "made.xlsx") as made, ZipFile(path := tmp_path / "a.xlsx", "w") as changed:
        for name in made.namelist():
            text = re.sub(r"><f>1</f><v ?/>|><f>1</f><v></v>", result, made.read(name).decode())
            changed.writestr(name, text.replace('fullCalcOnLoad="1"', f'fullCalcOnLoad="{flag}"'))
    if expected is None:
        with pytest.raises(ColumnUnclear, match="never calculated"):
            as_job(path)["sum"]
    else:
        assert as_job(path)["sum"].nan_to_num(-1).tolist() == [expected, 5]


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
