"""The database's tables, row hashes, migrations and check.

Each row contains a hash of its content, which is checked for all rows at start. SQLite detects a damaged page
structure, but not a flipped bit in a value, and a wrong value in a Paxos register is worse than a missing one.

Schema versions are sqlite-utils migrations, counted in ``user_version``; a file of a newer agent is refused.
"""

import hashlib
import sqlite3
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import msgpack

from agent.drivers.database.sqlite_files import Durability, OnDamage, StoreFormat
from agent.drivers.database.sqlite_utils_light_import import Database, Migrations
from agent.foundation.database_write_requests import Scalar
from agent.wire.messagepack_codec import PACKED_BYTES

ROW_HASH: Final = "row_hash"
_ROW_HASH_BYTES: Final = 8
"""Detects accidental damage, not manipulation; misses a damaged row with probability 2^-64."""


@dataclass(frozen=True)
class Table:
    """One table: its name, the number of key columns, and the columns with their types."""

    name: str
    keys: int
    columns: Mapping[str, str]
    since: int = 1
    """The schema version that introduced it."""
    outlives_damage: bool = False
    """Whether intact rows are copied from a damaged file: they are signed by their authors, or an old value is
    better than none (a boot epoch that restarts at zero would repeat nonces)."""

    @cached_property
    def insert(self) -> str:
        """SQL that writes one row; all names are constants of this module."""
        names = [*self.columns, ROW_HASH]
        marks = ", ".join("?" * len(names))
        return f"INSERT OR REPLACE INTO {self.name} ({', '.join(names)}) VALUES ({marks})"  # noqa: S608 - constants

    @cached_property
    def delete(self) -> str:
        """SQL that deletes one row."""
        where = " AND ".join(f"{name} IS ?" for name in self.key)
        return f"DELETE FROM {self.name} WHERE {where}"  # noqa: S608 - constants

    @property
    def key(self) -> tuple[str, ...]:
        """Names of the primary key's columns."""
        return tuple(self.columns)[: self.keys]

    def values(self, row: Mapping[str, Scalar]) -> tuple[Scalar, ...]:
        """Return the row in column order with its hash.

        Raises:
            AssertionError: unknown column, missing key, or wrong type: a defect in this program.
        """
        columns = self.columns
        assert row.keys() <= columns.keys(), f"table {self.name} has no column {sorted(row.keys() - columns.keys())}"
        values = tuple(map(self._typed, columns, columns.values(), map(row.get, columns)))
        return (*values, row_hash(self.name, values))

    def key_values(self, key: tuple[Scalar, ...]) -> tuple[Scalar, ...]:
        """Return the primary key as SQLite stores it; ``AssertionError`` as in ``values``."""
        assert len(key) == self.keys, f"the key of {self.name} is {self.key}"
        return tuple(self._typed(name, self.columns[name], value) for name, value in zip(self.key, key, strict=True))

    def _typed(self, name: str, kind: str, value: Scalar) -> Scalar:
        if kind == "BLOB" and type(value) is bytes:  # most values of the largest table, the audit chain
            return value
        self._assert_storable(name, value)
        if value is None:
            assert name not in self.key, f"{self.name}.{name} is part of the key and absent"
            return None
        if kind == "REAL" and isinstance(value, int):
            return float(value)
        if kind == "INTEGER" and isinstance(value, bool):
            return int(value)
        if kind == "ANY":
            assert isinstance(value, (int, float, str, bytes)), f"{self.name}.{name} is no scalar"
            return value
        expected = {"INTEGER": int, "REAL": float, "TEXT": str, "BLOB": bytes}[kind]
        assert type(value) is expected, f"{self.name}.{name} is {kind}, not {type(value).__name__}"
        return value

    @staticmethod
    def _assert_storable(name: str, value: Scalar) -> None:
        if isinstance(value, int):
            assert -(2**63) <= value < 2**63, f"{name} is beyond 64 bits"
        if isinstance(value, str):
            assert value.encode(errors="replace").decode() == value, f"{name} is not text"


def row_hash(table: str, values: tuple[Scalar, ...]) -> bytes:
    """Compute a row's hash (BLAKE2b over table name and values)."""
    packed = msgpack.packb((table, *values), use_bin_type=True, buf_size=PACKED_BYTES)
    return hashlib.blake2b(packed, digest_size=_ROW_HASH_BYTES).digest()


