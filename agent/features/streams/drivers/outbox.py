"""The events of a site's streams, in an SQLite file of their own. Only one thread may call the methods.

An event waits until its sink has taken it, and then stays for readers that resume by id. Room is made first from events
that wait for no sink, and then from the oldest that do, which count as dropped.

Ids only grow. The name of an empty file reserves them, so they outlive a damaged database, and renaming needs no disk
space. They also catch up with the clock, in microseconds, which covers a site that is restored without this folder.
Ages are measured in running time, so that setting the clock expires nothing.
"""

import os
import shutil
import sqlite3
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final, LiteralString, NamedTuple, TypeAlias
from zlib import crc32

from agent.drivers.database.sqlite_files import (
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    damaged_path,
    open_existing,
    open_store,
    set_aside,
)
from agent.drivers.system import clock
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.state_files import remove_file
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import StoreFault

BYTES_MAX: Final = 256 << 20
"""About 700,000 events of a tracker."""
BYTES_MIN: Final = 1 << 20
"""The file may grow to this size even if the disk is nearly full."""
FREE_BYTES_MIN: Final = 2 * RESERVE_BYTES
"""With less free space the file stops growing, well before the site's database is short of room."""
AGE_S_MAX: Final = 7 * 86400.0
BATCH_EVENTS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 64 << 10
"""Web frameworks refuse bodies from 100 kB on."""
SEARCHED_BYTES_MAX: Final = 4 << 20
"""How far ``latest`` looks back, while new events wait: about 15,000 events of a tracker."""
_PAGE_BYTES: Final = 4096
_SPARE_BYTES: Final = 8 * _PAGE_BYTES
"""For the pages that an insertion splits."""
_IDS_RESERVED: Final = 100_000
_IDS_BEHIND_MAX: Final = 3600 * 10**6
_CLOCK_ID_MAX: Final = 1 << 52
"""Keeps ids exact in JavaScript, whatever the clock says."""
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS events (
    id INTEGER PRIMARY KEY, stream TEXT, sink TEXT, label TEXT, running_s REAL, checksum INTEGER, body BLOB);
CREATE INDEX IF NOT EXISTS by_stream ON events (stream);
CREATE INDEX IF NOT EXISTS by_sink ON events (sink);
CREATE TABLE IF NOT EXISTS lost (stream TEXT PRIMARY KEY, id INTEGER) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS note_loss AFTER DELETE ON events BEGIN
    INSERT INTO lost VALUES (old.stream, old.id) ON CONFLICT (stream) DO UPDATE SET id = max(id, excluded.id);
END;
"""
"""``lost`` has each stream's newest deleted event. Its row without a name says where the file's knowledge begins."""
FILE_NAME: Final = "outbox.db"
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.UP_TO_CHECKPOINT,
    on_damage=OnDamage.START_ANEW,
    schema=_SCHEMA,
    pragmas=(f"page_size = {_PAGE_BYTES}", "wal_autocheckpoint = 256", f"journal_size_limit = {2 << 20}"),
    is_exclusive=True,
)
_COUNT_WAITING: Final = "SELECT sink, count(*) FROM events WHERE sink > '' GROUP BY sink"
_NOTE_BEGINNING: Final = "INSERT OR IGNORE INTO lost SELECT '', coalesce(min(id) - 1, ?) FROM events"
_MARK_TAKEN: Final = "UPDATE events SET sink = '' WHERE sink = ? AND id <= ?"

LabelledStream: TypeAlias = tuple[str, Sequence[str]]
"""A stream's name, and the residency label of one of its sources."""


class Event(NamedTuple):
    """A stored event."""

    id: int
    stream: str
    sink: str
    """The sink that it waits for; empty if there is none."""
    label: tuple[str, ...]
    """Residency label of its source."""
    body: bytes
    """A JSON object on one line."""


