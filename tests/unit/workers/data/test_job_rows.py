"""A job's rows stay the same when a site reads changed data again."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from PIL import Image

from agent.logic.training.trainer_messages import LocalData
from agent.workers.data import column_buffer
from agent.workers.data.job_rows import JobRows, RowsGone
from agent.workers.data.local_data import read_local_data
from tests.unit.workers.data.test_idx_images import write_pair


class Job:
    def __init__(self, column: str = "id", classes=None, **options) -> None:
        self.stored, self.column, self.classes, self.options = None, column, classes or {}, options

    def read(self, data: LocalData) -> tuple[list, list, str]:
        rows = JobRows(data, self.stored)
        tables = read_local_data(data, self.classes, rows=rows, **self.options)
        self.stored = rows.packed()
        columns = (table[self.column] for table in tables)
        return *(column if isinstance(column, list) else column.tolist() for column in columns), rows.change


def write(path: Path, rows: list[tuple], query: str = "") -> LocalData:
    path.unlink(missing_ok=True)
    if path.suffix == ".csv":
        path.write_text("\n".join(",".join(map(str, row)) for row in [("id", "ward", "y"), *rows]))
    else:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("create table visits (id, ward, y)")
            database.executemany("insert into visits values (?, ?, ?)", rows)
    return LocalData(str(path), query, 0.3)


def visits(numbers) -> list[tuple]:
    return [(number, f"w{number % 9}", "ab"[number % 2]) for number in numbers]


@pytest.mark.parametrize("name", ["t.csv", "t.sqlite"])
@pytest.mark.parametrize("options", [{}, {"time_column": "id"}, {"group_column": "ward"}])
def test_rows_keep_their_side_and_order_whatever_is_added_or_deleted(name, options, tmp_path, monkeypatch):
    monkeypatch.setattr(column_buffer, "CELLS_UNPACKED_MAX", 21)  # many parts
    job, rows = Job(classes={"y": ["a", "b"]}, **options), visits(range(100))
    trained, held, change = job.read(data := write(tmp_path / name, rows))
    assert job.read(data) == (trained, held, change) == (trained, held, "")

    rows += [*visits(range(100, 300)), ("text among numbers", "", "no class"), rows[0]]
    Random(1).shuffle(rows)
    assert job.read(replace(write(tmp_path / name, rows), holdout=0.1)) == (trained, held, "more")

    gone = {*trained[::5], *held[::5]}
    changed = [(row[0], "moved", "a") if row[0] in gone else row for row in rows]
    left = ([number for number in side if number not in gone] for side in (trained, held))
    assert job.read(write(tmp_path / name, changed)) == (*left, "fewer")
    assert job.read(write(tmp_path / name, rows)) == (trained, held, "more"), "they are back"


def test_equal_rows_stay_as_many_on_each_side(tmp_path: Path) -> None:
    job, rows = Job(), visits([1, 2, 3] * 20)
    trained, held, _ = job.read(write(tmp_path / "t.csv", rows))
    assert job.read(write(tmp_path / "t.csv", rows * 2)) == (trained, held, "more")


def test_other_data_are_refused_unless_the_operator_has_bound_them(tmp_path: Path) -> None:
    job, path = Job(), tmp_path / "t.sqlite"
    trained, held, _ = job.read(write(path, visits(range(100))))
    with pytest.raises(RowsGone, match="most have been changed"):
        job.read(write(path, visits(range(90, 190))))
    fewer = job.read(write(path, visits(range(100)), "select * from visits where id > 9"))
    assert fewer == (*([number for number in side if number > 9] for side in (trained, held)), "fewer")
    other = write(path, visits(range(200, 300)), "select id, y from visits")
    assert job.read(other) == job.read(other) == (*Job().read(other)[:2], "other")


def test_a_damaged_list_is_refused(tmp_path: Path) -> None:
    job = Job()
    job.read(data := write(tmp_path / "t.csv", visits(range(10))))
    with pytest.raises(RowsGone, match="damaged"):
        JobRows(data, job.stored[:-3])


def test_a_folder_keeps_its_files(tmp_path: Path) -> None:
    def save(name: str, shade: int) -> None:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        Image.new("L", (2, 2), shade).save(tmp_path / name)

    for number in range(30):
        save(f"{'ab'[number % 2]}/{number}.bmp", number)
    (tmp_path / "a/damaged.bmp").write_text("x")
    job = Job("path", {"label": ["a", "b"]}, may_want_paths=True)
    trained, held, _ = job.read(data := LocalData(str(tmp_path), holdout=0.3))
    assert job.read(data) == (trained, held, "")
    for number in range(30, 90):
        save(f"{'abc'[number % 3]}/{number}.bmp", number)
    assert job.read(data) == (trained, held, "more")
    save(held[0], 255)
    Path(trained[0]).unlink()
    assert job.read(data) == (trained[1:], held[1:], "fewer")


def test_idx_files_must_stay_as_they_were(tmp_path: Path) -> None:
    job, data = Job("label"), LocalData(str(tmp_path))
    write_pair(tmp_path, "train", 50)
    assert job.read(data) == job.read(data)
    write_pair(tmp_path, "train", 51)
    with pytest.raises(RowsGone):
        job.read(data)


@pytest.mark.parametrize("options", [{}, {"group_column": "ward"}])
def test_each_cycle_takes_the_new_rows_and_keeps_known_rows_and_groups_on_their_side(options, tmp_path):
    job, sides = Job(**options), (set(), set())
    for cycle in range(1, 9):
        rows = [(number, f"w{Random(number).randrange(5 + number // 8)}", "a") for number in range(40 * cycle)]
        Random(cycle).shuffle(rows)
        data = replace(write(tmp_path / "t.csv", rows), cycle=cycle)
        counted = JobRows(data, job.stored)
        read_local_data(data, {}, rows=counted, **options)
        trained, held, _ = job.read(data)
        assert (counted.added, len(trained + held)) == (40, len(rows))
        for side, numbers in zip(sides, (trained, held), strict=True):
            side |= {row[1 if options else 0] for row in rows if row[0] in numbers}
        assert sides[0].isdisjoint(sides[1])
        write(tmp_path / "t.csv", [*rows, (9999, "w0", "a")])
        assert job.read(data)[:2] == (trained, held), "a row that comes during a cycle waits for the next"


def test_the_hold_out_of_a_time_series_moves_on_with_each_cycle(tmp_path):
    job = Job(time_column="id")
    job.read(replace(write(tmp_path / "t.csv", visits(range(50))), cycle=1))
    trained, held, _ = job.read(replace(write(tmp_path / "t.csv", visits(range(40, 140))), cycle=2))
    assert (trained, held) == ([*range(40, 110)], [*range(110, 140)])
