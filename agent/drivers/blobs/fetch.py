"""Fetches one blob: runs the pure schedule (``agent.logic.distribution.fetch_schedule``) on real sources."""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, assert_never

from agent.drivers.blobs.chunk_sources import ChunkSink, ChunkSource, StreamingSource
from agent.drivers.blobs.fetch_progress import FetchProgress, LocalStep, ProgressMeter
from agent.drivers.blobs.source_reader import SIGN_OF_LIFE_S, SILENCE_S, Destination, SourceReader
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.link_timeouts import SlowestLink, link_timeout, progress_timeout
from agent.drivers.system.shielding import shield
from agent.foundation.errors import AtollError, Corruption, NotFound, Refused, Unreachable
from agent.foundation.ids import Digest, short
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution.chunk_set import ChunkSet
from agent.logic.distribution.coding_choice import STREAMED_BYTES_MIN
from agent.logic.distribution.fetch_events import (
    AvailabilityFailed,
    AvailabilityReceived,
    Complete,
    Drop,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    FetchNotice,
    NearlyDone,
    NeedSources,
    RequestAvailability,
    RequestChunks,
    SourceAdded,
    SourceRole,
)
from agent.logic.distribution.fetch_schedule import Fetch
from agent.logic.distribution.manifest import Manifest, parse
from agent.logic.distribution.tensor_layout import Layout, parse_layout

if TYPE_CHECKING:
    from agent.drivers.blobs.chunk_reuse import ChunkReuse

METERED_STREAMED_BYTES_MIN: Final = 1 << 20
"""If a site pays for its traffic: only streams carry differences and compressed chunks."""

MANIFEST_STAGGER_S: Final = 0.5
"""If a source has not sent the manifest after this time, the next source is asked too."""
MANIFEST_BYTES_PER_S_MIN: Final = 64 << 10
"""That waits while manifests arrive at this rate."""
LAYOUT_SOURCES_MAX: Final = 3
"""Sources that are asked for the layout of tensors. A site that has only a part of the blob may lack it."""


