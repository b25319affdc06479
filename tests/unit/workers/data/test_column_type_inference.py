"""Values that float32 merges, and the types that a job names instead."""

import csv
import json
import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import date, datetime, timedelta
from pathlib import Path

import msgpack
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from PIL import Image

from agent.foundation.errors import ConfigError
from agent.logic.bundles.column_kinds import caveat_warnings
from agent.logic.bundles.notation import Notation
from agent.logic.training.trainer_messages import LocalData
from agent.wire.internal.collected_data import LABELLED
from agent.workers.data.column_caveats import TypeNeeded
from agent.workers.data.column_table import ColumnTable, ColumnUnclear
from agent.workers.data.job_rows import JobRows
from agent.workers.data.label_encoding import ClassUndeclared
from agent.workers.data.local_data import read_local_data

FORMATS = ["csv", "jsonl", "sqlite", "parquet"]
START = datetime.fromisoformat("2026-01-01 00:00")
SECONDS = [str(START + timedelta(seconds=n)) for n in range(40)]
RANDOM = np.random.default_rng(0)


def save(folder: Path, values: list, form: str = "csv", name: str = "value") -> LocalData:
    path, rows = folder / f"data.{form}", list(enumerate(values))
    if form == "csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([("row", name), *rows])
    elif form == "jsonl":
        path.write_text("\n".join(json.dumps({"row": at, name: cell}) for at, cell in rows))
    elif form == "sqlite":
        with closing(sqlite3.connect(path)) as database, database:
            database.execute(f"create table t (row, {name})")
            database.executemany("insert into t values (?, ?)", rows)
    else:
        pq.write_table(pa.table({"row": range(len(values)), name: values}), path)
    return LocalData(str(path))


def read(data: LocalData, wanted: str = "", classes=None) -> tuple[list, str]:
    """The column in the order of the file, and its caveat."""
    tables = read_local_data(data, classes or {}, "row", types={"VALUE": wanted} if wanted else {})
    (info,) = (column for column in tables[0].infos if column.name != "row")
    parts = (table[info.name] for table in tables)
    return [cell for part in parts for cell in (part if isinstance(part, list) else part.tolist())], info.caveat


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    ("values", "caveat", "wanted"),
    [
        ([400_100_000 + n for n in range(40)], "digits", "int64"),
        ([2**62 + n for n in range(40)], "digits", "int64"),
        ([1_767_225_600.25 + n for n in range(40)], "digits", "float64"),
        ([52.520001 + n * 1e-6 for n in range(40)], "fractions", "float64"),
        (["038.9", "38.9", "401.9"], "codes", "text"),
        (["250.1", "250.10", "401.9"], "codes", "text"),
        (["007", "7", "12"], "codes", "text"),
    ],
)
def test_merged_values_are_told_and_kept_by_a_type(values, caveat, wanted, form, tmp_path: Path) -> None:
    data = save(tmp_path, values, form)
    default, found = read(data)
    assert (len(set(default)) < len(values), found) == (True, caveat)
    assert read(data, wanted) == (values, "")


@pytest.mark.parametrize("form", FORMATS)
def test_times_keep_their_seconds_as_dates(form: str, tmp_path: Path) -> None:
    data = save(tmp_path, SECONDS, form)
    assert read(data)[1] == "times"
    days, caveat = read(data, "date")
    assert ([round(day * 86_400) for day in days], caveat) == ([1_767_225_600 + n for n in range(40)], "")


@pytest.mark.parametrize(
    "values",
    [
        RANDOM.random(30_000).tolist(),
        [f"{number:.2f}" for number in RANDOM.normal(70, 10, 500)],
        RANDOM.integers(20_000, 90_000, 500).tolist(),
        ["5", "5.0", "5.5", ""],
        ["01", "02", "11"],
        [0.1 + 0.2, 0.3, 0.3],
        [10**9, 2 * 10**9, None],
        ["inf", "1.5", "-inf"],
        ["2024-01-02", "1900-01-03"],
    ],
)
def test_ordinary_columns_have_no_caveat(values, tmp_path: Path) -> None:
    assert read(save(tmp_path, values))[1] == ""


def as_job(data: LocalData, wanted: str = "", rows: JobRows | None = None, **options) -> ColumnTable:
    """The rows that a job trains on."""
    types = {"value": wanted} if wanted else {}
    return read_local_data(data, {}, "row", types=types, rows=rows or JobRows(data), **options)[0]


