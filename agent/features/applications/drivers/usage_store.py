"""The site's own ledgers of usage, and its copies of those of other sites, in an SQLite file."""

import os
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from operator import add
from pathlib import Path
from typing import Any, Final

from agent.drivers.database.sqlite_files import (
    BROKEN_PAGES,
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    check_pages,
    open_copy,
    open_store,
    set_aside,
)
from agent.features.applications.logic.usage.departures import MARK_GAP
from agent.features.applications.logic.usage.query import KEPT_DAYS, UsageQuery
from agent.features.applications.logic.usage.sums import sum_page
from agent.foundation.errors import Malformed, Refused, StoreFault
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.usage_records import (
    FIGURES,
    LEDGER_ID_BYTES,
    LEDGER_S,
    ROWS_MAX,
    Cursor,
    Figures,
    Ledger,
    LedgerHead,
    LedgerPart,
    RowKey,
    UsageSums,
)

KEPT_S: Final = (KEPT_DAYS + 2) * 86_400 + LEDGER_S
"""From the start of a ledger. Two more days allow for time zones."""
_KEY: Final = "start, application, model, requested_model, served_by, outcome"
_SCHEMA: Final = f"""
CREATE TABLE IF NOT EXISTS usage_ledgers (number INTEGER PRIMARY KEY, id UNIQUE, head, checksum);
CREATE TABLE IF NOT EXISTS usage_rows (
    ledger INTEGER REFERENCES usage_ledgers ON DELETE CASCADE, {_KEY}, sequence, {", ".join(FIGURES)}, checksum,
    PRIMARY KEY (ledger, {_KEY})) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS by_sequence ON usage_rows (ledger, sequence);
"""
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.EVERY_COMMIT,
    on_damage=OnDamage.START_ANEW,
    schema=_SCHEMA,
    pragmas=("wal_autocheckpoint = 256", "foreign_keys = ON", "secure_delete = ON"),
    damage_codes=BROKEN_PAGES,
)
_NUMBER: Final = "(SELECT number FROM usage_ledgers WHERE id = ?)"
_ROWS: Final = f"SELECT * FROM usage_rows WHERE ledger = {_NUMBER}"  # noqa: S608 - constants
_ROW: Final = f"{_ROWS} AND ({_KEY}) = (?, ?, ?, ?, ?, ?)"
_PUT_ROW: Final = f"REPLACE INTO usage_rows VALUES ({_NUMBER}{', ?' * (len(FIGURES) + 8)})"  # noqa: S608
_PUT_HEAD: Final = """
INSERT INTO usage_ledgers VALUES (NULL, ?, ?, ?)
ON CONFLICT DO UPDATE SET head = excluded.head, checksum = excluded.checksum
"""
_MATCHING: Final = "? IN ('', application) AND ? IN ('', model)"


class DamagedUsage(StoreFault):
    """The file is no intact database."""


