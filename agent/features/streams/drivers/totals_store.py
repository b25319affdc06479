"""The totals of a site's streams, in an SQLite file. The stream worker writes it, and others read it meanwhile."""

import math
import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import astuple
from pathlib import Path
from typing import Final, NamedTuple

from agent.drivers.database.sqlite_files import (
    BROKEN_PAGES,
    IN_MEMORY,
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    check_pages,
    open_store,
    set_aside,
)
from agent.features.streams.logic.totals import PAUSE_S_MAX, Quarter, Recording, Series, Totals, by_quarter, quarter_of
from agent.foundation.errors import StoreFault

RECORDINGS_MAX: Final = 200_000
"""Of one stream and source: as many as a watched folder may hold."""
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS series (
    id INTEGER PRIMARY KEY, stream, source, kind, name, UNIQUE (stream, source, kind, name));
CREATE TABLE IF NOT EXISTS labels (
    series INTEGER REFERENCES series ON DELETE CASCADE, label, PRIMARY KEY (series, label)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS quarters (
    series INTEGER REFERENCES series ON DELETE CASCADE, start, entered, exited, entered_s, exited_s, present,
    present_at, PRIMARY KEY (series, start)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS seen (
    series INTEGER REFERENCES series ON DELETE CASCADE, since, until, PRIMARY KEY (series, until)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS recordings (stream, source, key, done_s, dated_until, UNIQUE (stream, source, key));
CREATE INDEX IF NOT EXISTS by_date ON recordings (stream, source, dated_until);
"""
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.UP_TO_CHECKPOINT,
    on_damage=OnDamage.START_ANEW,
    schema=_SCHEMA,
    pragmas=("wal_autocheckpoint = 64", "foreign_keys = ON"),
    damage_codes=BROKEN_PAGES,  # a failed statement is too little reason to give up months of totals
)
_FORGET_RECORDINGS: Final = """
DELETE FROM recordings WHERE rowid IN (SELECT id FROM (
    SELECT rowid AS id, row_number() OVER (PARTITION BY stream, source ORDER BY rowid DESC) AS age FROM recordings
) WHERE age > ?)
"""
_ADD: Final = """
INSERT INTO quarters VALUES (?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET
    entered = entered + excluded.entered, exited = exited + excluded.exited,
    entered_s = entered_s + excluded.entered_s, exited_s = exited_s + excluded.exited_s,
    present = iif(excluded.present_at > present_at, excluded.present, present),
    present_at = max(present_at, excluded.present_at)
"""


class Batch(NamedTuple):
    """What one stream has counted on one source since its last batch."""

    totals: dict[Series, Totals]
    residency: Sequence[str] = ()
    position: tuple[str, str, Recording, float] | None = None
    """The stream and source, their file, and the second of its last frame that is included."""


class DamagedTotals(StoreFault):
    """The file is no intact database."""


class TotalsStore:
    """Opens its file when needed. The methods block, are for one thread, and raise ``StoreFault``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None

    def add(self, batches: Iterable[Batch]) -> None:
        """Store all of them or none, so that time never counts as seen without its crossings."""
        with self._transaction() as database:
            for batch in batches:
                for series, totals in batch.totals.items():
                    database.execute("INSERT OR IGNORE INTO series VALUES (NULL, ?, ?, ?, ?)", series)
                    number = _number_of(database, series)
                    database.execute("INSERT OR IGNORE INTO labels VALUES (?, ?)", (number, ",".join(batch.residency)))
                    database.executemany(_ADD, [(number, at, *astuple(part)) for at, part in totals.quarters.items()])
                    for since, until in totals.seen:
                        touching = "DELETE FROM seen WHERE series = ? AND until >= ? AND since <= ? RETURNING *"
                        spans = database.execute(touching, (number, since - PAUSE_S_MAX, until + PAUSE_S_MAX))
                        times = [since, until, *(at for _, *span in spans for at in span)]
                        database.execute("INSERT INTO seen VALUES (?, ?, ?)", (number, min(times), max(times)))
                if batch.position:
                    *run, recording, done_s = batch.position
                    row = *run, recording.key, done_s, recording.began_at + done_s if recording.is_dated else None
                    database.execute("INSERT OR REPLACE INTO recordings VALUES (?, ?, ?, ?, ?)", row)

    def mark_blind(self, stream: str, source: str, start: float, end: float, occupied_zones: Sequence[str]) -> None:
        """Take back the seen time between two Unix times, and that time in a zone as often as the zone is named."""
        unspend = "UPDATE quarters SET entered_s = max(0, entered_s - ?) WHERE series = ? AND start = ?"
        of_run = "series IN (SELECT id FROM series WHERE stream = ? AND source = ?)"
        touched = f"DELETE FROM seen WHERE {of_run} AND until > ? AND since < ? RETURNING *"  # noqa: S608 - constants
        with self._transaction() as database:
            occupied = [_number_of(database, Series(stream, source, "zone", zone)) for zone in occupied_zones]
            for number, since, until in database.execute(touched, (stream, source, start, end)).fetchall():
                rests = [(number, *rest) for rest in ((since, start), (end, until)) if rest[0] < rest[1]]
                database.executemany("INSERT INTO seen VALUES (?, ?, ?)", rests)
                for quarter, blind_s in by_quarter(max(since, start), min(until, end)):
                    database.execute(unspend, (occupied.count(number) * blind_s, number, quarter))

    def read_progress(self, stream: str, source: str, recording: Recording) -> tuple[float, list[tuple[float, float]]]:
        """Return up to which second a recording is counted, and the spans of its seconds that others have covered."""
        terms = {"stream": stream, "source": source, **recording._asdict()}
        of_run = "FROM recordings WHERE stream = :stream AND source = :source"
        others = (
            f"SELECT dated_until - done_s - :began_at AS since, dated_until - :began_at {of_run}"
            " AND :is_dated AND key != :key AND dated_until > :began_at AND since < :duration_s"
        )
        with self._transaction() as database:
            own = database.execute(f"SELECT done_s {of_run} AND key = :key", terms).fetchone()
            return own[0] if own else -math.inf, database.execute(others, terms).fetchall()

    def residencies(self) -> dict[Series, list[tuple[str, ...]]]:
        """Return each series, with every residency that its source has had while it counted."""
        found = defaultdict(list)
        with self._transaction() as database:
            query = "SELECT * FROM series LEFT JOIN labels ON labels.series = id"
            for _, *series, _, label in database.execute(query):
                if not isinstance(label, str):
                    raise DamagedContent("the residency of a series is lost")
                found[Series(*series)].append(tuple(filter(None, label.split(","))))
        return dict(found)

    def read(self, series: Series, start: float, end: float) -> Totals:
        """Return the totals between two Unix times."""
        with self._transaction() as database:
            terms = _number_of(database, series), start, end
            seen = "SELECT since, until FROM seen WHERE series = ? AND until > ? AND since < ? ORDER BY until"
            totals = Totals(seen=database.execute(seen, terms).fetchall())
            rows = database.execute("SELECT * FROM quarters WHERE series = ? AND start >= ? AND start < ?", terms)
            totals.quarters.update((at, Quarter(*figures)) for _, at, *figures in rows)
            for quarter in totals.quarters.values():  # an exit at a seam is taken back before its track has ended
                quarter.exited = max(quarter.exited, 0)
            return totals

    def first_seen_at(self, series: Series) -> float | None:
        """Return the Unix time at which the series begins."""
        first = "SELECT since FROM seen WHERE series = ? ORDER BY until LIMIT 1"
        with self._transaction() as database:
            return next((since for (since,) in database.execute(first, (_number_of(database, series),))), None)

    def expire(self, days: int) -> None:
        """Keep the latest ``days`` on which anything was counted, so that a clock that is years ahead costs one day."""
        oldest = "SELECT DISTINCT start / 86400 * 86400 FROM quarters ORDER BY 1 DESC LIMIT 1 OFFSET ?"
        with self._transaction() as database:
            database.execute(_FORGET_RECORDINGS, (RECORDINGS_MAX,))
            if start := database.execute(oldest, (days - 1,)).fetchone():
                database.execute("DELETE FROM quarters WHERE start < ?", start)
                database.execute("DELETE FROM seen WHERE until <= ?", start)
                database.execute("UPDATE seen SET since = ? WHERE since < ?", start * 2)
                database.execute("DELETE FROM series WHERE id NOT IN (SELECT series FROM quarters)")

    def keep_only(self, is_allowed: Callable[[Sequence[str]], bool]) -> None:
        """Erase the series that have any other residency."""
        forbidden = [series for series, labels in self.residencies().items() if not all(map(is_allowed, labels))]
        with self._transaction() as database:
            database.executemany("DELETE FROM series WHERE (stream, source, kind, name) = (?, ?, ?, ?)", forbidden)
            database.execute("DELETE FROM recordings WHERE source NOT IN (SELECT source FROM series)")
            database.commit()
            database.execute("VACUUM")  # or they would stay readable in the file

    def add_earlier(self, backup: "TotalsStore") -> None:
        """Add what a backup has counted before each series begins here. Repeating it adds nothing."""
        for series, residencies in backup.residencies().items():
            own = self.read(series, -math.inf, math.inf)
            earlier = _select_earlier(backup.read(series, -math.inf, math.inf), own)
            labels = [Batch({series: Totals()}, residency) for residency in residencies]
            self.add([*labels, Batch({series: earlier}, residencies[0])])
        with backup._transaction() as source, self._transaction() as database:  # noqa: SLF001 - of this class
            recordings = source.execute("SELECT * FROM recordings")
            database.executemany("INSERT OR IGNORE INTO recordings VALUES (?, ?, ?, ?, ?)", recordings)

    def check(self) -> None:
        """Read the whole file, and raise ``DamagedTotals`` unless it is intact."""
        with self._transaction() as database:
            (verdict,) = database.execute("PRAGMA quick_check(1)").fetchone()
            if verdict != "ok":
                raise DamagedContent(verdict)

    def copy(self) -> bytes:
        """Return the file as of one moment."""
        with self._transaction() as database:
            check_pages(database)
            return database.serialize()

    def set_aside(self) -> None:
        """Rename a damaged file, so that a new one begins."""
        self.close()
        set_aside(self._path, FORMAT)

    def close(self) -> None:
        """Close the file until it is needed again."""
        if self._database:
            self._database.close()
        self._database = None

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            if self._database is None:
                self._database = open_store(self._path, FORMAT)
            with self._database:
                yield self._database
        except (sqlite3.Error, UnicodeDecodeError) as error:
            self.close()
            is_damaged = FORMAT.is_damage(error)
            raise (DamagedTotals if is_damaged else StoreFault)(
                "the totals of streams cannot be read or stored",
                why=str(error),
                mend=f"stop the agent, and move {self._path.name} out of the state directory"
                if is_damaged
                else "check the site's disk",
            ) from error


def existing_totals(path: Path) -> closing[TotalsStore]:
    """Open the file without creating it."""
    return closing(TotalsStore(path if path.exists() else IN_MEMORY))


def _select_earlier(backup: Totals, own: Totals) -> Totals:
    """Return the part of a backup that precedes ``own``."""
    starts = [*own.quarters, *(quarter_of(since) for since, _ in own.seen)]
    first_quarter = min(starts, default=math.inf)
    has_begun_anew = bool(backup.seen and own.seen) and backup.seen[-1][1] < own.seen[0][0]
    if has_begun_anew and all(start <= first_quarter for start in backup.quarters):
        return backup  # each has its own part of a quarter that both have
    seen = [(since, min(until, first_quarter)) for since, until in backup.seen if since < first_quarter]
    earlier = Totals(seen=seen)
    earlier.quarters.update((start, quarter) for start, quarter in backup.quarters.items() if start < first_quarter)
    return earlier


def _number_of(database: sqlite3.Connection, series: Series) -> int | None:
    rows = database.execute("SELECT id FROM series WHERE (stream, source, kind, name) = (?, ?, ?, ?)", series)
    return next((number for (number,) in rows.fetchall()), None)
