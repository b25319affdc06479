"""A store is opened as its format declares."""

import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from agent.drivers.database import store_schema
from agent.drivers.database.sqlite_files import NewerStore, open_existing, open_store
from agent.features.learning.drivers import sample_store
from agent.features.streams.drivers import outbox, totals_store
from agent.features.web_ui.drivers import history_file
from agent.foundation.errors import StoreFault


@pytest.mark.parametrize(
    ("store", "expected"),
    [
        (store_schema, {"journal_mode": "wal", "synchronous": 2, "locking_mode": "exclusive"}),
        (outbox, {"journal_mode": "wal", "synchronous": 1, "locking_mode": "exclusive"}),
        (totals_store, {"journal_mode": "wal", "synchronous": 1, "foreign_keys": 1}),
        (sample_store, {"journal_mode": "delete", "synchronous": 2, "secure_delete": 1, "auto_vacuum": 1}),
        (history_file, {"journal_mode": "delete", "synchronous": 2}),
    ],
)
def test_each_store_has_its_durability(tmp_path, store, expected):
    with closing(open_store(tmp_path / "store", store.FORMAT)) as database:
        assert {name: database.execute(f"PRAGMA {name}").fetchone()[0] for name in expected} == expected


def test_the_store_of_a_later_release_is_refused_and_left_as_it_is(tmp_path):
    path = tmp_path / outbox.FILE_NAME
    open_store(path, replace(outbox.FORMAT, version=1)).close()
    content = path.read_bytes()
    with pytest.raises(StoreFault, match="newer Atoll"):
        outbox.Outbox(tmp_path).last_id()
    with pytest.raises(NewerStore):
        open_existing(path, outbox.FORMAT)
    assert path.read_bytes() == content


def test_a_missing_or_locked_store_is_not_damaged(tmp_path):
    path = tmp_path / "a?b#c%20"
    with pytest.raises(sqlite3.Error) as missing:
        open_existing(path, outbox.FORMAT)
    with closing(open_store(path, outbox.FORMAT)), pytest.raises(sqlite3.Error, match="locked") as locked:
        open_existing(path, outbox.FORMAT, timeout_s=0)
    assert not outbox.FORMAT.is_damage(missing.value)
    assert not outbox.FORMAT.is_damage(locked.value)


def test_an_emptied_store_is_logged_and_a_new_one_is_not(tmp_path, caplog):
    path = tmp_path / "store"
    open_store(path, sample_store.FORMAT).close()
    assert not caplog.text
    path.write_bytes(b"")
    open_store(path, sample_store.FORMAT).close()
    assert "was empty" in caplog.text


def test_emptied_totals_are_not_backed_up_as_if_nothing_was_counted(tmp_path):
    path = tmp_path / "totals.db"
    path.touch()
    with totals_store.existing_totals(path) as store, pytest.raises(totals_store.DamagedTotals, match="is empty"):
        store.copy()
    assert not path.read_bytes()


def test_an_emptied_outbox_is_set_aside(tmp_path):
    (tmp_path / outbox.FILE_NAME).touch()
    with closing(outbox.Outbox(tmp_path)) as events:
        with pytest.raises(StoreFault, match="is empty"):
            events.last_id()
        assert events.damaged_path.exists()
        events.last_id()


def test_a_failed_or_interrupted_creation_is_not_damage(tmp_path):
    path = tmp_path / "store"
    with pytest.raises(sqlite3.Error, match="full"):
        open_store(path, replace(history_file.FORMAT, pragmas=("max_page_count = 1",)))
    open_store(path, history_file.FORMAT).close()
    path.write_bytes(b"")
    (tmp_path / "store-journal").touch()
    open_store(path, history_file.FORMAT).close()