class UsageStore:
    """Creates its file at the first write. The methods block, are for one thread, and raise ``StoreFault``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None
        self._heads: dict[bytes, LedgerHead] = {}
        self._own_ids: dict[Ledger, bytes] = {}
        """The ledgers that this object has begun. It writes to no others."""

    def list_heads(self) -> list[LedgerHead]:
        """Return all ledgers."""
        if self._database is None and not self._path.exists():
            return []
        with self._transaction():
            return list(self._heads.values())

    def add(self, counted: Mapping[Ledger, Mapping[RowKey, Figures]], now: float) -> None:
        """Add all of these figures or none. The ledgers have no id yet."""
        with self._transaction() as database:
            for draft, rows in counted.items():
                head = self._find_own_head(draft)
                if draft.labels or draft.has_floor:
                    self._write_receipt(database, head.ledger)
                changed = []
                for sequence, (key, figures) in enumerate(rows.items(), head.sequence + 1):
                    found = database.execute(_ROW, (head.ledger.id, *key))
                    total = figures
                    for _, _, before in map(_read_row, found):
                        total = tuple(map(add, before, figures))
                    changed.append((key, sequence, total))
                self._put(database, LedgerHead(head.ledger, head.sequence + len(rows), int(now)), changed)

    def read_part(self, ledger: bytes, after: int, rows_max: int = ROWS_MAX) -> LedgerPart:
        """Return the next rows for a copy that has the sequence number ``after``."""
        with self._transaction() as database:
            head = self._get_head(ledger)
            found = database.execute(f"{_ROWS} AND sequence > ? ORDER BY sequence LIMIT ?", (ledger, after, rows_max))
            rows = tuple(map(_read_row, found))
        if len(rows) == rows_max:
            (start, *_), sequence, _ = rows[-1]
            if sequence < head.sequence:
                head = LedgerHead(head.ledger, sequence, start)
        return LedgerPart(head, after, rows)

    def merge(self, parts: Iterable[LedgerPart]) -> tuple[int, ...]:
        """Take the parts that continue what is here, and return the sequence number of each ledger afterwards."""
        sequences = []
        with self._transaction() as database:
            for part in parts:
                ledger = part.head.ledger
                own = self._heads.get(ledger.id, LedgerHead(ledger, 0, 0))
                if own.ledger == ledger and part.after <= own.sequence < part.head.sequence:
                    self._put(database, part.head, part.rows)
                    own = part.head
                sequences.append(own.sequence)
        return tuple(sequences)

    def merge_store(self, other: "UsageStore") -> None:
        """Take what only the other store has. Repeating it adds nothing."""
        sequences = {head.ledger.id: head.sequence for head in self.list_heads()}
        for head in other.list_heads():
            sequence = sequences.get(head.ledger.id, 0)
            while sequence < head.sequence:
                part = other.read_part(head.ledger.id, sequence)
                self.merge([part])
                sequence = part.head.sequence

    def list_applications(self, ledger: bytes, query: UsageQuery) -> list[str]:
        """Return those of a ledger that match the query's application and model, on whatever day."""
        statement = f"{_ROWS} AND {_MATCHING} GROUP BY application"
        with self._transaction() as database:
            found = database.execute(statement, (ledger, query.application, query.model))
            return [application for (_, application, *_), _, _ in map(_read_row, found)]

    def sum_rows(self, query: UsageQuery, ledgers: Sequence[bytes], after: Cursor | None = None) -> UsageSums:
        """Return one page of the sums over these ledgers. Each row is in one page, also while the site writes."""
        statement = f"{_ROWS} AND ({_KEY}) > (?, ?, ?, ?, ?, ?) AND start < ? AND {_MATCHING} ORDER BY {_KEY}"

        def read(cursor: sqlite3.Cursor) -> Iterator[tuple[Ledger, RowKey, Figures]]:
            for ledger_id in sorted(ledgers):
                if after and ledger_id < after[0]:
                    continue
                ledger = self._get_head(ledger_id).ledger
                first = after[1] if after and ledger_id == after[0] else (query.start, "", "", "", "", "")
                cursor.execute(statement, (ledger_id, *first, query.end, query.application, query.model))
                for key, _, figures in map(_read_row, cursor):
                    yield ledger, key, figures

        with self._transaction() as database, closing(database.cursor()) as cursor:
            return sum_page(query, read(cursor))

    def expire(self, now: float) -> None:
        """Delete old ledgers, but only if enough newer ones exist: a clock that is years ahead must not erase all."""
        starts = sorted({head.ledger.start for head in self.list_heads()}, reverse=True)
        expired = {start for start in starts[KEPT_S // LEDGER_S + 1 :] if start < now - KEPT_S}
        self.keep_only(lambda ledger: ledger.start not in expired or ledger.gap == MARK_GAP)

    def keep_only(self, is_kept: Callable[[Ledger], bool]) -> None:
        """Erase the other ledgers, with their receipts."""
        ledgers = [head.ledger for head in self.list_heads()]
        unwanted = {ledger.id for ledger in ledgers if not is_kept(ledger)}
        erased = [(ledger.id,) for ledger in ledgers if ledger.id in unwanted or ledger.receipt_for in unwanted]
        if erased:
            with self._transaction() as database:
                database.executemany("DELETE FROM usage_ledgers WHERE id = ?", erased)
            self.close()  # which empties SQLite's log

    def check(self) -> None:
        """Read the whole file, and raise ``DamagedUsage`` unless it is intact."""
        with self._transaction() as database:
            check_pages(database)
            for row in database.execute("SELECT * FROM usage_rows"):
                _read_row(row)

    def copy_to(self, path: Path) -> None:
        """Write a checked copy of the file as of one moment."""
        self.check()
        with self._transaction() as database, closing(open_copy(path)) as copy:
            database.backup(copy)

    def set_aside(self) -> None:
        """Rename a damaged file, so that a new one begins."""
        self.close()
        set_aside(self._path, FORMAT)

    def close(self) -> None:
        """Close the file until it is needed again."""
        if self._database is not None:
            self._database.close()
        self._database = None

    def _get_head(self, ledger: bytes) -> LedgerHead:
        if ledger not in self._heads:
            raise Refused("the site no longer has that part of the usage")
        return self._heads[ledger]

    def _find_own_head(self, draft: Ledger) -> LedgerHead:
        head = self._heads.get(self._own_ids.get(draft, b""))
        if head is None:  # also after damage, because other sites have the former ledger
            self._own_ids[draft] = os.urandom(LEDGER_ID_BYTES)
            head = LedgerHead(replace(draft, id=self._own_ids[draft]), 0, 0)
        return head

    def _write_receipt(self, database: sqlite3.Connection, ledger: Ledger) -> None:
        head = self._find_own_head(replace(ledger, id=b"", labels=(), has_floor=False, receipt_for=ledger.id))
        if not head.sequence:
            self._put(database, LedgerHead(head.ledger, 1, ledger.start), ())

    def _put(self, database: sqlite3.Connection, head: LedgerHead, rows: Iterable[tuple[RowKey, int, Figures]]) -> None:
        packed = pack(head)
        database.execute(_PUT_HEAD, (head.ledger.id, packed, _compute_checksum((head.ledger.id, packed))))
        for key, sequence, figures in rows:
            cells = (*key, sequence, *figures)
            database.execute(_PUT_ROW, (head.ledger.id, *cells, _compute_checksum(cells)))
        self._heads[head.ledger.id] = head

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            if self._database is None:
                self._database = open_store(self._path, FORMAT)
                rows = map(_check_cells, self._database.execute("SELECT * FROM usage_ledgers"))
                self._heads = {ledger: unpack(LedgerHead, packed) for ledger, packed in rows}
            with self._database:
                yield self._database
        except (sqlite3.Error, UnicodeDecodeError, Malformed, OSError) as error:
            self.close()  # the heads are then read again
            what = "the usage of applications cannot be read or stored"
            if FORMAT.is_damage(error):
                mend = f"stop the agent, and move {self._path.name} out of the state directory"
                raise DamagedUsage(what, why=str(error), mend=mend) from error
            raise StoreFault(what, why=str(error), mend="check the site's disk") from error


def _compute_checksum(cells: tuple[object, ...]) -> int:
    """SQLite does not notice a changed number, which would end up on an invoice."""
    return zlib.crc32(ascii(cells).encode())


def _check_cells(row: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a row without its ledger's number and its checksum."""
    cells = row[1:-1]
    if _compute_checksum(cells) != row[-1]:
        raise DamagedContent("a row differs from its checksum")
    return cells


def _read_row(row: tuple[Any, ...]) -> tuple[RowKey, int, Figures]:
    start, application, model, requested, served_by, outcome, sequence, *figures = _check_cells(row)
    return (start, application, model, requested, served_by, outcome), sequence, tuple(figures)