class Outbox:
    """Opens its file when needed. A method raises ``StoreFault`` if the disk refuses, and may be called again."""

    def __init__(
        self,
        folder: Path,
        bytes_max: int = BYTES_MAX,
        wall_s: Callable[[], float] = clock.wall_s,
        monotonic_s: Callable[[], float] = clock.monotonic_s,
    ) -> None:
        self.path = folder / FILE_NAME
        self.damaged_path = damaged_path(self.path)
        self.bytes_max = bytes_max
        self.used_bytes = self.dropped = self.damages = 0
        self.waiting: Counter[str] = Counter()
        """Events by sink."""
        self._wall_s, self._monotonic_s = wall_s, monotonic_s
        self._database: sqlite3.Connection | None = None
        self._taken: dict[str, int] = {}
        """The last id that each sink has taken, so that delivery goes on while the disk refuses writes."""
        self._last_id = self._reserved = self._synced_id = 0
        self._started_at = 0.0

    def add(self, stream: str, sink: str, label: Sequence[str], bodies: Sequence[bytes]) -> None:
        """Store JSON objects that are not empty, each with a new ``id`` as its first key."""
        self._write(lambda: self._add(stream, sink, label, bodies))

    def _write(self, change: Callable[[], None]) -> None:
        try:
            change()
        except StoreFault:  # a damaged file is out of the way now, and a checkpoint frees the write-ahead log
            self.maintain()
            change()

    def _add(self, stream: str, sink: str, label: Sequence[str], bodies: Sequence[bytes]) -> None:
        with self._opened() as database:
            self._make_room(database, 2 * sum(map(len, bodies)) + _SPARE_BYTES)
            with database:
                for body in bodies:
                    number = self._next_id()
                    whole = b'{"id":%d,%b' % (number, body[1:])
                    row = number, stream, sink, ",".join(label), self._running_s(), crc32(whole), whole
                    database.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, ?)", row)
            self.waiting[sink] += len(bodies) if sink else 0

    def adopt(self, sink: str, streams: Collection[LabelledStream], known_sinks: Collection[str]) -> int:
        """Give a sink the events of these streams that wait for an unknown sink, and return their number."""
        move = "UPDATE events SET sink = ? WHERE sink = ? AND id > ? AND stream = ? AND label = ?"
        moved: Counter[str] = Counter()
        with self._opened() as database, database:
            if unknown := [name for name in +self.waiting if name not in known_sinks]:
                # The sink will start again at a lower id, so what it has taken must be on disk.
                database.execute(_MARK_TAKEN, (sink, self._taken.get(sink, 0)))
            for name in unknown:
                rows = [(sink, name, self._taken.get(name, 0), stream, ",".join(label)) for stream, label in streams]
                moved[name] = database.executemany(move, rows).rowcount
        if count := moved.total():
            self._taken.pop(sink, None)
            self.waiting.subtract(moved)
            self.waiting[sink] += count
        return count

    def next_batch(self, sink: str) -> list[Event]:
        """Return the oldest events that wait for a sink."""
        with self._opened() as database:
            return _select(database, "sink = ? AND id > ?", sink, self._taken.get(sink, 0))

    def acknowledge(self, sink: str, last_id: int) -> None:
        """Note that a sink has taken its events up to this one."""
        self._write(lambda: self._acknowledge(sink, last_id))

    def _acknowledge(self, sink: str, last_id: int) -> None:
        with self._opened() as database, database:
            count = "SELECT count(*) FROM events WHERE sink = ? AND id > ? AND id <= ?"
            self.waiting[sink] -= database.execute(count, (sink, self._taken.get(sink, 0), last_id)).fetchone()[0]
            self._taken[sink] = last_id
            database.execute(_MARK_TAKEN, (sink, last_id))

    def after(self, stream: str, last_id: int) -> list[Event]:
        """Return the next batch of a stream's events, delivered or not.

        They are synced first: what one reader has seen must reach the sink and other readers, also after a power cut.
        """
        with self._opened() as database:
            events = _select(database, "stream = ? AND id > ?", stream, last_id)
            if events and events[-1].id > self._synced_id:
                with Path(f"{self.path}-wal").open("rb") as log:  # SQLite holds no lock on this file
                    os.fdatasync(log)
                self._synced_id = self._last_id
            return events

    def lost_until(self, stream: str) -> int:
        """Return an id after which the outbox has all events of a stream."""
        with self._opened() as database:
            query = "SELECT CAST(max(id) AS INTEGER) FROM lost WHERE stream IN ('', ?)"
            return database.execute(query, (stream,)).fetchone()[0] or 0

    def latest(
        self, stream: str, label: Sequence[str], before: int | None, is_wanted: Callable[[bytes], bool], count: int
    ) -> list[bytes]:
        """Return the newest wanted events of a stream with this label, and with an id below ``before``."""
        query = "SELECT label, checksum, body FROM events WHERE stream = ? AND id < ? ORDER BY id DESC"
        found, size = [], 0
        with (
            self._opened() as database,
            closing(database.execute(query, (stream, before or self._last_id + 1))) as rows,
        ):
            for stored_label, checksum, body in rows:
                if not isinstance(body, bytes) or crc32(body) != checksum:
                    raise DamagedContent(f"an event of stream {stream} is damaged")
                if stored_label == ",".join(label) and is_wanted(body):
                    found.append(body)
                if len(found) == count or (size := size + len(body)) > SEARCHED_BYTES_MAX:
                    break
        return found

    def page(self, last_id: int) -> list[Event]:
        """Return the next batch of the events of all streams."""
        with self._opened() as database:
            return _select(database, "id > ?", last_id)

    def erase(self, ids: Sequence[int]) -> None:
        """Delete events, which do not count as dropped, and what the files still have of any deleted event."""
        with self._opened() as database:
            self.damaged_path.unlink(missing_ok=True)  # it cannot be searched
            for start in range(0, len(ids), BATCH_EVENTS_MAX):
                batch = ids[start : start + BATCH_EVENTS_MAX]
                self._delete(database, [event for number in batch for event in _select(database, "id = ?", number)])
            database.executescript("VACUUM; PRAGMA wal_checkpoint(TRUNCATE);")

    def last_id(self) -> int:
        """Return an id that no stored event exceeds, and every later one will."""
        with self._opened():
            return self._last_id

    def maintain(self) -> None:
        """Delete expired events, and make the others safe from a power cut."""
        with self._opened() as database:
            database.execute("PRAGMA wal_checkpoint")  # first: on a full disk, deleting needs the room in the log
            first_kept = "SELECT id FROM events WHERE running_s > ? ORDER BY id LIMIT 1"
            kept = database.execute(first_kept, (self._running_s() - AGE_S_MAX,)).fetchone()
            while expired := _select(database, "id < ?", kept[0] if kept else self._last_id + 1):
                self.dropped += self._delete(database, expired)
            self.used_bytes = _sizes(database)[1]

    def close(self) -> None:
        """Close the file."""
        if self._database is not None:
            self._database.close()
            self._database = None

    def _running_s(self) -> float:
        return self._monotonic_s() - self._started_at

    def _make_room(self, database: sqlite3.Connection, wanted_bytes: int) -> None:
        growth_max = max(0, shutil.disk_usage(self.path).free - FREE_BYTES_MIN)
        limit = min(self.bytes_max, max(BYTES_MIN, _sizes(database)[0] + growth_max))
        while _sizes(database)[1] + wanted_bytes > limit:
            if not (oldest := _select(database, "sink = ''") or _select(database, "TRUE")):
                break
            self.dropped += self._delete(database, oldest)

    def _delete(self, database: sqlite3.Connection, events: Sequence[Event]) -> int:
        """Return how many of them were waiting."""
        with database:
            database.executemany("DELETE FROM events WHERE id = ?", [(event.id,) for event in events])
        lost = Counter(event.sink for event in events if event.sink and event.id > self._taken.get(event.sink, 0))
        self.waiting.subtract(lost)
        return lost.total()

    def _clock_id(self) -> int:
        return min(int(self._wall_s() * 1e6), _CLOCK_ID_MAX)

    def _next_id(self) -> int:
        now = self._clock_id()
        number = now if now - self._last_id > _IDS_BEHIND_MAX else self._last_id + 1
        if number > self._reserved:
            mark = self.path.with_name(f"outbox.ids.{self._reserved}")
            mark.touch()
            mark.rename(mark.with_suffix(f".{number + _IDS_RESERVED}"))
            synced(mark.parent)
            self._reserved = number + _IDS_RESERVED
        self._last_id = number
        return number

    @contextmanager
    def _opened(self) -> Iterator[sqlite3.Connection]:
        try:
            yield self._database or self._open()
        except (sqlite3.DatabaseError, UnicodeDecodeError, OSError) as error:
            if FORMAT.is_damage(error):
                with suppress(OSError):  # the next call tries again
                    self._move_aside()
            mend = "check the free space and the health of the disk of state_dir"
            raise StoreFault("the outbox cannot be used", why=str(error), mend=mend) from error

    def _open(self) -> sqlite3.Connection:
        self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
        marks = (path.suffix[1:] for path in self.path.parent.glob("outbox.ids.*"))
        self._reserved = max((int(mark) for mark in marks if mark.isdecimal()), default=0)
        database = open_store(self.path, FORMAT)
        try:
            newest = database.execute("SELECT id, CAST(running_s AS REAL) FROM events ORDER BY id DESC LIMIT 1")
            last_id, running_s = newest.fetchone() or (0, 0.0)
            _select(database, "id = ?", last_id)  # a damaged id must not be continued
            self.waiting = Counter(dict(database.execute(_COUNT_WAITING)))
            self._last_id = max(self._last_id, last_id, self._reserved, self._clock_id())
            with database:
                database.execute(_NOTE_BEGINNING, (self._last_id,))
        except BaseException:
            database.close()
            raise
        self._database, self._started_at = database, self._monotonic_s() - (running_s or 0.0)
        return database

    def _move_aside(self) -> None:
        self.close()
        set_aside(self.path, FORMAT)
        self.damages += 1
        self.dropped += self.waiting.total()
        self.waiting = Counter()