@pytest.mark.parametrize(
    ("values", "wanted"),
    [
        (SECONDS, "date"),
        (["2024-01-02", "2024-03-02 10:00"], "date"),
        ([7, 2**24 + 1], "int64"),
        ([52.520001 + n * 1e-6 for n in range(40)], "float64"),
        (["038.9", "38.9", "401.9"], "text"),
        ([45_304, 45_323, 45_284, 45_356], "excel_date"),
    ],
)
def test_a_job_gets_no_column_that_would_change_until_it_names_the_type(values, wanted, tmp_path: Path) -> None:
    data = save(tmp_path, values)
    table = as_job(data)
    assert table["row"][0] == 0
    with pytest.raises(TypeNeeded, match=f"column 'value' in .*; set types = . value = .{wanted}") as refusal:
        table["value"]
    assert refusal.value.summary.startswith("column 'value' would be rounded or misread")
    assert len(as_job(data, wanted)["value"]) == len(as_job(data, "float32")["value"]) == table.count


def test_a_job_gets_no_rounded_integers_as_float64_and_can_sort_by_a_refused_column(tmp_path: Path) -> None:
    data = save(tmp_path, [2**60 + 3, None, 2**60 + 1])
    with pytest.raises(TypeNeeded, match="line 2"):
        as_job(data, "float64")["value"]
    data = save(tmp_path, SECONDS[::-1])
    assert read_local_data(data, {}, "value", rows=JobRows(data))[0]["row"][:2].tolist() == [39, 38]


def test_a_job_that_began_under_an_earlier_release_goes_on_with_its_values(tmp_path: Path) -> None:
    first = JobRows(data := save(tmp_path, SECONDS))
    as_job(data, rows=first)
    with pytest.raises(ColumnUnclear):
        as_job(data, rows=JobRows(data, first.packed()))["value"]
    earlier = JobRows(data, msgpack.packb(msgpack.unpackb(first.packed())[:6]))
    assert as_job(data, rows=earlier)["value"].dtype == torch.float32
    assert as_job(data, rows=JobRows(data, earlier.packed()))["value"].dtype == torch.float32


def test_a_long_number_in_a_later_cycle_is_a_fault_of_its_row(tmp_path: Path) -> None:
    first = JobRows(data := replace(save(tmp_path, [1, 2, 3]), cycle=1))
    as_job(data, rows=first)
    data = replace(save(tmp_path, [1, 2, 3, 2**24 + 1]), cycle=2)
    with pytest.raises(ColumnUnclear, match="line 5") as refusal:
        as_job(data, rows=JobRows(data, first.packed()))["value"]
    assert refusal.value.summary == ColumnUnclear.summary


@pytest.mark.parametrize("misfit", [[], ["unknown"]])
def test_with_noise_no_single_long_number_fails_a_job_or_is_rounded(misfit, tmp_path: Path) -> None:
    few = as_job(save(tmp_path, [2**24 + 1, *range(30), *misfit]), is_lenient=True)["value"]
    assert (few[0].isnan(), few[1:4].tolist(), few.dtype) == (True, [0, 1, 2], torch.float32)
    with pytest.raises(TypeNeeded):
        as_job(save(tmp_path, [*SECONDS, *misfit]), is_lenient=True)["value"]


def test_serial_dates_are_told_and_become_the_days_of_other_dates(tmp_path: Path) -> None:
    """Microsoft documents 39448 as 1 January 2008."""
    serials = [39448, 39448.5, 1, 61]
    days = [(day - date(1970, 1, 1)).days for day in (date(2008, 1, 1), date(1900, 1, 1), date(1900, 3, 1))]
    assert read(save(tmp_path, serials), "excel_date")[0] == [days[0], days[0] + 0.5, *days[1:]]
    assert read(save(tmp_path, ["2008-01-01"] * 2), "excel_date")[0] == [days[0]] * 2
    assert read(save(tmp_path, [45_304, 45_323, 45_284, 45_356]))[1] == "serial dates"
    assert read(save(tmp_path, list(range(45_000, 45_030))), "float32")[1] == ""
    table, _ = read_local_data(save(tmp_path, [21_000, 30_500], name="BirthDate"), {})
    (warning,) = caveat_warnings(table.infos)
    assert 'types = { birthdate = "excel_date" }' in warning


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(
    "times", [SECONDS, [1_767_225_600 + n for n in range(40)], [1_767_225_600 * 10**9 + n for n in range(40)]]
)
def test_rows_are_sorted_and_split_by_exact_times(times, form: str, tmp_path: Path) -> None:
    order = [n * 7 % 40 for n in range(40)]
    trained, held = read_local_data(save(tmp_path, [times[n] for n in order], form), {}, "value")
    assert trained["value"].dtype == torch.float32
    assert [order[int(row)] for row in [*trained["row"], *held["row"]]] == list(range(40))


