"""A restore loses neither the backup's totals nor this machine's, and counts nothing twice."""

from contextlib import closing

import pytest

from agent.daemon.state.restored_totals import restore_totals
from agent.drivers.database.totals_store import Batch, TotalsStore
from agent.logic.streams.totals import Quarter, Series, Totals

DOOR = Series("people", "door", "line", "in")


def count(path, times, residency=()):
    """One person enters in the minute after each time."""
    with closing(TotalsStore(path)) as store:
        store.add([])
        for at in times:
            totals = Totals(seen=[(at, at + 60)])
            totals.quarters[at // 900 * 900] = Quarter(entered=1)
            store.add([Batch({DOOR: totals}, residency)])


def restore(path):
    """Return the persons and the minutes seen after restoring a backup that has two of each."""
    staged = path.with_name("staged")
    count(staged, [0, 900], ["DE"])
    assert "NOT" not in restore_totals(staged, path)
    staged.unlink(missing_ok=True)
    with closing(TotalsStore(path)) as store:
        assert ("DE",) in store.residencies()[DOOR]
        totals = store.read(DOOR, 0, 9000)
    persons = sum(quarter.entered for quarter in totals.quarters.values())
    return persons, sum(until - since for since, until in totals.seen) / 60


@pytest.mark.parametrize("times", [[], [1500], [2700], [900, 2700], [0, 900], [0, 900, 1500]])
def test_each_person_counts_once_however_often_a_backup_is_restored(tmp_path, times):
    path = tmp_path / "totals.db"
    count(path, times)
    expected = len({0, 900, *times})
    assert restore(path) == (expected, expected)
    assert restore(path) == (expected, expected)


@pytest.mark.parametrize("content", [b"", bytes(4096)], ids=["empty", "zeros"])
def test_damaged_totals_give_way_to_the_backup(tmp_path, content):
    path = tmp_path / "totals.db"
    path.write_bytes(content)
    assert restore(path) == (2, 2)
    assert (tmp_path / "totals.db.damaged").read_bytes() == content
