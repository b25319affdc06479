"""The copy on disk of the inboxes of MQTT sources; ``agent.features.streams.logic.inbox`` makes and reads its entries.

Only one thread may call the methods. The file exists only while it has entries.
"""

import shutil
import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import orjson

from agent.drivers.database.sqlite_files import (
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    damaged_path,
    open_store,
    remove_logs,
    set_aside,
)
from agent.drivers.system.state_files import remove_file
from agent.features.streams.drivers.outbox import BYTES_MIN, FREE_BYTES_MIN
from agent.foundation.errors import StoreFault

_PAGE_BYTES: Final = 4096
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS inbox_entries (
    source TEXT, kind TEXT, key TEXT, checksum INTEGER, value BLOB, PRIMARY KEY (source, kind, key)) WITHOUT ROWID;
"""
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.UP_TO_CHECKPOINT,
    on_damage=OnDamage.START_ANEW,
    schema=_SCHEMA,
    pragmas=(f"page_size = {_PAGE_BYTES}", "wal_autocheckpoint = 256", f"journal_size_limit = {2 << 20}"),
    is_exclusive=True,
)
Entries = Mapping[str, Mapping[tuple[str, str], bytes | None]]
"""By source, and then by kind and key. None deletes an entry."""


class InboxStore:
    """Opens its file when needed. A method raises ``StoreFault`` if the disk refuses or the file was damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None

    def read(self) -> dict[str, dict[tuple[str, str], bytes]]:
        """Return all entries."""
        found: dict[str, dict[tuple[str, str], bytes]] = defaultdict(dict)
        if self._path.exists():
            with self._opened() as database:
                for source, kind, key, checksum, value in database.execute("SELECT * FROM inbox_entries").fetchall():
                    if not isinstance(value, bytes) or checksum != _checksum(source, kind, key, value):
                        raise DamagedContent("an entry is damaged")
                    found[source][kind, key] = value
        return dict(found)

    def write(self, entries: Entries, *, is_complete: bool = False, is_durable: bool = False) -> None:
        """Store changes in one step, which survives a kill.

        Args:
            entries: the changes.
            is_complete: nothing else remains in the file, also not in its free pages.
            is_durable: it also survives a power cut.
        """
        if is_complete and not any(entries.values()):
            self._delete()
            return
        with self._opened() as database:
            database.execute(f"PRAGMA synchronous = {'FULL' if is_durable or is_complete else 'NORMAL'}")
            # SQLite takes the present size if that is larger.
            growth_max = max(0, shutil.disk_usage(self._path).free - FREE_BYTES_MIN)
            database.execute(
                f"PRAGMA max_page_count = {max(BYTES_MIN, self._size(database) + growth_max) // _PAGE_BYTES}"
            )
            with database:
                if is_complete:
                    database.execute("DELETE FROM inbox_entries")
                rows = [(source, *key, value) for source, changes in entries.items() for key, value in changes.items()]
                database.executemany(
                    "DELETE FROM inbox_entries WHERE source = ? AND kind = ? AND key = ?",
                    (row[:3] for row in rows if row[3] is None),
                )
                database.executemany(
                    "REPLACE INTO inbox_entries VALUES (?, ?, ?, ?, ?)",
                    (
                        (source, kind, key, _checksum(source, kind, key, value), value)
                        for source, kind, key, value in rows
                        if value is not None
                    ),
                )
            if is_complete:
                database.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE);")

    def remove_damaged(self) -> None:
        """Delete a file that was set aside, because it cannot be searched."""
        with self._faults():
            remove_file(damaged_path(self._path))

    def close(self) -> None:
        """Close the file."""
        if self._database is not None:
            self._database.close()
            self._database = None

    def _delete(self) -> None:
        self.close()
        with self._faults():
            remove_logs(self._path)
            remove_file(self._path)

    @staticmethod
    def _size(database: sqlite3.Connection) -> int:
        return int(database.execute("PRAGMA page_count").fetchone()[0]) * _PAGE_BYTES

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        with self._faults():
            if self._database is None:
                self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
                self._database = open_store(self._path, FORMAT)
            yield self._database

    @contextmanager
    def _faults(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.DatabaseError, UnicodeDecodeError, OSError) as error:
            if FORMAT.is_damage(error):
                self.close()
                with suppress(OSError):  # the next call tries again
                    set_aside(self._path, FORMAT)
            mend = "check the free space and the health of the disk of state_dir"
            raise StoreFault("the inbox cannot be used", why=str(error), mend=mend) from error


def keep_only_readings(path: Path, is_allowed: Callable[[Sequence[str]], bool]) -> None:
    """Erase the readings of the sources with any other residency, and damaged files, whose labels nobody can read.

    No worker may run. Raises ``StoreFault`` for trouble with the disk.
    """
    with closing(InboxStore(path)) as store:
        try:
            sources = store.read()
        except StoreFault as error:
            if not FORMAT.is_damage(error.__cause__):
                raise
            sources = {}
        for name, entries in sources.items():
            state = entries.get(("source", ""))
            if state and (label := orjson.loads(state)["residency"]) and not is_allowed(label):
                sources[name] = {("source", ""): state}  # the session has yet to be ended at the broker
        store.write(sources, is_complete=True)
        store.remove_damaged()


def _checksum(source: object, kind: object, key: object, value: bytes) -> int:
    return crc32(value, crc32(repr((source, kind, key)).encode()))