_TABLES = """
1  meta                1  kept  key TEXT, value ANY
1  peers               1  kept  site BLOB, record BLOB, signature BLOB, passport BLOB, seen_at REAL
1  documents           2  kept  kind TEXT, name TEXT, document BLOB
1  register            1  -     job TEXT, promised_number INTEGER, promised_proposer BLOB, accepted_number INTEGER, accepted_proposer BLOB, value BLOB
1  jobs                1  -     job TEXT, value BLOB, note TEXT
1  updates             2  -     job TEXT, round INTEGER, base BLOB, digest BLOB, samples INTEGER, metrics TEXT, state TEXT
1  rounds              2  -     job TEXT, round INTEGER, epoch INTEGER, aggregator BLOB, parameters BLOB, contributions BLOB, counted TEXT, committed_at REAL
1  tokens              1  -     id BLOB, row BLOB, expires_at REAL
1  trust               1  kept  height INTEGER, entry BLOB
1  audit               1  -     sequence INTEGER, entry BLOB, hash BLOB
1  models              1  -     key BLOB, crashes INTEGER, reason TEXT
2  overrides           2  kept  name TEXT, version TEXT, is_served INTEGER, who TEXT, at_s REAL
3  application_tokens  1  -     name TEXT, hash BLOB, scopes TEXT, created_at REAL, expires_at REAL, revoked_at REAL
4  former_documents    3  kept  kind TEXT, name TEXT, slot INTEGER, wall_ms INTEGER, count INTEGER, document BLOB
5  witnessed           1  kept  site BLOB, receipt BLOB, contradiction BLOB
5  receipts            1  kept  witness BLOB, receipt BLOB
6  once_keys           1  kept  key BLOB, sequence INTEGER
7  rollouts            1  kept  model TEXT, rollout BLOB, stage INTEGER, gate INTEGER, reason TEXT
8  tombstones          1  kept  job BLOB, content BLOB
"""  # noqa: E501 - a row of the table is one line
"""A line for each table: schema version, name, number of key columns, ``kept`` if it outlives damage, and columns.
``application_tokens`` does not, because the lost rows might include a revocation."""


def _table(line: str) -> Table:
    since, name, keys, kept, columns = line.split(maxsplit=4)
    typed = dict(column.split() for column in columns.split(", "))
    return Table(name, int(keys), typed, int(since), outlives_damage=kept == "kept")


TABLES: Final[Mapping[str, Table]] = {table.name: table for table in map(_table, _TABLES.strip().splitlines())}
"""Every table a ``Put`` or ``Delete`` may name."""

MIGRATIONS: Final = Migrations("atoll")


def _migration(since: int) -> Callable[[Database], None]:
    def create(db: Database) -> None:
        """Create the tables of one version (STRICT, so that SQLite does not convert values)."""
        for table in TABLES.values():
            if table.since != since:
                continue
            columns = ", ".join(
                f"{name} {kind}{' NOT NULL' if name in table.key else ''}" for name, kind in table.columns.items()
            )
            db.execute(
                f"CREATE TABLE {table.name} ({columns}, {ROW_HASH} BLOB NOT NULL, "
                f"PRIMARY KEY ({', '.join(table.key)})) STRICT"
            )

    return create


for _number, _name in enumerate(
    (
        "first_tables",
        "overrides",
        "application_tokens",
        "former_documents",
        "witnesses",
        "once_keys",
        "rollouts",
        "tombstones",
    ),
    start=1,
):
    MIGRATIONS(name=f"m{_number:03}_{_name}")(_migration(_number))

SCHEMA_VERSION: Final = 8
"""Number of migrations, written to ``user_version``."""

WAL_BYTES_MAX: Final = 64 << 20
"""Size to which the log is truncated after a checkpoint; its normal size is 1,000 pages (4 MiB)."""

FORMAT: Final = StoreFormat(
    version=SCHEMA_VERSION,
    durability=Durability.EVERY_COMMIT,
    on_damage=OnDamage.RESCUE,
    pragmas=(
        "foreign_keys = ON",
        "mmap_size = 0",
        "cache_size = -512",  # KiB: most rows are read once, at the start, and the kernel caches the file too
        "wal_autocheckpoint = 1000",
        f"journal_size_limit = {WAL_BYTES_MAX}",
    ),
    is_exclusive=True,
    is_autocommit=True,
)


def damage(connection: sqlite3.Connection, on_row: Callable[[Table, tuple[Scalar, ...]], None]) -> str:
    """Check the whole file; return the first problems, or an empty text.

    Args:
        connection: to the file, with migrations applied.
        on_row: called with each intact row of tables that outlive damage.
    """
    wrong: list[str] = []
    try:
        found = [str(row[0]) for row in connection.execute("PRAGMA quick_check(5)")]
        if found != ["ok"]:
            wrong.extend(found)
    except sqlite3.DatabaseError as error:
        wrong.append(str(error))
    for table in TABLES.values():
        names = ", ".join([*table.columns, ROW_HASH])
        try:
            for *row, stored in connection.execute(f"SELECT {names} FROM {table.name}"):  # noqa: S608 - constants
                values = tuple(row)
                if row_hash(table.name, values) != stored:
                    wrong.append(f"a row of table {table.name} does not match its hash")
                elif table.outlives_damage:
                    on_row(table, values)
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            wrong.append(f"table {table.name}: {error}")
    return "; ".join(wrong[:3])
