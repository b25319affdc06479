"""Moves the older entries of the audit log from the database into files, and deletes entries by their age.

Every start checks the whole database, and every backup copies it, so it keeps only the latest entries. A segment is on
disk before its rows are deleted. An entry is therefore in one of the two places at any time, and often in both.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile
from operator import attrgetter
from pathlib import Path
from typing import Final

from agent.drivers.database.audit_segments import (
    Row,
    Segment,
    list_segments,
    mark_of,
    read_segment,
    set_aside,
    write_segment,
)
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Delete
from agent.foundation.errors import Corruption
from agent.foundation.ids import SiteId, short
from agent.logic.audit.hash_chain import decoded

RECENT_ENTRIES: Final = 500_000
"""The database keeps so many, in about 200 MB."""
SEGMENT_ENTRIES: Final = 10_000
"""A reader has one segment in memory."""
PAGE_ROWS: Final = 1000
"""Rows that the store's thread reads or deletes at once, in about 10 ms."""

_PAGE: Final = "SELECT sequence, entry, hash FROM audit WHERE sequence > ? ORDER BY sequence LIMIT ?"


class AuditArchive:
    """The beginning of this site's present log. Its methods raise ``AtollError`` or ``OSError``."""

    def __init__(self, store: Store, site: SiteId, folder: Path) -> None:
        """Call ``load`` before any entry is added to the log."""
        self._store, self._site, self._folder = store, site, folder
        self._own: list[Segment] = []
        self._opened: tuple[Segment, list[Row]] | None = None
        """The segment that a reader is in the middle of."""

    async def load(self) -> None:
        """Find the segments that the database continues. After damage or a restore, its log may be another one."""
        segments = await asyncio.to_thread(list_segments, self._folder)
        own = [
            segment
            for segment in segments
            if segment.owner == short(self._site) and segment.path.parent == self._folder
        ]
        oldest = await read_stored(self._store, -1, 1) if own else []
        for segment in own:
            is_earlier = bool(oldest) and segment.last < _number(oldest[0])
            if is_earlier or segment.end in map(mark_of, await read_stored(self._store, segment.last - 1, 1)):
                self._own.append(segment)
            else:
                stored = await read_stored(self._store, segment.first - 1, SEGMENT_ENTRIES)
                await asyncio.to_thread(set_aside, segment, self._site, stored)

    def list_others(self) -> list[Segment]:
        """Return the segments of the site's former keys and interrupted logs, each once. Blocks."""
        own = {segment.end for segment in self._own}
        found = (segment for segment in list_segments(self._folder) if segment.end not in own)
        others = (
            segment for segment in found if segment.owner != short(self._site) or segment.path.parent != self._folder
        )
        return [*{segment.end: segment for segment in others}.values()]

    async def read_page(self, after: int, count: int) -> list[Row]:
        """Return the next rows after entry ``after``; none if the archive ends there."""
        while (place := bisect_right(self._own, after, key=attrgetter("last"))) < len(self._own):
            segment, opened = self._own[place], self._opened
            try:
                rows = opened[1] if opened and opened[0] == segment else await asyncio.to_thread(read_segment, segment)
            except FileNotFoundError:
                after = segment.last
                continue
            start = bisect_right(rows, after, key=_number)
            self._opened = (segment, rows) if start + count < len(rows) else None
            return rows[start : start + count]
        return []

    def last_before(self, at_ms: float) -> int:
        """Return a number up to which all entries are from before a time; -1 if the archive knows none."""
        earlier = takewhile(lambda segment: segment.newest_ms < at_ms, self._own)
        return max((segment.last for segment in earlier), default=-1)

    def has_since(self, at_ms: int) -> bool:
        """Whether an entry in it is from that time or later."""
        return any(segment.newest_ms >= at_ms for segment in self._own)

    async def move_old_entries(self, head: int, first_line: str) -> None:
        """Leave the database the latest entries up to ``head``. ``first_line`` is that of an export."""
        while head >= RECENT_ENTRIES + SEGMENT_ENTRIES:
            after = self._own[-1].last if self._own else -1
            await self._delete_up_to(min(after, head - 1))
            rows = await read_stored(self._store, after, 1)
            if not rows or head - _number(rows[0]) + 1 < RECENT_ENTRIES + SEGMENT_ENTRIES:
                return
            while len(rows) < SEGMENT_ENTRIES and (
                page := await read_stored(self._store, _number(rows[-1]), min(PAGE_ROWS, SEGMENT_ENTRIES - len(rows)))
            ):
                rows += page
            self._own.append(await asyncio.to_thread(write_segment, self._folder, self._site, first_line, rows))

    async def delete_before(self, at_ms: int, head: int) -> None:
        """Delete the log's beginning up to the first entry of that time. Its ``head`` stays, so that it can go on."""
        for segment in await asyncio.to_thread(self.list_others):
            if segment.newest_ms < at_ms:
                await asyncio.to_thread(segment.path.unlink, missing_ok=True)
        while self._own and self._own[0].newest_ms < at_ms:
            await self._delete_up_to(min(self._own[0].last, head - 1))
            await asyncio.to_thread(self._own[0].path.unlink, missing_ok=True)
            del self._own[0]
        while not self._own and (rows := _select_old(await read_stored(self._store, -1, PAGE_ROWS), at_ms, head)):
            await self._delete(rows)

    async def _delete_up_to(self, last: int) -> None:
        while (oldest := await read_stored(self._store, -1, 1)) and _number(oldest[0]) <= last:
            await self._delete([row for row in await read_stored(self._store, -1, PAGE_ROWS) if _number(row) <= last])

    async def _delete(self, rows: Sequence[Row]) -> None:
        await self._store.commit([Delete("audit", (row["sequence"],)) for row in rows])


async def read_stored(store: Store, after: int, count: int) -> list[Row]:
    """Return the next rows of the database after entry ``after``."""
    return await store.read(partial(_read_page, after=after, count=count))


def _read_page(database: Database, *, after: int, count: int) -> list[Row]:
    rows = database.execute(_PAGE, [after, count]).fetchall()
    return [dict(zip(("sequence", "entry", "hash"), row, strict=True)) for row in rows]


def _number(row: Row) -> int:
    return int(str(row["sequence"]))


def _select_old(rows: Sequence[Row], at_ms: int, head: int) -> list[Row]:
    """A damaged entry goes with the first old one that follows it."""
    count = 0
    for place, row in enumerate(rows, 1):
        with suppress(Corruption):
            if _number(row) >= head or decoded(row).at_ms >= at_ms:
                break
            count = place
    return [*rows[:count]]