@pytest.mark.parametrize(
    ("values", "wanted", "error"),
    [
        ([1, 2.5], "int64", "line 3; '2.5' does not fit the type int64"),
        ([1, 2**63], "int64", "line 3; '9223372036854775808' does not fit"),
        ([1, None], "int64", "line 3; '' is empty"),
        ([1, "b", "c"], "float64", "line 3; 'b' does not fit the type float64"),
        ([45_000, 45_001], "date", "line 2; '45000' does not fit the type date"),
        ([45_000, 20_240_102], "excel_date", "line 3; '20240102' does not fit"),
    ],
)
def test_a_cell_that_lacks_the_type_is_named(values, wanted, error, tmp_path: Path) -> None:
    with pytest.raises(ColumnUnclear, match=error):
        read(save(tmp_path, values), wanted)


def test_codes_with_a_few_letters_are_read_as_text(tmp_path: Path) -> None:
    codes = [*(f"{n}.1" for n in range(30)), "V45.81"]
    assert read(save(tmp_path, codes), "text")[0] == codes
    assert read(save(tmp_path, [1.234, -2.0], "jsonl"), "text")[0] == ["1.234", "-2"]


def test_classes_are_told_apart_by_their_exact_values(tmp_path: Path) -> None:
    data = save(tmp_path, ["038.9", "38.9", str(2**62), str(2**62 + 1)])
    assert read(data, classes={"value": ["38.9", str(2**62), "*"]})[0] == [2, 0, 1, 2]
    with pytest.raises(ClassUndeclared, match=r"'038\.9'"):
        read(data, classes={"value": ["38.9"]})
    data = save(tmp_path, ["250.1", "250.10"])
    assert read(data, classes={"value": ["250.1"]}) == ([0, 0], "spellings")
    assert read(data, classes={"value": ["250.1", "250.10"]}) == ([0, 1], "")


def test_whole_numbers_with_leading_zeros_are_their_class_unless_both_are_listed(tmp_path: Path) -> None:
    assert read(save(tmp_path, ["01", "02"]), classes={"value": ["1", "2", "*"]}) == ([0, 1], "")
    assert read(save(tmp_path, ["1", "2"]), classes={"value": ["01", "02"]}) == ([0, 1], "")
    data = save(tmp_path, ["038", "38"])
    assert read(data, classes={"value": ["38"]}) == ([0, 0], "spellings")
    assert read(data, classes={"value": ["038", "38"]}) == ([0, 1], "")


def test_blobs_of_a_database_are_no_numbers(tmp_path: Path) -> None:
    assert read(save(tmp_path, [b"\x10", b"\x1e\x10"], "sqlite"))[0] == ["10", "1e10"]


def read_leniently(data: LocalData, wanted: str = "") -> tuple[list, str, list[str]]:
    """The column in the order of the file with None for missing values, its kind, and what the site's log is told."""
    types = {"value": wanted} if wanted else {}
    tables = read_local_data(data, {}, "row", types=types, is_lenient=True)
    parts = (table["value"] for table in tables)
    cells = [cell for part in parts for cell in (part if isinstance(part, list) else part.tolist())]
    cells = [None if isinstance(cell, float) and np.isnan(cell) else cell for cell in cells]
    return cells, tables[0].infos[1].kind, [*tables[0].skipped]


@pytest.mark.parametrize("form", ["csv", "jsonl", "sqlite"])
@pytest.mark.parametrize(
    ("usual", "wanted", "misfit", "missing"),
    [
        ("41", "", "refused", None),
        ("41", "", "1.234", None),
        ("2,5", "", "2020-01-01", None),
        ("31.01.2020", "", "30.02.2020", None),
        ("2020-01-31", "date", "7", None),
        ("45000", "excel_date", "0", None),
        ("41.5", "float64", "Jane Doe", None),
        (str(2**62 + 1), "int64", "2.5", 0),
        ("41", "int64", "", 0),
        ("41", "int64", "9" * 30, 0),
    ],
)
def test_read_leniently_a_cell_that_does_not_fit_is_missing_and_changes_nothing_else(
    tmp_path: Path, form: str, usual: str, wanted: str, misfit: str, missing: object
) -> None:
    (tmp_path / "odd").mkdir()
    cells, kind, skipped = read_leniently(save(tmp_path, [usual] * 30, form), wanted)
    assert (cells, skipped) == (read(LocalData(str(tmp_path / f"data.{form}")), wanted)[0], [])
    odd = save(tmp_path / "odd", [*[usual] * 29, misfit], form)
    with pytest.raises(ColumnUnclear):
        read(odd, wanted)
    found, its_kind, (note,) = read_leniently(odd, wanted)
    assert (found, its_kind) == ([*cells[:29], missing], kind)
    assert "count as missing" in note


