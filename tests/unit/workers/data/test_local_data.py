import csv
import gzip
import json
import re
import sqlite3
import struct
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from agent.drivers.system.extras import install_advice
from agent.foundation.errors import ConfigError
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.code_report_filter import SUMMARIES
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data import column_buffer
from agent.workers.data.column_table import ColumnUnclear
from agent.workers.data.images.idx_file import IMAGES_MAGIC, LABELS_MAGIC
from agent.workers.data.label_encoding import ClassUndeclared
from agent.workers.data.local_data import read_local_data

VISITS = """\
Name,Age,Weight,Visited,Smoker,Diagnosis
Anna Müller,34,61250.5,2024-01-13,true,benign
José García,51,1093.75,2024-02-01,false,malignant
Zoë,,1204.25,2023-12-24,false,benign
Søren Å,67,5070.5,2024-03-05,true,malignant
Łukasz,45,12080.25,2024-11-30,false,benign
"""
NAMES, *LINES = VISITS.splitlines()
NAMES = NAMES.split(",")
CLASSES = {"diagnosis": ("benign", "malignant")}


def read(path: Path, text: str | bytes, classes=CLASSES) -> dict[str, object]:
    """The columns of both tables, in the order of the file's rows."""
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return columns_of(path, classes)


def columns_of(path: Path, classes=CLASSES) -> dict[str, object]:
    trained, held = read_local_data(LocalData(str(path), holdout=0.2), classes)
    assert (trained.count, held.count) == (4, 1)
    return {name: (plain(trained, name), plain(held, name)) for name in trained}


def plain(table, name: str) -> object:
    column = table[name]
    return column if isinstance(column, list) else (column.dtype, column.numpy().tobytes())


@pytest.fixture
def expected(tmp_path: Path) -> dict[str, object]:
    return read(tmp_path / "expected.csv", VISITS)


def test_columns_become_numbers_days_classes_and_text(tmp_path: Path) -> None:
    (tmp_path / "visits.csv").write_text(VISITS)
    data = LocalData(str(tmp_path / "visits.csv"), holdout=0.2)
    trained, held = read_local_data(data, CLASSES)
    assert list(trained) == ["age", "diagnosis", "name", "smoker", "visited", "weight"]
    assert trained["AGE"].tolist()[:2] == [34, 51]
    assert trained["age"].isnan().tolist() == [False, False, True, False]
    assert trained["diagnosis"].dtype == torch.int64
    assert trained["diagnosis"].tolist() == [0, 1, 0, 0]
    assert trained["visited"].tolist() == [19735, 19754, 19715, 20057]  # days since 1970
    assert trained["smoker"].tolist() == [1, 0, 0, 0]
    assert held["name"] == ["Søren Å"]
    with pytest.raises(KeyError, match="bmi"):
        trained["bmi"]


def semicolons(text: str) -> str:
    return text.replace(",", ";")


FORMS = {
    "Windows line ends": VISITS.replace("\n", "\r\n").encode("utf-8-sig"),
    "old Mac line ends": VISITS.replace("\n", "\r"),
    "UTF-16": VISITS.encode("utf-16"),
    "tabs": VISITS.replace(",", "\t"),
    "bars and spaces": VISITS.replace(",", " | "),
    "all in quotes": "\n".join(",".join(f'"{cell}"' for cell in line.split(",")) for line in VISITS.splitlines()),
    "a title, and no line end": f"Clinic of Berlin,,,,,\n\n{VISITS}".strip(),
    "Excel's hint": f"sep=;\n{semicolons(VISITS)}",
    "empty rows": VISITS.replace("\nZ", "\n,,,,,\n   \nZ") + ",-,,,,\n",
    "numbers of rows": "\n".join(f"{at or ''},{line}" for at, line in enumerate(VISITS.splitlines())),
    "another letter case and order": "\n".join(
        ",".join(reversed(line.split(","))) for line in VISITS.replace("Age", "AGE ").splitlines()
    ),
    "decimal commas": semicolons(VISITS).replace(".", ","),
    "German thousands, dates and truths": semicolons(VISITS)
    .replace(".", ",")
    .replace("61250", "61.250")
    .replace("1093", "1.093")
    .replace("1204", "1.204")
    .replace("5070", "5.070")
    .replace("12080", "12.080")
    .replace("2024-01-13", "13.01.2024")
    .replace("2024-02-01", "1.2.2024")
    .replace("2023-12-24", "24.12.2023")
    .replace("2024-03-05", "05.03.2024")
    .replace("2024-11-30", "30.11.2024")
    .replace("true", "WAHR")
    .replace("false", "FALSCH"),
    "American thousands and dates": semicolons(VISITS)
    .replace("61250", "61,250")
    .replace("1093", "1,093")
    .replace("1204", "1,204")
    .replace("5070", "5,070")
    .replace("12080", "12,080")
    .replace("2024-01-13", "1/13/2024")
    .replace("2024-02-01", "2/1/2024")
    .replace("2023-12-24", "Dec 24, 2023")
    .replace("2024-03-05", "3/5/2024")
    .replace("2024-11-30", "11/30/2024"),
}


