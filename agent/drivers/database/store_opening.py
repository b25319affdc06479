"""Opens and checks the database file, and moves a damaged one aside."""

import contextlib
import os
import sqlite3
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from agent.drivers.database.sqlite_files import APPLICATION_ID, NewerStore, open_store, write_version
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store_downgrade import copy_for, keep_copy
from agent.drivers.database.store_schema import FORMAT, MIGRATIONS, SCHEMA_VERSION, TABLES, Table, damage
from agent.drivers.database.store_wal_check import log_damage
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.state_files import move_into_place
from agent.foundation.database_write_requests import Scalar
from agent.foundation.errors import ConfigError, Corruption

SALVAGE_BYTES_MAX: Final = 64 << 20
"""Limit for rows copied from a damaged file: 10,000 peers and 10,000 typical documents."""

ASIDE_MAX: Final = 1000
"""Damaged files that are kept; more mean that the disk is broken."""

FINDING: Final = "store.finding"
"""The ``meta`` row that holds a finding until it has been handled."""

_SUFFIXES: Final = ("", "-wal", "-shm", "-journal")

_Rescued = list[tuple[Table, tuple[Scalar, ...]]]


def open_examined(path: Path) -> tuple[Database, tuple[Corruption, ...]]:
    """Open or create the database at ``path``; return it with the damage that was found.

    A finding is stored in ``meta`` under ``FINDING`` and reported at each start until that row is deleted, best
    in the transaction that writes the site's new epoch.

    Raises:
        ConfigError: not an Atoll database, a newer one, or in use by another process.
        OSError, sqlite3.Error: the disk refused to open or create the file.
    """
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    if not os.access(path.parent, os.W_OK | os.X_OK):  # SQLite would only report an I/O error
        raise ConfigError(
            f"{path.parent} cannot be written",
            why="its file system is read-only, or it belongs to another user",
            mend="mount it for writing, or run the agent as the owner of its state_dir",
        )
    if path.is_symlink():
        raise ConfigError(f"{path} is a symbolic link", mend="put the database itself there")
    if not path.exists():
        was_moved = _aside(path, 1).exists()
        _make(path, [], "a start that quarantined it was interrupted" if was_moved else "")
    rescued: _Rescued = []
    database, wrong = _open(path, rescued)
    if wrong:
        if database is not None:
            with contextlib.suppress(sqlite3.Error):
                database.close()
        _move_aside(path)
        _make(path, rescued, wrong)
        database, wrong = _open(path, [])
    assert database is not None, f"a new database is damaged: {wrong}"
    assert not wrong, f"a new database is damaged: {wrong}"
    row = database.execute("SELECT value FROM meta WHERE key = ?", [FINDING]).fetchone()
    if row is None:
        return database, ()
    return database, (
        Corruption(
            "the database was damaged and has been quarantined",
            why=str(row[0]),
            mend="the site must not vote before it has a fresh epoch; check the disk, then remove "
            f"{path.name}.damaged-*",
        ),
    )


