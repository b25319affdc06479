"""A newer version changes the database, and the former one comes back to it."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from agent.drivers.database import store_downgrade, store_opening
from agent.drivers.database.store import Store
from agent.drivers.database.store_downgrade import copy_for, downgrade, is_newer, replace_newer
from agent.drivers.database.store_schema import SCHEMA_VERSION
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import ConfigError

ROW = Put("meta", {"key": "boot_epoch", "value": 7})


@pytest.fixture
async def path(tmp_path: Path) -> Path:
    path = tmp_path / "atoll.db"
    store = await Store.open(path)
    await store.commit([ROW])
    await store.close()
    return path


def change(path: Path, *statements: str) -> None:
    """Do what a newer version's migration does."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        for statement in (*statements, f"PRAGMA user_version={SCHEMA_VERSION + 1}"):
            database.execute(statement)


def copy(path: Path) -> None:
    copy_for(path).write_bytes(path.read_bytes())


def epoch(path: Path) -> int:
    with closing(sqlite3.connect(path)) as database:
        (value,) = database.execute("SELECT value FROM meta WHERE key = 'boot_epoch'").fetchone()
    return int(value)


async def test_a_copy_is_kept_before_the_format_changes(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not copy_for(path).exists()
    (path.parent / f"{path.name}.7").write_text("of an earlier migration")
    for module in (store_downgrade, store_opening):
        monkeypatch.setattr(module, "SCHEMA_VERSION", SCHEMA_VERSION + 1)
    store = await Store.open(path)
    await store.close()
    monkeypatch.undo()
    assert epoch(copy_for(path)) == 7
    assert not (path.parent / f"{path.name}.7").exists()
    again = await Store.open(copy_for(path))
    await again.close()


async def test_an_older_version_says_what_it_can_open(path: Path) -> None:
    change(path)
    with pytest.raises(ConfigError, match=r"install the newer version again$"):
        await Store.open(path)
    copy(path)
    with pytest.raises(ConfigError, match=r"UTC: atoll restore .*atoll\.db\.8 --replace$"):
        await Store.open(path)


async def test_tables_that_were_not_changed_are_taken_over(path: Path) -> None:
    change(path, "CREATE TABLE later (key TEXT)", "ALTER TABLE peers ADD COLUMN mood TEXT")
    assert is_newer(path)
    staged = path.with_name("staged")
    assert downgrade(path, staged)
    replace_newer(path, staged)
    assert (epoch(path), is_newer(path)) == (7, False)
    assert is_newer(path.with_name("atoll.db.newer"))
    store = await Store.open(path)
    assert not store.findings
    await store.close()


@pytest.mark.parametrize(
    "statement", ["ALTER TABLE meta RENAME COLUMN value TO content", "UPDATE meta SET value = 8", "DROP TABLE audit"]
)
async def test_a_table_that_was_changed_is_not(path: Path, statement: str) -> None:
    change(path, statement)
    assert not downgrade(path, path.with_name("staged"))


def test_without_a_database_nothing_is_newer(tmp_path: Path) -> None:
    assert not is_newer(tmp_path / "atoll.db")
    assert not list(tmp_path.iterdir())
