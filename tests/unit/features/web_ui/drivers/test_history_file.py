"""The history's file stays bounded, and survives wrong clocks, damage and a full disk."""

import sqlite3
from pathlib import Path
from random import Random

import pytest

from agent.features.web_ui.drivers import history_file
from agent.features.web_ui.drivers.history_file import PERIODS, STEP_MODELS_MAX, HistoryFile
from agent.foundation.errors import StoreFault
from agent.wire.history_points import POINTS_MAX, WHOLE_SITE, Point, Requests

NOW = 1_800_000_000
"""The start of a step of every period."""
HOUR, DAY, MONTH = PERIODS.values()
SITE = bytes(32)


def minute(**requests: int) -> dict[str, Point]:
    whole = Point(Requests(times=(sum(requests.values()),)), counted_ms=60_000)
    return {WHOLE_SITE: whole} | {name: Point(Requests(times=(n,))) for name, n in requests.items()}


def counts(file: HistoryFile, period=HOUR, model=WHOLE_SITE, unwritten=None) -> dict[int, int | None]:
    points = file.read(period, model, NOW + 300, unwritten or {})
    return {at - NOW: point.own.count if point.counted_ms else None for at, point in points.items()}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history.db"


@pytest.fixture
def file(path: Path) -> HistoryFile:
    return HistoryFile(path, SITE)


def test_written_and_unwritten_minutes_add_up_in_every_period(file: HistoryFile, path: Path) -> None:
    assert (counts(file), path.exists()) == ({}, False)
    file.add({NOW - 60: minute(a=1), NOW: minute(a=2, b=4)}, NOW)
    file.add({NOW: minute(a=8)}, NOW)
    unwritten = {NOW: minute(b=16), NOW + 180: minute(a=32)}
    assert counts(file, HOUR, WHOLE_SITE, unwritten) == {-60: 1, 0: 30, 180: 32}
    assert counts(file, HOUR, "b", unwritten) == {-60: 0, 0: 20, 180: 0}
    assert counts(file, DAY, "a", unwritten) == {-600: 1, 0: 42}
    assert counts(file, MONTH) == {-14_400: 1, 0: 14}
    assert counts(HistoryFile(path, b"a copy of the disk")) == {}


def test_the_file_stops_growing_and_keeps_whole_periods(file: HistoryFile, path: Path) -> None:
    sizes = []
    for end in range(NOW - 8 * 200 * MONTH.step_s, NOW + 1, 200 * MONTH.step_s):
        file.add({at: minute(a=1) for length in PERIODS.values() for at in length.starts(end)}, end)
        sizes.append(path.stat().st_size)
    assert max(sizes[5:]) <= 1.1 * max(sizes[:5]) < 200_000
    for period in PERIODS.values():
        assert len(file.read(period, "a", NOW, {})) == period.steps <= POINTS_MAX


@pytest.mark.parametrize("wrong", [0, NOW + 10 * 365 * 86_400])
def test_a_clock_that_is_wrong_for_a_while_costs_only_the_oldest_steps(file: HistoryFile, wrong: int) -> None:
    file.add({at: minute(a=1) for at in MONTH.starts(NOW)}, NOW)
    file.add({wrong: minute(a=1000)}, wrong)
    file.add({NOW: minute(a=0)}, NOW)
    assert counts(file, MONTH) == {at - NOW: 1 for at in MONTH.starts(NOW)[1:]}


def test_a_model_without_room_in_a_step_has_a_gap_and_no_false_zero(file: HistoryFile) -> None:
    many = {f"m{n}": n + 1 for n in range(STEP_MODELS_MAX + 1)}
    file.add({NOW: minute(**many), NOW + 60: minute(m0=5)}, NOW)
    file.add({NOW: minute(m0=1000, m1=1)}, NOW)
    assert counts(file, HOUR, "m0", {NOW: minute(m0=1)}) == {0: None, 60: 5}
    assert counts(file, HOUR, "m1") == {0: 3, 60: 0}
    assert counts(file)[0] == sum(many.values()) + 1001


@pytest.mark.parametrize("damage", ["text", "cut", "table"])
def test_a_damaged_file_is_moved_aside(file: HistoryFile, path: Path, damage: str) -> None:
    file.add({NOW - 60: minute(a=1)}, NOW)
    if damage == "table":
        database = sqlite3.connect(path)
        database.executescript("DROP TABLE points; CREATE TABLE points (other)")
        database.close()
    else:
        path.write_bytes(b"no database" * 999 if damage == "text" else path.read_bytes()[:3000])
    file.add({NOW: minute(a=2)}, NOW)
    assert counts(file) == {0: 2}
    assert sorted(entry.name for entry in path.parent.iterdir()) == ["history.db", "history.db.damaged"]


def test_changed_bytes_give_gaps_and_never_higher_figures(file: HistoryFile, path: Path) -> None:
    file.add({at: minute(a=3) for at in HOUR.starts(NOW)}, NOW)
    sound, random = path.read_bytes(), Random(1)
    used = [at for at, byte in enumerate(sound) if byte]
    for _ in range(40):
        data = bytearray(sound)
        for at in random.sample(used, 4):
            data[at] = random.randrange(256)
        path.write_bytes(data)
        assert {*counts(file, HOUR, "a").values()} <= {3, 0, None}
        file.add({NOW + 60: minute(a=2)}, NOW + 60)
        assert {*counts(file).values()} <= {3, 2}


def test_a_full_disk_changes_nothing(file: HistoryFile, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.add({NOW: minute(a=1)}, NOW)
    connect = sqlite3.connect

    def without_room(*arguments, **options) -> sqlite3.Connection:
        database = connect(*arguments, **options)
        database.execute("PRAGMA max_page_count = 1")
        return database

    monkeypatch.setattr(sqlite3, "connect", without_room)
    with pytest.raises(StoreFault, match="is full"):
        file.add({at: minute(a=1, b=2, c=3) for at in HOUR.starts(NOW)}, NOW)
    monkeypatch.setattr(history_file, "RESERVE_BYTES", 1 << 60)
    with pytest.raises(StoreFault, match="kept for the database"):
        file.add({NOW: minute(a=1)}, NOW)
    assert (counts(file), [*path.parent.iterdir()]) == ({0: 1}, [path])
