"""The SQLite file with a site's history: a row for each period's step and each model that had requests in it.

Nothing else depends on this file, so a damaged one is replaced. All methods block. Each opens the file anew: it is used
every few minutes, and a connection would keep its cache in between.
"""

import contextlib
import shutil
import sqlite3
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, TypeVar

from agent.drivers.database.sqlite_files import (
    BROKEN_PAGES_OR_SCHEMA,
    Durability,
    OnDamage,
    StoreFormat,
    open_store,
    set_aside,
)
from agent.drivers.system.disk_errors import as_store_fault
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import Malformed, StoreFault
from agent.wire.history_points import NO_POINT, WHOLE_SITE, Point
from agent.wire.messagepack_codec import pack, unpack

T = TypeVar("T")
Steps = Mapping[int, Mapping[str, Point]]
"""Points by the start of their step, Unix time, and by model."""


@dataclass(frozen=True, slots=True)
class Period:
    """How far back a curve goes, and how fine it is."""

    step_s: int
    steps: int
    """Number of steps, including the current step."""

    def start(self, at: float) -> int:
        """The start of the step that contains ``at``."""
        return int(at // self.step_s) * self.step_s

    def starts(self, now: float) -> range:
        """The starts of the steps up to ``now``."""
        end = self.start(now) + self.step_s
        return range(end - self.steps * self.step_s, end, self.step_s)


PERIODS: Final = {"hour": Period(60, 61), "day": Period(600, 145), "month": Period(4 * 3600, 181)}
STEP_MODELS_MAX: Final = 100
"""Models with rows of their own in one step. With ``PERIODS`` this limits the size of the file."""

_SCHEMA: Final = """CREATE TABLE IF NOT EXISTS points (
    step_s INTEGER, at INTEGER, model TEXT, point BLOB, checksum INTEGER, PRIMARY KEY (step_s, at, model)
) WITHOUT ROWID"""
# Steps go by number and not by age, or a clock that is wrong for a minute would erase everything.
_PRUNE: Final = """DELETE FROM points WHERE step_s = :step_s AND at IN (
    SELECT DISTINCT at FROM points WHERE step_s = :step_s
    ORDER BY at BETWEEN :first AND :last DESC, at DESC LIMIT -1 OFFSET :steps
)"""
_ODD_CONTENT: Final = {
    sqlite3.SQLITE_READONLY,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_TOOBIG,
}
"""A changed byte can cause these too, and little is lost if something else has."""
FORMAT: Final = StoreFormat(
    version=0,
    durability=Durability.ALL_BUT_LAST_COMMIT,
    on_damage=OnDamage.START_ANEW,
    schema=_SCHEMA,
    damage_codes=BROKEN_PAGES_OR_SCHEMA | _ODD_CONTENT,
    is_autocommit=True,
)
_MEND: Final = "free space on the disk of state_dir, and check that disk"


class HistoryFile:
    """For one thread at a time. Methods raise ``StoreFault`` if the disk refuses, and then have changed nothing."""

    def __init__(self, path: Path, site: bytes) -> None:
        """``site``: its id.

        Rows that another site wrote, such as the one that a disk image was made of, are ignored.
        """
        self._path, self._seed = path, zlib.crc32(site)

    def add(self, minutes: Steps, now: float) -> None:
        """Add the points to the steps of every period, in one transaction."""
        with as_store_fault("the history cannot be written"):
            free = shutil.disk_usage(self._path.parent).free
        if free < RESERVE_BYTES:
            why = f"the last {RESERVE_BYTES >> 20} MiB of the disk are kept for the database"
            raise StoreFault("the history is not written", why=why, mend=_MEND)

        def write(database: sqlite3.Connection) -> None:
            database.execute("BEGIN IMMEDIATE")
            for period in PERIODS.values():
                for at, points in _merged(minutes, period).items():
                    self._add_step(database, period.step_s, at, points)
                starts = period.starts(now)
                limits = {"first": starts[0], "last": starts[-1], "steps": period.steps}
                database.execute(_PRUNE, {"step_s": period.step_s, **limits})
            database.execute("COMMIT")

        self._use(write)

    def _add_step(self, database: sqlite3.Connection, step_s: int, at: int, points: Mapping[str, Point]) -> None:
        query = "SELECT model, point, checksum FROM points WHERE step_s = ? AND at = ?"
        stored = {model: rest for model, *rest in database.execute(query, (step_s, at))}
        for model in _admitted(points, {*stored}):
            before = self._point(step_s, at, model, *stored[model]) if model in stored else None
            packed = pack((before or NO_POINT).plus(points[model]))
            row = (step_s, at, model, packed, self._checksum(step_s, at, model, packed))
            database.execute("INSERT OR REPLACE INTO points VALUES (?, ?, ?, ?, ?)", row)

    def read(self, period: Period, model: str, now: float, unwritten: Steps) -> dict[int, Point]:
        """The points of ``period`` with the requests of ``model``, by the start of their step."""
        starts, step_s = period.starts(now), period.step_s

        def read(database: sqlite3.Connection) -> dict[int, dict[str, Point | None]]:
            found: dict[int, dict[str, Point | None]] = {}
            query = "SELECT at, model, point, checksum FROM points WHERE step_s = ? AND at BETWEEN ? AND ?"
            for at, name, *rest in database.execute(query, (step_s, starts[0], starts[-1])):
                is_wanted = name in (model, WHOLE_SITE)
                point = self._point(step_s, at, name, *rest) if is_wanted else None
                found.setdefault(at, {})[name] = point
            return found

        with as_store_fault("the history cannot be read"):
            steps = self._use(read) if self._path.exists() else {}
        for at, points in _merged(unwritten, period).items():
            step = steps.setdefault(at, {})
            for name in _admitted(points, {*step}):
                step[name] = (step.get(name) or NO_POINT).plus(points[name])
        found = ((at, _of_model(steps[at], model)) for at in starts if at in steps)
        return {at: point for at, point in found if point is not None}

    def _checksum(self, step_s: int, at: int, model: str, packed: bytes) -> int:
        """Return a checksum for a row.

        SQLite does not notice changed bytes in a row, which would be drawn as a spike.
        """
        return zlib.crc32(f"{step_s} {at} {model} ".encode() + packed, self._seed)

    def _point(self, step_s: int, at: int, model: str, packed: object, check: int) -> Point | None:
        if isinstance(packed, bytes) and self._checksum(step_s, at, model, packed) == check:
            with contextlib.suppress(Malformed):
                return unpack(Point, packed)
        return None

    def _use(self, work: Callable[[sqlite3.Connection], T], *, is_new: bool = False) -> T:
        try:
            with contextlib.closing(open_store(self._path, FORMAT)) as database:
                return work(database)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            if is_new or not FORMAT.is_damage(error):
                raise StoreFault(f"{self._path} cannot be used", why=str(error), mend=_MEND) from None
        with as_store_fault(f"{self._path} is damaged and cannot be quarantined"):
            set_aside(self._path, FORMAT)
        return self._use(work, is_new=True)


def _merged(minutes: Steps, period: Period) -> Steps:
    steps: dict[int, dict[str, Point]] = {}
    for at, points in minutes.items():
        step = steps.setdefault(period.start(at), {})
        for model, point in points.items():
            step[model] = step[model].plus(point) if model in step else point
    return steps


def _admitted(points: Mapping[str, Point], stored: set[str]) -> list[str]:
    """Return the models that have a row in the step or get a row now, the busiest first.

    No model ever takes the place of another, so a row never lacks earlier requests.
    """
    known = stored | {WHOLE_SITE}
    new = [model for model in points if model not in known]
    new.sort(key=lambda model: -points[model].own.count - points[model].received.count)
    room = max(0, STEP_MODELS_MAX + 1 - len(known))
    return [*(model for model in points if model in known), *new[:room]]


def _of_model(step: Mapping[str, Point | None], model: str) -> Point | None:
    """The site's point with only the requests of ``model``; they are unknown if its row is damaged or found no room."""
    whole = step.get(WHOLE_SITE)
    if whole is None or model == WHOLE_SITE:
        return whole
    found = step.get(model, NO_POINT if len(step) <= STEP_MODELS_MAX else None)
    part, counted_ms = (NO_POINT, 0) if found is None else (found, whole.counted_ms)
    return replace(whole, own=part.own, received=part.received, counted_ms=counted_ms)
