"""Stores the totals of all streams: a crossing at once, and seen time every few seconds."""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar
from zlib import crc32

from agent.drivers.database.totals_store import Batch, DamagedTotals, TotalsStore
from agent.foundation.errors import StoreFault
from agent.streams.events import Event, Tracks
from agent.streams.totals import KEPT_DAYS, Tally
from agent.wire.internal.stream_messages import StreamProblem
from agent.workers.streams.sources.source import Frame

SAVE_EVERY_S: Final = 5
EXPIRE_EVERY_S: Final = 86_400
_ROUNDING_S: Final = 1e-3
UNSAVED_MAX: Final = 10_000
"""Batches that wait for a full disk, about 20 MB. Older ones are dropped, and their time becomes a gap."""

T = TypeVar("T")
_log = logging.getLogger("atoll.streams")


@dataclass(slots=True)
class _Counting:
    tally: Tally
    file: int = 0
    counted_until: float = 0.0
    """Stored with the totals, because a kill may come before the folder has saved its own position in the file."""
    residency: Sequence[str] = ()


class TotalsWriter:
    """Creates its file with the first frame of a stream that has a line or zone."""

    def __init__(self, path: Path) -> None:
        self._path, self._store, self._thread = path, TotalsStore(path), ThreadPoolExecutor(1)
        self._runs: dict[tuple[str, str], _Counting] = {}
        self._unsaved: deque[Batch] = deque(maxlen=UNSAVED_MAX)
        self._problem: StreamProblem | None = None

    def problems(self, run: tuple[str, str]) -> list[StreamProblem]:
        """Say why the totals of this stream and source are not being stored."""
        return [self._problem] if self._problem and run in self._runs else []

    async def add(
        self,
        run: tuple[str, str],
        machine: Tracks,
        frame: Frame,
        events: Sequence[Event],
        *,
        residency: Sequence[str],
        step_s: float,
        can_count: bool,
    ) -> None:
        """Count a frame of this stream and source, which was due at most ``step_s`` after the one before."""
        if not (machine.lines or machine.zones):
            return
        if (counting := self._runs.get(run)) is None:
            counting = _Counting(Tally(*run))
            with suppress(StoreFault):  # the next save reports it
                counting.file, counting.counted_until = await self._in_thread(self._store.position, *run)
            self._runs[run] = counting
        recording = frame.file and f"{frame.file} {frame.file_began_at}"
        file, at = crc32(recording.encode(errors="replace")), frame.happened_at
        is_repeated = at <= counting.counted_until + _ROUNDING_S if file == counting.file != 0 else frame.is_repeated
        # A video is read much faster than it plays, and a kill must not cost it more seen time than a camera.
        is_due = file and at // SAVE_EVERY_S != counting.counted_until // SAVE_EVERY_S
        if not is_repeated:
            counting.file, counting.counted_until = file, at
        counting.residency = residency
        counting.tally.see(machine, at, step_s, can_count=can_count)
        counting.tally.count(machine, () if frame.is_repeated else events, at, is_repeated=is_repeated)
        if not is_repeated and (is_due or any("line" in event or "zone" in event for event in events)):
            await self.save(run)

    async def run(self) -> None:
        """Save until cancelled, and then once more."""
        try:
            for running_s in itertools.count(0, SAVE_EVERY_S):
                if running_s % EXPIRE_EVERY_S == 0 and self._path.exists():
                    with suppress(StoreFault):
                        await self._in_thread(self._store.expire, KEPT_DAYS)
                await asyncio.sleep(SAVE_EVERY_S)
                await self.save(*self._runs)
        finally:
            await self.save(*self._runs)
            await self._in_thread(self._store.close)

    async def save(self, *runs: tuple[str, str]) -> None:
        """Store what these runs have counted."""
        batches = []
        for run in runs:
            counting = self._runs[run]
            if totals := counting.tally.take():
                position = (*run, counting.file, counting.counted_until) if counting.file else None
                batches.append(Batch(totals, counting.residency, position))
        if batches or self._unsaved:
            await self._in_thread(self._write, batches)

    def _write(self, batches: Sequence[Batch]) -> None:
        self._unsaved += batches
        try:
            while self._unsaved:  # in parts, so that each attempt on a full disk is short
                part = [*itertools.islice(self._unsaved, max(1, len(batches)))]
                self._store.add(part)
                for _ in part:
                    self._unsaved.popleft()
            self._problem = None
        except StoreFault as error:
            self._problem = StreamProblem("stream-totals", f"{error.what}: {error.why}", error.mend)
            if isinstance(error, DamagedTotals):
                _log.error("the totals of streams are damaged; they are set aside, and new ones begin")
                with suppress(OSError):
                    self._store.set_aside()

    async def _in_thread(self, function: Callable[..., T], *arguments: object) -> T:
        # A run that ends must not take back a batch that waits for the thread.
        return await asyncio.shield(asyncio.wrap_future(self._thread.submit(function, *arguments)))