@pytest.mark.parametrize("form", FORMS)
def test_equal_data_give_equal_tensors(form: str, expected, tmp_path: Path) -> None:
    assert read(tmp_path / "visits.csv", FORMS[form]) == expected


@pytest.mark.parametrize("cells_max", [1, 15])
def test_long_tables_are_read_in_parts(cells_max, expected, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(column_buffer, "CELLS_UNPACKED_MAX", cells_max)
    for form in ("German thousands, dates and truths", "American thousands and dates"):
        assert read(tmp_path / "visits.csv", FORMS[form]) == expected
    sqlite(tmp_path / "visits.sqlite")
    assert columns_of(tmp_path / "visits.sqlite") == expected


def json_lines(path: Path) -> None:
    rows = [dict(zip(NAMES, map(value, line.split(",")), strict=True)) for line in LINES]
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def json_list(path: Path) -> None:
    rows = [dict(zip(NAMES, map(value, line.split(",")), strict=True)) for line in LINES]
    path.write_text(json.dumps(rows, indent=1, ensure_ascii=False), encoding="utf-16")


def sqlite(path: Path) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("create table visits (Name, Age int, Weight real, Visited text, Smoker bool, Diagnosis)")
        rows = [[value(cell) for cell in line.split(",")] for line in LINES]
        database.executemany("insert into visits values (?, ?, ?, ?, ?, ?)", rows)


def parquet(path: Path) -> None:
    columns = zip(*([value(cell) for cell in line.split(",")] for line in LINES), strict=True)
    types = (DataType.utf8(), DataType.int64(), DataType.float64(), DataType.utf8(), DataType.bool(), DataType.utf8())
    arrays = [Array(list(cells), kind) for cells, kind in zip(columns, types, strict=True)]
    arrays[3] = arrays[3].cast(DataType.date32())
    write_parquet(Table.from_arrays(arrays, names=NAMES), path)


def value(cell: str) -> object:
    if cell in {"", "true", "false"}:
        return {"": None, "true": True, "false": False}[cell]
    is_number = cell.replace(".", "").isdigit()
    return (float(cell) if "." in cell else int(cell)) if is_number else cell


@pytest.mark.parametrize("write", [json_lines, json_list, sqlite, parquet])
def test_equal_data_give_equal_tensors_from_each_format(write, expected, tmp_path: Path) -> None:
    write(tmp_path / "visits")
    assert columns_of(tmp_path / "visits") == expected


@pytest.mark.parametrize(
    ("cells", "column", "complaint"),
    [
        ("1.234 2.345 3.456", "x", r"line 2; '1.234' has two meanings.*1.2340"),
        ("01/02/2024 03/04/2024 05/06/2024", "x", r"line 2; '01/02/2024' has two meanings.*2024-12-31"),
        ("1 2 3 4 five 6", "x", r"line 6; 'five' does not fit the other 5 values"),
        ("13.01.24 01.02.24 05.03.24", "x", r"line 2; '13.01.24' has a year of two digits"),
        ("2024-02-28 2024-02-30 2024-03-01", "x", r"line 3; '2024-02-30' is a day that does not exist"),
    ],
)
def test_unclear_columns_fail_when_they_are_used(cells, column, complaint, tmp_path: Path) -> None:
    path = tmp_path / "data.csv"
    path.write_text("x;y\n" + "".join(f"{cell};7\n" for cell in cells.split()))
    table, _ = read_local_data(LocalData(str(path)), {})
    assert set(table["y"].tolist()) == {7}
    with pytest.raises(ColumnUnclear, match=complaint) as caught:
        table[column]
    assert summary_of(caught.value) in SUMMARIES


def test_other_columns_tell_how_a_file_writes_numbers(tmp_path: Path) -> None:
    path = tmp_path / "data.csv"
    path.write_text("x;y\n1.234;0,5\n2.345;1,5\n")
    assert read_local_data(LocalData(str(path)), {})[0]["x"].item() in {1234, 2345}
    path.write_text("x;y\n1.234;0.5\n2.345;1.5\n")
    assert read_local_data(LocalData(str(path)), {})[0]["x"].item() == pytest.approx(1.79, abs=1)


def test_only_text_depends_on_the_code_page(tmp_path: Path) -> None:
    path = tmp_path / "data.csv"
    path.write_bytes("GRÖSSE;Befund;Name\n1,82;gutartig;Jörg\n1,67;bösartig;Ann\n".encode("cp1252"))
    tables = read_local_data(LocalData(str(path)), {"befund": ("gutartig", "bösartig")})
    assert sorted(table["größe"].item() for table in tables) == pytest.approx([1.67, 1.82])
    assert sorted(table["Befund"].item() for table in tables) == [0, 1]
    with pytest.raises(ColumnUnclear, match=r"line 2; 'Jörg' may be other letters.*UTF-8"):
        tables[0]["name"]


def test_a_missing_package_is_named(tmp_path, monkeypatch) -> None:
    parquet(tmp_path / "visits")
    for module in ("agent.workers.data.parquet", "agent.drivers.datasets.parquet_file"):
        monkeypatch.delitem(sys.modules, module, raising=False)
    monkeypatch.setitem(sys.modules, "arro3.io", None)
    with pytest.raises(ConfigError, match="arro3.*" + re.escape(install_advice("train"))):
        read_local_data(LocalData(str(tmp_path / "visits")), CLASSES)


DAMAGED = {
    "nothing.csv": b"",
    "cut.csv.gz": gzip.compress(VISITS.encode())[:-30],
    "garbage.csv.gz": b"\x1f\x8b\x08\0 and more" * 9,
    "cut.sqlite": b"SQLite format 3\0",
    "garbage.sqlite": b"SQLite format 3\0" + b"\2" * 4096,
    "cut.parquet": b"PAR1 and nothing else",
    "numbers.json": b"[1, 2]",
    "pretty.json": b'{\n"age": 34\n}',
    "bytes.csv": bytes(range(256)) * 20,
    "numbers.csv": b"1,2\n3,4\n",
    "quote.csv": b'a,b\n1,2\n3,"4\n5,6\n' + b"7,8\n" * 9,
}


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_files_are_explained(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(DAMAGED[name])
    with pytest.raises(ConfigError, match=re.escape(name)) as caught:
        read_local_data(LocalData(str(tmp_path / name)), {})
    assert "" not in {caught.value.why, caught.value.mend}


def test_a_row_of_sums_is_no_sample(tmp_path: Path) -> None:
    path = tmp_path / "data.csv"
    rows = [(34, 22.5), (51, 31.25), (45, 18.75), (130, 72.5)]
    path.write_text("age,bmi\n" + "".join(f"{age},{bmi}\n" for age, bmi in rows))
    with pytest.raises(ConfigError, match="line 5 has the sums of the rows above"):
        read_local_data(LocalData(str(path)), {})


def test_an_undeclared_class_is_an_error_with_the_line_to_add(tmp_path: Path) -> None:
    (tmp_path / "data.csv").write_text(VISITS)
    data = LocalData(str(tmp_path / "data.csv"))
    with pytest.raises(ClassUndeclared, match=r'line 3.*diagnosis = \["benign", "malignant"\]') as caught:
        read_local_data(data, {"Diagnosis": ("benign",)})
    assert "malignant" not in summary_of(caught.value)
    assert "'diagnosis'" in summary_of(caught.value)
    (tmp_path / "data.csv").write_text(f"{VISITS}Anna,34,1,2024-01-01,true,\n")
    with pytest.raises(ClassUndeclared, match=r"line 7 has no value in column 'diagnosis'"):
        read_local_data(data, CLASSES)


def test_missing_values_may_have_a_class_of_their_own(tmp_path: Path) -> None:
    (tmp_path / "data.csv").write_text("x,ward\n" + "1,east\n2,\n3,n/a\n4,west\n5,-\n" * 2)
    data = LocalData(str(tmp_path / "data.csv"), holdout=0.4)
    found = {}
    for table in read_local_data(data, {"ward": ("", "east", "west")}):
        found |= dict(zip(table["x"].tolist(), table["ward"].tolist(), strict=True))
    assert found == {1: 1, 2: 0, 3: 0, 4: 2, 5: 0}
    with pytest.raises(ClassUndeclared, match=r'have a class .* ward = \["", "east", "west"\]'):
        read_local_data(data, {"ward": ("east", "west")})
    for classes, wanted in ((("east", "*"), {0, 1}), (("*", "east", ""), {0, 1, 2})):
        trained, held = read_local_data(data, {"ward": classes})
        assert {*trained["ward"].tolist(), *held["ward"].tolist()} == wanted


def test_a_class_keeps_its_number_where_others_are_missing(tmp_path: Path) -> None:
    (tmp_path / "data.csv").write_text("x,stage\n1,III\n2,III\n")
    table, held = read_local_data(LocalData(str(tmp_path / "data.csv")), {"stage": ("I", "II", "III")})
    assert table["stage"].tolist() == held["stage"].tolist() == [2]


def test_most_rows_stay_on_their_side_when_others_are_added(tmp_path: Path) -> None:
    held = []
    for count in (1000, 1100):
        path = tmp_path / f"{count}.csv"
        path.write_text("row\n" + "".join(f"{row}\n" for row in range(count)))
        held.append(set(read_local_data(LocalData(str(path)), {})[1]["row"].tolist()))
    assert [len(rows) for rows in held] == [100, 110]
    assert len(held[0] & held[1]) > 90


@pytest.mark.slow
def test_a_real_table_gives_the_same_bits_from_five_programs(tmp_path: Path) -> None:
    from sklearn.datasets import load_breast_cancer  # noqa: PLC0415 - takes seconds to import

    cancer = load_breast_cancer()
    names = [*map(str, cancer.feature_names), "target"]
    rows = [[*values, int(target)] for values, target in zip(cancer.data.tolist(), cancer.target, strict=True)]
    rounded = [[f"{value:.15g}" for value in row] for row in rows]  # spreadsheets save 15 digits

    def save(name: str, lines: list[list[object]], **options: object) -> None:
        with (tmp_path / name).open("w", newline="", encoding="utf-8-sig") as file:
            csv.writer(file, **options).writerows(lines)

    save("pandas.csv", [["", *names], *([at, *row] for at, row in enumerate(rows))])
    save("excel.csv", [names, *([cell.replace(".", ",") for cell in row] for row in rounded)], delimiter=";")
    save(
        "r.csv",
        [names, *([str(at), *map(float, row)] for at, row in enumerate(rounded, 1))],
        delimiter="\t",
        quoting=csv.QUOTE_NONNUMERIC,
    )
    write_parquet(
        Table.from_arrays([Array(list(cells), DataType.float64()) for cells in zip(*rows, strict=True)], names=names),
        tmp_path / "arrow.parquet",
    )
    with closing(sqlite3.connect(tmp_path / "clinic.sqlite")) as database, database:
        database.execute(f"create table cases ({','.join(map(json.dumps, names))})")
        database.executemany(f"insert into cases values ({','.join('?' * 31)})", rows)
    found = {}
    for path in tmp_path.iterdir():
        trained, held = read_local_data(LocalData(str(path)), {"target": ("0", "1")})
        assert (trained.count, held.count, len(trained)) == (513, 56, 31)
        found[path.name] = [plain(table, name) for table in (trained, held) for name in table]
    assert len(found) == 5
    assert all(columns == found["arrow.parquet"] for columns in found.values())


def test_own_code_knows_more_labels_of_idx_files_than_the_recipes(tmp_path: Path) -> None:
    images = struct.pack(">4I", IMAGES_MAGIC, 20, 2, 2) + bytes(range(80))
    (tmp_path / "train-images-idx3-ubyte").write_bytes(images)
    labels = struct.pack(">2I", LABELS_MAGIC, 20) + bytes(range(20))
    (tmp_path / "train-labels-idx1-ubyte").write_bytes(labels)
    data = LocalData(str(tmp_path), holdout=0.2)
    trained, held = read_local_data(data, {})
    assert (trained["image"].shape, held["image"].shape) == ((16, 2, 2), (4, 2, 2))
    assert (trained["image"][:, 0, 0] == trained["label"] * 4).all()
    with pytest.raises(ConfigError, match="a label of 19, the largest known is 9"):
        read_local_data(data, {}, is_for_recipe=True)
    assert read_local_data(replace(data, part=3, parts=4), {})[1].count == 1
    with pytest.raises(ConfigError, match=r"among 5 sites.*only 4; try fewer sites"):
        read_local_data(replace(data, parts=5), {})


def test_pretended_sites_share_a_sample(tmp_path: Path) -> None:
    path = tmp_path / "sample.csv"
    path.write_text("\n".join(["number", *map(str, range(100))]))
    whole = read_local_data(LocalData(str(path)), {})
    parts = [read_local_data(LocalData(str(path), part=n, parts=3), {}) for n in range(3)]
    for side, all_rows in enumerate(whole):
        shared = sorted(row for part in parts for row in part[side]["number"].tolist())
        assert shared == all_rows["number"].tolist()
        assert all(part[side].count >= all_rows.count // 3 for part in parts)


@pytest.mark.parametrize("order", ["rising", "falling", "mixed"])
def test_a_time_series_is_sorted_and_its_end_held_out(tmp_path: Path, order: str) -> None:
    minutes = list(range(60)) if order == "rising" else list(range(59, -1, -1))
    if order == "mixed":  # float32 tells apart steps of three minutes
        minutes = [minute * 7 % 60 * 10 for minute in range(60)]
    path = tmp_path / "load.csv"
    rows = (f"2024-05-01 {minute // 60:02}:{minute % 60:02},{minute}" for minute in minutes)
    path.write_text("\n".join(["Time,load", *rows]))
    data = LocalData(str(path), holdout=0.2)
    trained, held = (table["load"].tolist() for table in read_local_data(data, {}, "time"))
    assert trained + held == sorted(minutes)
    assert len(held) == 12
    parts = [read_local_data(replace(data, part=n, parts=3), {}, "time") for n in range(3)]
    for side, whole in enumerate((trained, held)):
        assert [cell for part in parts for cell in part[side]["load"].tolist()] == whole


def test_rows_cannot_be_sorted_by_any_column(tmp_path: Path) -> None:
    path = tmp_path / "load.csv"
    path.write_text("day,name,load\n" + "2024-05-01,a,1\n,b,2\n" * 5)
    for column, why in (("date", "columns are: day"), ("name", "is text"), ("day", "empty cells")):
        with pytest.raises(ConfigError, match=f"{why}.*correct time_column") as raised:
            read_local_data(LocalData(str(path)), {}, column)
        assert column in summary_of(raised.value)


def visits_of_patients(path: Path, patients: int) -> LocalData:
    """float32 cannot tell the patients apart, and a third of their rows write the number in another way."""
    rows = [
        f"{'00' * (visit == 2)}{4_000_000_000 + patient},{patient},{9 - visit}"
        for visit in range(3)
        for patient in range(patients)
        if visit <= patient % 3
    ]
    path.write_text("\n".join(["Patient ID,number,day", *rows]))
    return LocalData(str(path), holdout=0.2)


def patients_in(data: LocalData, **options) -> list[set[float]]:
    tables = read_local_data(data, {}, group_column="patient id", **options)
    return [{*table["number"].tolist()} for table in tables]


def test_all_rows_of_a_group_are_on_one_side_and_at_one_pretended_site(tmp_path: Path) -> None:
    data = visits_of_patients(tmp_path / "visits.csv", 90)
    trained, held = patients_in(data)
    assert (trained & held, len(trained | held)) == (set(), 90)
    assert abs(read_local_data(data, {}, group_column="Patient ID")[1].count - 36) <= 1
    parts = [patients_in(replace(data, part=n, parts=3)) for n in range(3)]
    for side, whole in enumerate((trained, held)):
        assert sorted(cell for part in parts for cell in part[side]) == sorted(whole)
    later = patients_in(visits_of_patients(tmp_path / "later.csv", 120))[1]
    assert len(held & later) >= 0.8 * len(held)


def test_groups_are_held_out_also_from_rows_in_the_order_of_time(tmp_path: Path) -> None:
    data = visits_of_patients(tmp_path / "visits.csv", 30)
    assert patients_in(data, time_column="day") == patients_in(data)
    for table in read_local_data(data, {}, "day", group_column="patient id"):
        assert table["day"].tolist() == sorted(table["day"].tolist())


def test_rows_cannot_be_grouped_by_any_column(tmp_path: Path) -> None:
    path = tmp_path / "visits.csv"
    path.write_text("patient,clinic\na,x\nb,x\nNA,x\n")
    faults = {"id": "columns are: patient", "patient": "empty in visits.csv line 4", "clinic": "fewer than 2 groups"}
    for column, why in faults.items():
        with pytest.raises(ConfigError, match=f"{why}.*correct group_column"):
            read_local_data(LocalData(str(path)), {}, group_column=column)