def read_backlog(path: Path) -> dict[str, int] | None:
    """Count the waiting events by sink while no worker runs; None if the file cannot be read."""
    try:
        with closing(open_existing(path, FORMAT, timeout_s=0)) as database:
            return dict(database.execute(_COUNT_WAITING))
    except (sqlite3.Error, UnicodeDecodeError):
        return None


def keep_only_events(folder: Path, is_allowed: Callable[[Sequence[str]], bool]) -> None:
    """Erase the events with any other residency, and damaged files, whose labels nobody can read.

    No worker may run. Raises ``sqlite3.Error`` or ``OSError`` for trouble with the disk.
    """
    path = folder / FILE_NAME
    remove_file(damaged_path(path))
    if not path.exists():
        return
    try:
        with closing(open_existing(path, FORMAT)) as database, database:
            database.text_factory = lambda text: text.decode(errors="replace")
            database.execute("PRAGMA secure_delete = ON")  # or they would stay readable in the file
            labels = database.execute("SELECT DISTINCT label FROM events WHERE label IS NOT ''").fetchall()
            for (label,) in labels:
                if not isinstance(label, str) or not is_allowed(label.split(",")):
                    database.execute("DELETE FROM events WHERE label IS ?", (label,))
            database.commit()
            database.execute("VACUUM")  # its free pages still have the events that have expired
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not FORMAT.is_damage(error):
            raise
        set_aside(path, FORMAT)
        remove_file(damaged_path(path))


