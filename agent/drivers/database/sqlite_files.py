"""Opens the agent's SQLite files. Each store declares a ``StoreFormat`` in its own module, beside its SQL.

The functions block, and raise ``sqlite3.Error`` or ``OSError``.
"""

import logging
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

from agent.foundation.frozen_struct import Struct

APPLICATION_ID: Final = 0x41544F4C
"""``ATOL``: identifies an Atoll database (shown by ``file(1)``)."""
IN_MEMORY: Final = Path(":memory:")
LOCK_WAIT_S: Final = 5.0
"""Longer than another process's usual transaction."""
BROKEN_PAGES: Final = frozenset({sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
BROKEN_PAGES_OR_SCHEMA: Final = BROKEN_PAGES | {sqlite3.SQLITE_ERROR}

_log = logging.getLogger("atoll.store")


class Durability(Enum):
    """What survives a power cut, with SQLite's ``journal_mode`` and ``synchronous``. All commits survive a kill."""

    EVERY_COMMIT = ("WAL", "FULL")
    UP_TO_CHECKPOINT = ("WAL", "NORMAL")
    ALL_BUT_LAST_COMMIT = ("DELETE", "FULL")


class OnDamage(Enum):
    """What becomes of a damaged file."""

    START_ANEW = auto()
    """It is set aside, and an empty one takes its place."""
    RESCUE = auto()
    """The store's module copies the intact rows into a new file."""
    REFUSE = auto()
    """It stays, and the store fails until the operator has acted."""


class StoreFormat(Struct, kw_only=True):
    """How one kind of store is opened."""

    version: int
    """Raise it only if earlier releases must refuse the file. Releases up to 0.4 check it only in ``atoll.db``."""
    durability: Durability
    on_damage: OnDamage
    schema: str = ""
    """Creates what the file lacks, at each opening. Empty: the store runs migrations, and then ``write_version``."""
    pragmas: tuple[str, ...] = ()
    damage_codes: frozenset[int] = BROKEN_PAGES_OR_SCHEMA
    is_exclusive: bool = False
    """No other process can read the file while it is open."""
    is_autocommit: bool = False
    """The store begins its transactions itself."""
    is_for_one_thread: bool = True

    def is_damage(self, error: BaseException | None) -> bool:
        """Whether the file's content has caused an error, and not a full disk, a lock or a newer release."""
        if isinstance(error, UnicodeDecodeError):  # SQLite's message quotes a damaged schema
            return True
        if not isinstance(error, sqlite3.DatabaseError) or isinstance(error, (NewerStore, sqlite3.ProgrammingError)):
            return False
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR)  # damaged text gives no code
        return code & 0xFF in self.damage_codes


class NewerStore(sqlite3.DatabaseError):
    """A later release has changed the file's schema."""

    def __init__(self, path: Path, version: int) -> None:
        super().__init__(f"{path.name} was written by a newer Atoll (schema {version}), so install that again")
        self.version = version


class DamagedContent(sqlite3.DatabaseError):
    """Damage that a store has found itself. SQLite checks only the structure of its pages."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


def open_store(path: Path, form: StoreFormat, *, timeout_s: float = LOCK_WAIT_S) -> sqlite3.Connection:
    """Open a store as its format declares, and create it if it is missing.

    SQLite takes an emptied file for a new one. That is damage here if the store begins anew; other stores have their
    own evidence of what they held.
    """
    if form.on_damage is not OnDamage.START_ANEW:
        return _set_up(path, form, timeout_s)
    if is_emptied(path):
        raise DamagedContent(f"{path.name} is empty")
    try:
        return _set_up(path, form, timeout_s)
    except sqlite3.Error:
        if is_emptied(path):  # a full disk has prevented its creation, which must not look like damage later
            with suppress(OSError):
                path.unlink()
        raise


def _set_up(path: Path, form: StoreFormat, timeout_s: float) -> sqlite3.Connection:
    was_empty = is_empty(path)
    database = sqlite3.connect(path, timeout=timeout_s, check_same_thread=form.is_for_one_thread)
    with _close_on_error(database):
        if form.is_autocommit:
            database.isolation_level = None
        if form.is_exclusive:  # before the first read, or SQLite makes a file for shared memory
            database.execute("PRAGMA locking_mode = EXCLUSIVE")
        version = _check_version(database, path, form)
        for pragma in ("trusted_schema = OFF", "cell_size_check = ON", *form.pragmas):
            database.execute(f"PRAGMA {pragma}")
        journal_mode, synchronous = form.durability.value
        database.executescript(f"PRAGMA journal_mode = {journal_mode}; PRAGMA synchronous = {synchronous};")
        if form.schema:
            database.executescript(form.schema)
            if version < form.version:
                write_version(database, form.version)
            if was_empty:
                _log.warning("a store's file was empty, so it begins anew: %s", path)
    return database


def open_existing(path: Path, form: StoreFormat, *, timeout_s: float = LOCK_WAIT_S) -> sqlite3.Connection:
    """Open the store of another process, without creating or setting up anything."""
    database = sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", timeout=timeout_s, uri=True)
    with _close_on_error(database):
        _check_version(database, path, form)
    return database


def open_copy(path: Path) -> sqlite3.Connection:
    """Open or create a working copy of any version, in autocommit mode. The caller makes it durable, if need be."""
    return sqlite3.connect(path.absolute().as_uri(), uri=True, isolation_level=None)


def check_pages(database: sqlite3.Connection) -> None:
    """Read the whole file, and raise ``sqlite3.DatabaseError`` if it is cut off or a page is broken."""
    (verdict,) = database.execute("PRAGMA quick_check(1)").fetchone()
    if verdict != "ok":
        raise DamagedContent("a page of the database is damaged")


def write_version(database: sqlite3.Connection, version: int) -> None:
    """Record the version of the file's schema."""
    database.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    database.execute(f"PRAGMA user_version = {version}")


def is_empty(path: Path) -> bool:
    """Whether the file exists, and SQLite would take it for a new one. It does that up to a size of one byte."""
    try:
        return path.stat().st_size <= 1
    except OSError:  # opening it reports the cause
        return False


def is_emptied(path: Path) -> bool:
    """Whether the file is empty, and has no journal of a first transaction that is under way or was interrupted."""
    return is_empty(path) and not Path(f"{path}-journal").exists()


def set_aside(path: Path, form: StoreFormat) -> None:
    """Rename a damaged store, which must be closed. Only the latest is kept, so that a bad disk does not fill up."""
    assert form.on_damage is OnDamage.START_ANEW, "this store must not lose its content"
    remove_logs(path)
    path.replace(damaged_path(path))
    # The log of a worker hides the path from all but the operator.
    _log.error("a store is damaged, and begins anew; atoll doctor names it and says what to do: %s", damaged_path(path))


def remove_logs(path: Path) -> None:
    """Call it before another file takes a store's place, or SQLite could replay the logs into that file."""
    for suffix in ("-wal", "-shm", "-journal"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def damaged_path(path: Path) -> Path:
    """Return where ``set_aside`` puts a store."""
    return path.with_name(f"{path.name}.damaged")


def _check_version(database: sqlite3.Connection, path: Path, form: StoreFormat) -> int:
    """Return the file's version. Without our id it is 0, so that damaged bytes do not pass for a later release."""
    (application,) = database.execute("PRAGMA application_id").fetchone()
    if application != APPLICATION_ID:
        return 0
    (version,) = database.execute("PRAGMA user_version").fetchone()
    if version > form.version:
        raise NewerStore(path, version)
    return int(version)


@contextmanager
def _close_on_error(database: sqlite3.Connection) -> Iterator[None]:
    try:
        yield
    except BaseException:
        database.close()
        raise
