"""Gets the chunks that a fetch wants from one source: on streams if it can, and else one by one.

Single chunks take over whatever a stream has left undone, until another stream may be tried. They also settle a chunk
that a stream has brought wrong: the sender verifies a single chunk, so it notices its own damage and says that the
chunk is missing. Only a source that sends it wrong again is reported as bad.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Final

from agent.drivers.blobs.chunk_sources import ChunkSink, ChunkSource, ChunkStream, StreamingSource
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.link_timeouts import link_timeout, progress_timeout
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, Busy, Corruption, NotFound, StoreFault
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId, short
from agent.logic.distribution.fetch_events import BytesArrived, ChunksArrived, ChunksFailed, FetchEvent
from agent.logic.distribution.manifest import Manifest
from agent.wire.blob_stream import RUN_CHUNKS_MAX
from agent.wire.internal.transfers import FetchRun, Received

SILENCE_S: Final = 15.0
"""A source that sends no byte for so long has failed; more than a chunk waits for an upload limit."""
SIGN_OF_LIFE_S: Final = 1.0
SINGLES_AT_ONCE: Final = 4
"""Requests for single chunks; each has a connection."""
STREAMS_MAX: Final = 8
"""To one source: 1.9 Gbit/s at a round trip of 100 ms."""
STREAM_IN_FLIGHT_BYTES: Final = 1536 << 10
"""Another stream is opened when each has so much on its way. Linux's default limits of buffers allow about 3 MiB."""
MEASURED_S: Final = 0.5
"""Time over which the rate is measured for that."""
STREAM_AGAIN: Final = Backoff(first_s=0.5, max_s=120.0, factor=4.0)
"""Pauses after streams that have failed without bringing a chunk."""

_log = logging.getLogger("atoll.blobs")


class Destination(Struct):
    """Where the readers of one fetch store chunks and report."""

    digest: Digest
    manifest: Manifest
    sink: ChunkSink
    report: Callable[[FetchEvent | Exception], None]
    """An exception ends the fetch."""
    count_bytes: Callable[[str, int], None]
    """Called with a source, and bytes that have come from it."""
    offer_for: Callable[[SiteId], bytes]
    """Returns the offer with which a stream from a site begins."""


@dataclass(slots=True, eq=False)
class _Lane:
    """A stream, and what it owes."""

    is_coded: bool
    stream: ChunkStream | None = None
    """None while it is being opened."""
    runs: deque[range] = field(default_factory=deque)
    owed: int = 0
    """The chunks in ``runs``."""
    busy_since: float = 0.0
    wire_bytes: int = 0
    """Since the last stored chunk."""

    def take(self, count: int) -> range:
        """Remove the next chunks, which belong to one run."""
        run = self.runs.popleft()
        if rest := run[count:]:
            self.runs.appendleft(rest)
        self.owed -= count
        return run[:count]