def _sizes(database: sqlite3.Connection) -> tuple[int, int]:
    """Return the bytes of the file, and how many of them are in use."""
    pages, free = (database.execute(f"PRAGMA {kind}_count").fetchone()[0] for kind in ("page", "freelist"))
    return pages * _PAGE_BYTES, (pages - free) * _PAGE_BYTES


def _select(database: sqlite3.Connection, condition: LiteralString, *values: object) -> list[Event]:
    """Return a batch of the oldest events that meet a condition."""
    query = f"SELECT id, stream, sink, label, checksum, body FROM events WHERE {condition} ORDER BY id LIMIT ?"  # noqa: S608 - a literal
    events: list[Event] = []
    size = 0
    with closing(database.execute(query, (*values, BATCH_EVENTS_MAX))) as rows:
        for number, stream, sink, label, checksum, body in rows:
            if not isinstance(body, bytes) or crc32(body) != checksum or not body.startswith(b'{"id":%d,' % number):
                raise DamagedContent(f"event {number} is damaged")
            if not isinstance(label, str):
                raise DamagedContent(f"the residency of event {number} is lost")
            size += len(body)
            if events and size > BATCH_BYTES_MAX:
                break
            events.append(Event(number, stream, sink, tuple(label.split(",")) if label else (), body))
    return events