@pytest.mark.parametrize("wanted", ["float32", "int64", "date", "excel_date"])
def test_read_leniently_a_named_type_does_not_tell_whether_any_cell_has_it(tmp_path: Path, wanted: str) -> None:
    columns = ([""] * 30, ["Jane"] * 30, [*["Jane"] * 29, "7"], [*["Jane"] * 29, "2020-01-01"])
    assert len({read_leniently(save(tmp_path, column), wanted)[1] for column in columns}) == 1


def test_read_leniently_no_single_line_makes_a_table_unreadable(tmp_path: Path) -> None:
    lines = [b"row,value,group", *(b"%d,%d,g%d" % (n, n, n) for n in range(1, 30))]
    odd = [b"30,1,Doe, Jane", b",1,g1", b"31,1,", b"32,1,M\xfcller"]
    (path := tmp_path / "rows.csv").write_bytes(b"\n".join([*lines, *odd]))
    tables = read_local_data(LocalData(str(path)), {}, "row", group_column="group", is_lenient=True)
    assert sum(len(table["group"]) for table in tables) == 32
    assert "line 31" in tables[0].skipped[0]
    path.write_bytes(b"\n".join([b"a,b", *[b"1,2"] * 9, b"9,18"]))
    assert sum(table.count for table in read_local_data(LocalData(str(path)), {}, is_lenient=True)) == 10


def test_read_leniently_a_column_in_which_most_cells_have_two_meanings_is_still_unclear(tmp_path: Path) -> None:
    with pytest.raises(ColumnUnclear, match="two meanings"):
        read_leniently(save(tmp_path, ["01/02/2020"] * 30))


def test_read_leniently_a_line_of_json_or_an_image_that_does_not_fit_is_left_out(tmp_path: Path) -> None:
    (lines := tmp_path / "rows.jsonl").write_text('{"a": 1}\n' * 10 + '{"a": \n7\n')
    (images := tmp_path / "images").mkdir()
    for n in range(12):
        Image.new("I;16" if n < 2 else "L", (2, 2)).save(images / f"{n}.png")
    for path in (lines, images):
        with pytest.raises(ConfigError):
            read_local_data(LocalData(str(path)), {})
        trained, held = read_local_data(LocalData(str(path)), {}, is_lenient=True)
        assert (trained.count + held.count, len(trained.skipped)) == (10, 2)


@pytest.mark.parametrize("form", FORMATS)
def test_merged_fractions_are_told_beside_a_very_large_number(form: str, tmp_path: Path) -> None:
    assert read(save(tmp_path, [1_767_225.25, 1_767_225.26, 2.0**70], form))[1] == "fractions"


@pytest.mark.parametrize(
    ("text", "caveat"),
    [('kg,pens\n1.125,"1,2"\n', "thousands"), ("kg;firmware\n1,125;2.1\n", "thousands"), ("kg;size\n1.125;2,1\n", "")],
)
def test_thousands_that_only_another_column_suggests_against_the_separator_are_told(text, caveat, tmp_path):
    path = tmp_path / "data.csv"
    path.write_text(text + text.partition("\n")[2] * 9)
    tables = read_local_data(LocalData(str(path)), {}, "")
    assert [info.caveat for info in tables[0].infos if info.name == "kg"] == [caveat]


@pytest.mark.parametrize("zone", ["Z", "+01:00"])
@pytest.mark.parametrize("zoned", [1, 39])
def test_a_job_is_refused_times_of_which_only_some_have_a_zone(zone: str, zoned: int, tmp_path: Path) -> None:
    data = save(tmp_path, [time + zone * (at < zoned) for at, time in enumerate(SECONDS)])
    table, _ = read_local_data(data, {}, types={"value": "date"}, rows=JobRows(data))
    with pytest.raises(ColumnUnclear, match="only some of its times have a zone"):
        table["value"]


def test_stored_samples_that_call_local_times_utc_go_with_later_ones(tmp_path: Path) -> None:
    written = save(tmp_path, [time + "+00:00" * (at < 30) for at, time in enumerate(SECONDS)], "jsonl")
    data = LocalData(str(Path(written.path).rename(tmp_path / LABELLED)))
    tables = read_local_data(data, {}, types={"value": "date"}, rows=JobRows(data))
    assert sum(len(table["value"]) for table in tables) == 40
    assert tables[0].infos[1].notation & Notation.ZONES == Notation.NO_ZONE


@pytest.mark.parametrize("separator", ",;")
def test_a_line_with_a_cell_too_many_is_refused_even_if_its_last_is_empty(separator: str, tmp_path: Path) -> None:
    lines = ["weight,age,remark", *["70,61,x"] * 20, "70,5,61,"]
    (path := tmp_path / "data.csv").write_text("\n".join(lines).replace(",", separator))
    with pytest.raises(ConfigError, match=r"line 22.*it has 4 cells"):
        read_local_data(LocalData(str(path)), {})