def _make(path: Path, rescued: _Rescued, reason: str) -> None:
    """Create the database under a temporary name and rename it, so that the file is never incomplete.

    Args:
        path: of the new database; must not exist.
        rescued: initial rows.
        reason: what happened to the previous file; empty if there was none.
    """
    fresh = path.with_name(path.name + ".new")
    for suffix in _SUFFIXES:
        Path(f"{fresh}{suffix}").unlink(missing_ok=True)
    os.close(os.open(fresh, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    connection = open_store(fresh, FORMAT)
    try:
        database = _wrap(connection, fresh)
        with database.atomic():
            _upgrade(database)
            if reason:
                _restore(database, rescued, reason)
    finally:
        connection.close()
    # SQLite would replay an orphaned log into the new file.
    orphan = Path(f"{path}-wal")
    if orphan.exists():
        numbers = (n for n in range(1, ASIDE_MAX) if not Path(f"{_aside(path, n)}-wal").exists())
        orphan.rename(f"{_aside(path, next(numbers, ASIDE_MAX))}-wal")
        synced(path.parent)
    move_into_place(fresh, path)


def _open(path: Path, rescued: _Rescued) -> tuple[Database | None, str]:
    """Open the database; return it with its damage. Intact rows of a damaged one are added to ``rescued``.

    Only SQLite may open the file: closing any other descriptor of it would drop SQLite's locks (POSIX advisory
    locks belong to the process).
    """
    try:
        with contextlib.ExitStack() as on_error:
            connection = open_store(path, FORMAT, timeout_s=0.0)
            on_error.callback(connection.close)
            database = _wrap(connection, path)
            _check_owner(connection, path)
            wrong = log_damage(path.with_name(path.name + "-wal"))  # locked: no other writer
            if not wrong:
                keep_copy(connection, path)
                with database.atomic():
                    _upgrade(database)
            on_error.pop_all()
    except NewerStore as error:
        raise _explain_newer(path, error.version) from None
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        name = getattr(error, "sqlite_errorname", "")
        if name.startswith(("SQLITE_BUSY", "SQLITE_LOCKED")):
            raise ConfigError(
                f"{path} is in use",
                why="another agent runs with this state_dir, or a tool has the file open",
                mend="stop it; one state_dir belongs to one agent",
            ) from None
        if FORMAT.is_damage(error):
            return None, str(error)
        raise
    except Corruption as error:
        return None, str(error)
    found = damage(connection, _Collector(rescued).take)
    return database, "; ".join(part for part in (wrong, found) if part)


class _Collector:
    """Collects rows up to ``SALVAGE_BYTES_MAX``."""

    def __init__(self, rows: _Rescued) -> None:
        self._rows = rows
        self._room = SALVAGE_BYTES_MAX

    def take(self, table: Table, values: tuple[Scalar, ...]) -> None:
        self._room -= sum(len(value) for value in values if isinstance(value, (bytes, str)))
        if self._room > 0:
            self._rows.append((table, values))


def _upgrade(database: Database) -> None:
    if MIGRATIONS.pending(database):
        MIGRATIONS.apply(database)
        write_version(database.conn, SCHEMA_VERSION)


def _wrap(connection: sqlite3.Connection, path: Path) -> Database:
    (journal_mode,) = connection.execute("PRAGMA journal_mode").fetchone()
    if journal_mode != "wal":
        raise ConfigError(
            f"{path} cannot use a write-ahead log",
            why="the file system does not support it",
            mend="put state_dir on a local disk, not on a network file system",
        )
    return Database(connection, execute_plugins=False, recursive_triggers=False)


def _check_owner(connection: sqlite3.Connection, path: Path) -> None:
    """Lock the file and check that it is an Atoll database."""
    (tables,) = connection.execute("SELECT count(*) FROM sqlite_master").fetchone()
    (application,) = connection.execute("PRAGMA application_id").fetchone()
    if not tables:
        raise Corruption("the database is empty", why="it lost its content")
    if application != APPLICATION_ID:
        raise ConfigError(
            f"{path} is not an Atoll database",
            why=f"its application id is {application}",
            mend="move it away, or set another state_dir",
        )


def _explain_newer(path: Path, version: int) -> ConfigError:
    mend = "install the newer version again"
    copy = copy_for(path)
    if copy.exists():
        made = datetime.fromtimestamp(copy.stat().st_mtime, UTC)
        mend += f", or go back to the state of {made:%Y-%m-%d %H:%M} UTC: atoll restore {copy} --replace"
    return ConfigError(
        f"{path} was written by a newer Atoll",
        why=f"its schema is version {version}, this agent knows {SCHEMA_VERSION}",
        mend=mend,
    )


def _aside(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.damaged-{number}")


def _move_aside(path: Path) -> None:
    """Rename first the file, then its log, to the first free ``<name>.damaged-<n>``.

    After a power failure in between, the next start finds only a damaged file, reports it again and moves the
    log. In the other order it would find an intact file without its log, and lose commits unnoticed.
    """
    numbers = (n for n in range(1, ASIDE_MAX) if not _aside(path, n).exists())
    number = next(numbers, None)
    if number is None:
        raise ConfigError(f"{path} was damaged {ASIDE_MAX} times", mend="replace the disk, remove the damaged files")
    for suffix in ("", "-wal"):
        with contextlib.suppress(FileNotFoundError):
            os.rename(f"{path}{suffix}", f"{_aside(path, number)}{suffix}")  # noqa: PTH104 - suffixes
        synced(path.parent)


def _restore(database: Database, rescued: _Rescued, reason: str) -> None:
    for table, values in rescued:
        row = dict(zip(table.columns, values, strict=True))
        database.conn.execute(table.insert, table.values(row))
    meta = TABLES["meta"]
    why = f"{reason}; {len(rescued)} intact rows were kept"
    database.conn.execute(meta.insert, meta.values({"key": FINDING, "value": why}))