class SourceReader:
    """Reports each chunk that it is asked for once, as arrived or failed."""

    def __init__(self, source: ChunkSource, destination: Destination, *, may_stream: bool) -> None:
        """``may_stream``: whether enough is missing for a stream to pay."""
        self._source, self._to = source, destination
        self._streaming = source if may_stream and isinstance(source, StreamingSource) and source.streams else None
        self._waiting: deque[range] = deque()
        """Runs that no stream has taken; the schedule's window bounds them."""
        self._doubted: deque[range] = deque()
        """Chunks that a stream has brought wrong."""
        self._lanes: list[_Lane] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._singles = 0
        self._stream_again_at, self._pause_s = -math.inf, 0.0
        self._is_coded = True
        self._was_raw_wrong = False
        """Whether a stream without coding has brought a wrong chunk."""
        self._is_stopped = False
        self._reported_at = self._measured_at = monotonic_s()
        self._measured_bytes = 0

    @property
    def streams(self) -> bool:
        """Whether it uses streams when it can."""
        return self._streaming is not None

    def request(self, first: int, count: int) -> None:
        """Begin to get a run."""
        run = range(first, first + count)
        self._waiting += (run[at : at + RUN_CHUNKS_MAX] for at in range(0, count, RUN_CHUNKS_MAX))
        self._dispatch()

    def stop(self) -> None:
        """Give up all requests."""
        if not self._is_stopped:
            self._is_stopped = True
            for task in self._tasks:
                task.cancel()

    async def wait_stopped(self) -> None:
        """Wait after ``stop`` until no stream writes any more."""
        if self._tasks:
            await asyncio.wait(tuple(self._tasks))

    def _dispatch(self) -> None:
        if self._is_stopped:
            return
        if self._waiting and not self._lanes:
            self._add_lane()
        while self._waiting and (usable := [lane for lane in self._lanes if lane.stream is not None]):
            self._ask(min(usable, key=lambda lane: lane.owed), self._waiting.popleft())
        # While the first stream is being opened, its runs wait for it.
        while self._singles < SINGLES_AT_ONCE and (runs := self._doubted or (not self._lanes and self._waiting)):
            run = runs.popleft()
            if run[1:]:
                runs.appendleft(run[1:])
            self._singles += 1
            self._spawn(self._get_single(run.start, is_doubted=runs is self._doubted))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        def ended(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._to.report(error)  # a defect or a disk error

        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(ended)

    def _note_bytes(self, count: int) -> None:
        self._to.count_bytes(self._source.name, count)
        if (now := monotonic_s()) >= self._reported_at + SIGN_OF_LIFE_S:
            self._reported_at = now
            self._to.report(BytesArrived(self._source.name))

    def _fail(self, runs: deque[range], error: Exception) -> None:
        while runs:
            run = runs.popleft()
            reason = str(error) or type(error).__name__
            self._to.report(ChunksFailed(self._source.name, run.start, len(run), "failed", reason))

    # --- single chunks ---------------------------------------------------------------------------
    async def _get_single(self, index: int, *, is_doubted: bool) -> None:
        name, to = self._source.name, self._to
        try:
            async with progress_timeout(SILENCE_S, on_bytes=self._note_bytes):
                data = await self._source.chunk(to.digest, index)
        except (NotFound, Corruption):
            to.report(ChunksFailed(name, index, 1, "missing"))
        except (AtollError, OSError) as error:  # TimeoutError is an OSError
            self._fail(deque([range(index, index + 1)]), error)
            self._fail(self._waiting, error)
        else:
            is_right = await asyncio.to_thread(to.sink.write, to.manifest, index, data)
            to.report(ChunksArrived(name, index, 1) if is_right else ChunksFailed(name, index, 1, "bad"))
            if is_right and is_doubted:
                self._distrust_streams()
        self._singles -= 1
        self._dispatch()

    def _distrust_streams(self) -> None:
        """The sender's chunk is intact, so the stream was at fault: probably its coding, by a damaged base."""
        if self._is_coded:
            _log.warning(
                "blob %s: a chunk from %s was wrong in its stream only; the rest comes without coding",
                short(self._to.digest),
                self._source.name,
            )
        self._is_coded = False
        if self._was_raw_wrong:  # or each chunk might come twice
            self._streaming = None

    # --- streams ---------------------------------------------------------------------------------
    def _add_lane(self) -> None:
        if self._streaming is not None and monotonic_s() >= self._stream_again_at:
            self._lanes.append(lane := _Lane(self._is_coded))
            self._spawn(self._run_lane(self._streaming, lane))

    def _ask(self, lane: _Lane, run: range) -> None:
        assert lane.stream is not None, "it is open"
        if not lane.runs:
            lane.busy_since = monotonic_s()
        lane.runs.append(run)
        lane.owed += len(run)
        lane.stream.post(FetchRun(run.start, b"".join(self._to.manifest.chunks[run.start : run.stop])))

    async def _run_lane(self, source: StreamingSource, lane: _Lane) -> None:
        blob, file = self._to.sink.for_streams(self._to.manifest)
        try:
            offer = self._to.offer_for(source.site) if lane.is_coded else b""
            async with source.stream(blob, file, offer) as stream:
                lane.stream = stream
                self._dispatch()
                try:
                    await self._follow(source, lane, stream)
                finally:
                    lane.stream = None
        except StoreFault:
            raise
        except (AtollError, OSError) as error:
            _log.debug("blob %s: no stream from %s: %r", short(self._to.digest), source.name, error)
            self._pause_s = STREAM_AGAIN.next_s(self._pause_s)
            self._stream_again_at = monotonic_s() + self._pause_s
            # Single chunks would wait as long again for a source that is silent, or cannot be reached.
            if isinstance(error, TimeoutError):
                self._fail(lane.runs, error)
            if not (lane.busy_since or isinstance(error, Busy) or len(self._lanes) > 1):
                self._fail(self._waiting, error)
        self._lanes.remove(lane)
        self._waiting.extendleft(reversed(lane.runs))
        self._dispatch()

    async def _follow(self, source: StreamingSource, lane: _Lane, stream: ChunkStream) -> None:
        """Return when the stream is idle, or is distrusted; raises ``TimeoutError`` if the source is silent."""
        while lane.is_coded == self._is_coded and self._streaming is not None:
            began = monotonic_s()
            try:
                async with link_timeout(SILENCE_S, source.round_trip_s or 0.0):
                    news = await stream.receive()
            except TimeoutError:
                if not lane.runs:
                    return
                if lane.busy_since <= began:
                    raise TimeoutError("its stream is silent") from None
            else:
                await self._take_news(lane, news)
                self._widen(source, news.wire_bytes)

    async def _take_news(self, lane: _Lane, news: Received) -> None:
        name = self._source.name
        self._note_bytes(news.wire_bytes)
        lane.wire_bytes += news.wire_bytes
        if news.stored:
            stored, wire_bytes, lane.wire_bytes = lane.take(news.stored), lane.wire_bytes, 0
            await asyncio.to_thread(self._to.sink.note_stored, stored)
            self._to.report(ChunksArrived(name, stored.start, len(stored), wire_bytes))
            self._pause_s, self._reported_at = 0.0, monotonic_s()
        if news.missing:
            self._to.report(ChunksFailed(name, lane.take(news.missing).start, news.missing, "missing"))
        if news.wrong:
            self._was_raw_wrong |= not lane.is_coded
            self._doubted.append(lane.take(news.wrong))
            self._dispatch()

    def _widen(self, source: StreamingSource, wire_bytes: int) -> None:
        """Add a stream if the link holds more than the buffers of the present ones may allow."""
        self._measured_bytes += wire_bytes
        if (took_s := monotonic_s() - self._measured_at) < MEASURED_S:
            return
        in_flight_bytes = self._measured_bytes / took_s * (source.round_trip_s or 0.0)
        self._measured_at, self._measured_bytes = monotonic_s(), 0
        if len(self._lanes) < STREAMS_MAX and in_flight_bytes > STREAM_IN_FLIGHT_BYTES * len(self._lanes):
            self._add_lane()
