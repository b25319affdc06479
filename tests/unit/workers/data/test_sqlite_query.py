import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from agent.foundation.errors import ConfigError
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data


@pytest.fixture
def clinic(tmp_path: Path) -> Path:
    path = tmp_path / "clinic 1?.sqlite"
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("create table visits (patient, age, bmi)")
        database.execute("create table patients (name)")
        database.executemany("insert into visits values (?, ?, ?)", [(at, 30 + at, at / 8) for at in range(10)])
    return path


def test_only_the_result_of_the_query_is_read(clinic: Path) -> None:
    query = "select age as years, bmi from visits where age < 35 order by age desc"
    trained, held = read_local_data(LocalData(str(clinic), query), {})
    assert list(trained) == ["bmi", "years"]
    assert sorted(trained["years"].tolist() + held["years"].tolist()) == [30, 31, 32, 33, 34]


@pytest.mark.parametrize(
    ("query", "complaint"),
    [
        ("", "2 tables .visits, patients. and the dataset has no query"),
        ("select weight from visits", "no such column: weight"),
        ("delete from visits", "readonly"),
        ("select age from visits; select 1", "one statement"),
    ],
)
def test_wrong_queries_are_explained(query: str, complaint: str, clinic: Path) -> None:
    with pytest.raises(ConfigError, match=complaint):
        read_local_data(LocalData(str(clinic), query), {})


def test_other_files_have_no_query(tmp_path: Path) -> None:
    (tmp_path / "visits.csv").write_text("age\n1\n2\n")
    with pytest.raises(ConfigError, match=r"cannot query .*visits.csv; it is delimited text"):
        read_local_data(LocalData(str(tmp_path / "visits.csv"), "select age from visits"), {})


def test_a_column_name_that_is_not_utf_8_is_refused(clinic: Path) -> None:
    clinic.write_bytes(clinic.read_bytes().replace(b"age", "âge".encode("latin-1")))
    with pytest.raises(ConfigError, match="schema is not UTF-8"):
        read_local_data(LocalData(str(clinic), "select * from visits"), {})


def test_a_row_that_claims_gigabytes_is_called_damaged(tmp_path: Path) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript("create table visits (note); insert into visits values (zeroblob(3000)), ('abcdefghi')")
        content = database.serialize()
    # A row begins with its size, which becomes 4 GiB; its text then goes on in another page.
    claim = bytes.fromhex("8fffffff7f 02 04 8f7f 00")
    (path := tmp_path / "visits.sqlite").write_bytes(content.replace(b"\x0b\x02\x02\x1fabcdef", claim))
    with pytest.raises(ConfigError, match="it is damaged; restore the database"):
        read_local_data(LocalData(str(path)), {})


def test_a_schema_that_claims_gigabytes_is_called_damaged(tmp_path: Path) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"create table visits ({'a' * 3000})")
        content = bytearray(database.serialize())
    row = int.from_bytes(content[108:110])  # the first page points to its only row
    content[row : row + 10] = bytes.fromhex("8fffffff7f 01 04 8f7f 00")
    (path := tmp_path / "visits.sqlite").write_bytes(content)
    with pytest.raises(ConfigError, match="it is damaged; restore the database"):
        read_local_data(LocalData(str(path)), {})