class BlobFetch:
    """One fetch, shared by all callers that want the blob."""

    def __init__(self, sink: ChunkSink, reuse: "ChunkReuse", digest: Digest, bytes_max: int, rng: Rng) -> None:
        """Call ``start`` to begin."""
        self._sink, self._reuse = sink, reuse
        self._digest = digest
        self._bytes_max = bytes_max
        self._rng = rng
        self._sources: dict[str, ChunkSource] = {}
        """All that were ever added, so at most the cluster's members. The schedule limits those in use."""
        self._metered: set[str] = set()
        self._roles: dict[str, SourceRole] = {}
        self._machine: Fetch | None = None
        self.on_notice: Callable[[FetchNotice], object] = lambda _: None
        self._events: asyncio.Queue[FetchEvent | Exception] = asyncio.Queue()
        """Bounded by the running requests and ``SOURCES_MAX``."""
        self._requests: dict[asyncio.Task[None], str] = {}
        """Running questions about a source's chunks, with the source."""
        self._readers: dict[str, SourceReader] = {}
        self._stopping: set[asyncio.Task[None]] = set()
        """Each waits for the reader of a dropped source."""
        self._destination: Destination | None = None
        """Set when the partial file is open."""
        self._missing_bytes = 0
        """When the transfer began."""
        self._meter = ProgressMeter()
        self._step: LocalStep | None = None
        self.began_at = monotonic_s()
        """No chunk was verified earlier."""
        self._task: asyncio.Task[None] | None = None
        self._on_end: Callable[[], object] = lambda: None
        self._waiting = 0
        self._answered = ""
        """The source that has sent the manifest."""

    def start(self, turns: asyncio.Semaphore, on_end: Callable[[], object]) -> None:
        """Begin once one of the ``turns`` is free; ``on_end`` is called when no more callers may join."""
        self._on_end = on_end

        def ended(task: asyncio.Task[None]) -> None:
            on_end()
            if not task.cancelled():
                task.exception()  # mark the exception as retrieved: every waiter may be cancelled

        self._task = asyncio.create_task(self._run_in_turn(turns), name=f"fetch-{short(self._digest)}")
        self._task.add_done_callback(ended)

    def add(
        self,
        sources: Sequence[ChunkSource],
        metered: Container[str] = (),
        roles: Mapping[str, SourceRole] | None = None,
    ) -> None:
        """Add sources; see ``BlobStore.fetch``. One that was dropped for its silence gets another chance."""
        for source in sorted(sources, key=lambda source: source.name in metered):
            self._sources[source.name] = source
            self._roles[source.name] = (roles or {}).get(source.name, "near")
            if source.name in metered:
                self._metered.add(source.name)
            if self._destination is not None:
                self._announce(source.name)

    def progress(self) -> FetchProgress:
        """Return how far it is."""
        progress = self._meter.read(monotonic_s())
        if self._step is not None:
            return replace(progress, bytes_per_s=0.0, wire_bytes_per_s=0.0, waits_for=self._step)
        return replace(progress, waits_for="no source" if self._machine is None else self._machine.waits_for)

    def _announce(self, name: str) -> None:
        source, streams = self._sources[name], self._reader(name).streams
        round_trip_s = source.round_trip_s if isinstance(source, StreamingSource) else None
        self._events.put_nowait(SourceAdded(name, name in self._metered, streams, round_trip_s, self._roles[name]))

    def _reader(self, name: str) -> SourceReader:
        if name not in self._readers:
            assert self._destination is not None, "the partial file is open"
            source = self._sources[name]
            is_metered = isinstance(source, StreamingSource) and self._reuse.is_metered(source.site)
            may_stream = self._missing_bytes >= (METERED_STREAMED_BYTES_MIN if is_metered else STREAMED_BYTES_MIN)
            self._readers[name] = SourceReader(source, self._destination, may_stream=may_stream)
        return self._readers[name]

    def _count_bytes(self, source: str, count: int) -> None:
        self._meter.note_received(source, count, monotonic_s())

    async def wait(self) -> None:
        """Wait until the blob is complete. When the last waiter is cancelled, the fetch ends."""
        assert self._task is not None, "start comes first"
        self._waiting += 1
        try:
            await shield(self._task)
        finally:
            self._waiting -= 1
            if not self._waiting and not self._task.done():
                self._on_end()
                self._task.cancel()
                await asyncio.wait([self._task])

    async def _run_in_turn(self, turns: asyncio.Semaphore) -> None:
        self._step = "queued"
        async with turns:
            self._step, self.began_at = None, monotonic_s()
            await self._run()

    async def _run(self) -> None:
        try:
            encoded = await asyncio.to_thread(self._sink.known_manifest)
            if encoded is None:
                encoded = await self._manifest()
            manifest = await asyncio.to_thread(parse, self._digest, encoded)
            if manifest.bytes > self._bytes_max:
                raise Refused(
                    f"blob {short(self._digest)} has {manifest.bytes} bytes",
                    why=f"at most {self._bytes_max} are allowed here",
                )
            self._step = "checking"
            held = await self._open(encoded, manifest)
            await self._reuse_chunks(manifest, held)
            self._step = None
            self._meter.restart_rates(monotonic_s())
            self._missing_bytes = (len(manifest.chunks) - len(held)) * manifest.chunk_bytes
            destination = Destination(
                self._digest, manifest, self._sink, self._events.put_nowait, self._count_bytes, self._reuse.offer_for
            )
            self._destination = destination
            for name in self._best_first():
                self._announce(name)
            async with link_timeout(None) as slowest:
                await self._chunks(manifest, held, slowest)
            self._step = "storing"
            await self._stop_requests()
            await asyncio.to_thread(self._sink.publish)
        finally:
            await self._stop_requests()
            await asyncio.to_thread(self._sink.close)

    def _best_first(self) -> list[str]:
        return sorted(self._sources, key=lambda name: (name in self._metered, name != self._answered))

    async def _stop_requests(self) -> None:
        self._destination = None
        for reader in self._readers.values():
            reader.stop()
        await _cancel(self._requests)
        for reader in self._readers.values():
            await reader.wait_stopped()
        if self._stopping:
            await asyncio.wait(tuple(self._stopping))

    # --- the manifest ----------------------------------------------------------------------------
    async def _manifest(self) -> bytes:
        """Return the first valid manifest; sources are asked one by one, overlapping."""
        reasons: dict[str, str] = {}
        asked: set[str] = set()
        under_way: dict[asyncio.Task[bytes], str] = {}
        try:
            while True:
                fresh = next((name for name in self._sources if name not in asked), None)
                if fresh is None and not under_way:
                    raise Unreachable(
                        f"no source has blob {short(self._digest)}",
                        why="; ".join(f"{name}: {why}" for name, why in sorted(reasons.items()))
                        or "no source is known",
                    )
                if fresh is not None:
                    asked.add(fresh)
                    under_way[asyncio.create_task(self._one_manifest(fresh))] = fresh
                for task in await self._wait_for_manifests(under_way):
                    name = under_way.pop(task)
                    if (error := task.exception()) is None:
                        self._answered = name
                        return task.result()
                    if not isinstance(error, (AtollError, OSError)):
                        raise error
                    reasons[name] = str(error) or type(error).__name__
        finally:
            await _cancel(under_way)

    async def _wait_for_manifests(self, tasks: "Collection[asyncio.Task[bytes]]") -> "set[asyncio.Task[bytes]]":
        """Return those that have ended; none if it is time to ask another source."""
        while True:
            before = self._meter.wire_bytes
            wait_s = MANIFEST_STAGGER_S * len(tasks)
            done, _ = await asyncio.wait(tasks, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            # A second copy of a large manifest that is on its way would only share the link with it.
            if done or self._meter.wire_bytes - before < MANIFEST_BYTES_PER_S_MIN * wait_s:
                return done

    async def _one_manifest(self, name: str) -> bytes:
        async with progress_timeout(SILENCE_S, on_bytes=lambda count: self._count_bytes(name, count)):
            encoded = await self._sources[name].manifest(self._digest)
        await asyncio.to_thread(parse, self._digest, encoded)
        return encoded

    # --- what is here already --------------------------------------------------------------------
    async def _open(self, encoded: bytes, manifest: Manifest) -> ChunkSet:
        """Open the partial file, and count its chunks as they are verified. That may take minutes."""
        task = asyncio.create_task(asyncio.to_thread(self._sink.open, encoded, manifest))
        try:
            while not task.done():
                self._meter.begin(manifest.bytes, self._sink.found_bytes, monotonic_s())
                await asyncio.wait([task], timeout=SIGN_OF_LIFE_S)
            return task.result()
        finally:
            await _cancel([task])

    async def _reuse_chunks(self, manifest: Manifest, held: ChunkSet) -> None:
        """Store the chunks that other blobs have, and add them to ``held``. That may take minutes, and is progress."""

        def stored_bytes() -> int:
            return _stored_bytes(manifest, len(manifest.chunks) - len(held))

        self._meter.begin(manifest.bytes, stored_bytes(), monotonic_s())
        write, layout = partial(self._sink.write, manifest), partial(self._layout, manifest)
        task = asyncio.create_task(self._reuse.store_chunks(manifest, held, write, layout))
        try:
            while not task.done():
                await asyncio.wait([task], timeout=SIGN_OF_LIFE_S)
                self._meter.note_stored(stored_bytes(), monotonic_s())
            task.result()
        finally:
            await _cancel([task])

    async def _layout(self, manifest: Manifest) -> Layout:
        """Return the layout of tensors; empty if the sources do not have it."""
        sources = (self._sources[name] for name in self._best_first())
        able = [source for source in sources if isinstance(source, StreamingSource) and source.streams]
        for source in able[:LAYOUT_SOURCES_MAX]:
            with contextlib.suppress(AtollError, OSError):
                async with progress_timeout(SILENCE_S, on_bytes=partial(self._count_bytes, source.name)):
                    return parse_layout(await source.layout(self._digest), manifest.bytes)
        return ()

    # --- the chunks ------------------------------------------------------------------------------
    async def _chunks(self, manifest: Manifest, held: ChunkSet, slowest: SlowestLink) -> None:
        loop = asyncio.get_running_loop()
        machine = self._machine = Fetch(chunks=len(manifest.chunks), held=held, rng=self._rng, now=loop.time())
        effects = machine.step(Woke(), loop.time())
        while not any(self._carry_out(effect) for effect in effects):
            event: FetchEvent | Exception = Woke()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(machine.wake_at()):
                    event = await self._events.get()
            if isinstance(event, Exception):
                raise event
            machine.allow_for(slowest.round_trip_s)
            effects = machine.step(event, loop.time())
            self._meter.note_stored(_stored_bytes(manifest, machine.missing), monotonic_s())

    def _carry_out(self, effect: FetchEffect) -> bool:
        """Carry out an effect; True when the blob is complete, ``Unreachable`` if the fetch failed."""
        match effect:
            case RequestChunks():
                self._reader(effect.source).request(effect.first, effect.count)
            case RequestAvailability():
                self._ask_availability(effect.source)
            case Drop():
                self._drop(effect.source)
            case NeedSources() | NearlyDone():
                self.on_notice(effect)
            case Complete():
                return True
            case FetchFailed():
                raise Unreachable(f"blob {short(self._digest)} could not be fetched", why=effect.reason)
            case _:
                assert_never(effect)
        return False

    def _drop(self, name: str) -> None:
        if (reader := self._readers.pop(name, None)) is not None:
            reader.stop()
            self._stopping.add(stopping := asyncio.create_task(reader.wait_stopped()))
            stopping.add_done_callback(self._stopping.discard)
        for task, source in self._requests.items():
            if source == name:
                task.cancel()

    def _ask_availability(self, source: str) -> None:
        async def report() -> None:
            try:
                self._events.put_nowait(await self._availability(source))
            except Exception as error:  # noqa: BLE001 - a defect or a disk error ends the fetch
                self._events.put_nowait(error)

        task = asyncio.create_task(report())
        self._requests[task] = source
        task.add_done_callback(self._requests.pop)

    async def _availability(self, source: str) -> FetchEvent:
        try:
            async with progress_timeout(SILENCE_S):
                available = await self._sources[source].held(self._digest)
        except (NotFound, Corruption):
            return AvailabilityReceived(source, 0)
        except (AtollError, OSError) as error:
            return AvailabilityFailed(source, str(error) or type(error).__name__)
        return AvailabilityReceived(source, available.mask, available.readers, available.place, available.report_bytes)


def _stored_bytes(manifest: Manifest, missing: int) -> int:
    """Exact apart from the last chunk, which may be shorter."""
    return min((len(manifest.chunks) - missing) * manifest.chunk_bytes, manifest.bytes)


async def _cancel(tasks: Collection[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tuple(tasks))
