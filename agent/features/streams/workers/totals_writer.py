"""Stores the totals of all streams: a crossing at once, and seen time every few seconds."""

import asyncio
import itertools
import logging
import math
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from agent.drivers.system.shielding import shield
from agent.features.streams.drivers.totals_store import Batch, DamagedTotals, TotalsStore
from agent.features.streams.logic.events import Event, Tracks
from agent.features.streams.logic.file_times import SEAM_S
from agent.features.streams.logic.stream_messages import StreamProblem
from agent.features.streams.logic.totals import KEPT_DAYS, Recording, Tally
from agent.features.streams.logic.video_boundaries import Correction
from agent.features.streams.workers.sources.source import Frame
from agent.foundation.errors import StoreFault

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
    recording: Recording | None = None
    done_s: float = -math.inf
    """Stored with the totals: after a kill or a restore, the folder's own list of files is behind them."""
    covered: Sequence[tuple[float, float]] = ()
    """The seconds of the recording that were counted in other files."""
    residency: Sequence[str] = ()


class TotalsWriter:
    """Creates its file with the first frame of a stream that has a line or zone."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._store = TotalsStore(path)
        self._thread = ThreadPoolExecutor(1)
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
    ) -> bool:
        """Count a frame that was due at most ``step_s`` after the one before; return whether it was counted already."""
        if not (machine.lines or machine.zones):
            return False
        if (counting := self._runs.get(run)) is None:
            counting = self._runs[run] = _Counting(Tally(*run))
        if frame.recording != counting.recording:
            await self._begin(run, frame.recording)
        at = frame.happened_at
        is_repeated = False
        is_due = False
        if frame.recording:
            second = at - frame.recording.began_at
            is_repeated = second <= counting.done_s + _ROUNDING_S if counting.done_s >= 0 else frame.is_repeated
            is_repeated |= any(since <= second <= until + _ROUNDING_S for since, until in counting.covered)
            if not is_repeated:
                # A video is read much faster than it plays, and a kill must not cost it more seen time than a camera.
                is_due = second // SAVE_EVERY_S != max(counting.done_s, 0) // SAVE_EVERY_S
                counting.done_s = second
        counting.residency = residency
        counting.tally.see(machine, at, step_s, can_count=can_count, is_repeated=is_repeated)
        counting.tally.count(machine, () if frame.is_repeated else events, at, is_repeated=is_repeated)
        if not is_repeated and (is_due or any("line" in event or "zone" in event for event in events)):
            await self.save(run)
        return is_repeated

    async def end_file(self, run: tuple[str, str], machine: Tracks, still_s: float) -> None:
        """Store a file's totals. It has shown a still scene for ``still_s`` after its last analysed frame."""
        if (counting := self._runs.get(run)) and (recording := counting.recording):
            counting.tally.see_still_end(machine, still_s, recording.began_at + recording.duration_s)
            await self.save(run)

    async def correct(self, run: tuple[str, str], corrections: Sequence[Correction]) -> None:
        """Store what the seams between videos have changed."""
        if run in self._runs:
            for correction in corrections:
                self._runs[run].tally.correct(*correction)
            await self.save(run)

    async def mark_blind(self, run: tuple[str, str], start: float, end: float, occupied_zones: Sequence[str]) -> None:
        """Make a gap of a time that has turned out to be blind."""
        if run in self._runs:
            await self.save(run)
            with suppress(StoreFault):  # the save has reported it
                await self._in_thread(self._store.mark_blind, *run, start, end, occupied_zones)

    async def _begin(self, run: tuple[str, str], recording: Recording | None) -> None:
        await self.save(run)
        counting = self._runs[run]
        done_s = -math.inf
        covered = []
        if recording:
            with suppress(StoreFault):  # the next save reports it
                done_s, spans = await self._in_thread(self._store.read_progress, *run, recording)
                # Consecutive videos seem to overlap a little, because their names are not exact.
                seam_s = min(SEAM_S, recording.duration_s / 2)
                covered = [
                    (since, until) for since, until in spans if min(until, recording.duration_s - since) > seam_s
                ]
        counting.recording = recording
        counting.done_s = done_s
        counting.covered = covered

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
                position = (*run, counting.recording, counting.done_s) if counting.recording else None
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
                _log.error("the totals of streams are damaged; they are quarantined, and new ones begin")
                with suppress(OSError):
                    self._store.set_aside()

    async def _in_thread(self, function: Callable[..., T], *arguments: object) -> T:
        # A run that ends must not take back a batch that waits for the thread.
        return await shield(asyncio.wrap_future(self._thread.submit(function, *arguments)))
