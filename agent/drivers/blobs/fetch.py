"""Fetches one blob: runs the pure schedule (``agent.logic.distribution.fetch_schedule``) on real sources."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Container, Sequence
from functools import partial
from typing import Any, Final, Protocol, assert_never

from agent.drivers.system.link_timeouts import SlowestLink, link_timeout
from agent.foundation.errors import AtollError, Corruption, NotFound, Refused, Unreachable
from agent.foundation.ids import Digest, short
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution.chunk_availability import ChunkAvailability
from agent.logic.distribution.fetch_schedule import (
    SOURCES_MAX,
    AvailabilityFailed,
    AvailabilityReceived,
    ChunksArrived,
    ChunksFailed,
    Complete,
    Drop,
    Fetch,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    RequestAvailability,
    RequestChunks,
    SourceAdded,
)
from agent.logic.distribution.manifest import Manifest, parse

CHUNK_TIMEOUT_S: Final = 15.0
"""256 KiB at 150 kbit/s; a slower source is not worth waiting for."""

MANIFEST_TIMEOUT_S: Final = 15.0
"""A manifest of 2 MiB at 1.1 Mbit/s; the usual one has a few KiB."""

MANIFEST_STAGGER_S: Final = 0.5
"""If a source has not sent the manifest after this time, the next source is asked too."""


class ChunkSource(Protocol):
    """Another site that provides chunks.

    All methods raise ``NotFound`` if the site lacks the data, and ``Unreachable`` or another ``RemoteFault`` if
    it does not answer properly. The caller verifies the data.
    """

    @property
    def name(self) -> str:
        """Unique name of the source, for logs and errors."""
        ...

    async def manifest(self, digest: Digest) -> bytes:
        """Return the blob's encoded manifest."""
        ...

    async def held(self, digest: Digest) -> ChunkAvailability:
        """Return which chunks the source has now."""
        ...

    async def chunk(self, digest: Digest, index: int) -> bytes:
        """Return the bytes of one chunk."""
        ...


class ChunkSink(Protocol):
    """Stores chunks. Synchronous; called in threads, ``write`` from several at once."""

    def known_manifest(self) -> bytes | None:
        """Return the encoded manifest if it is stored already."""
        ...

    def open(self, encoded: bytes, manifest: Manifest) -> set[int]:
        """Store the manifest; return the chunks that are here."""
        ...

    def write(self, manifest: Manifest, index: int, data: bytes) -> bool:
        """Verify and store a chunk; False if its hash is wrong."""
        ...

    def publish(self) -> None:
        """Make the complete blob durable."""
        ...

    def close(self) -> None:
        """Close the file; always called once at the end."""
        ...


class BlobFetch:
    """One fetch, shared by all callers that want the blob."""

    def __init__(self, sink: ChunkSink, digest: Digest, bytes_max: int, rng: Rng) -> None:
        """Call ``start`` to begin."""
        self._sink = sink
        self._digest = digest
        self._bytes_max = bytes_max
        self._rng = rng
        self._sources: dict[str, ChunkSource] = {}
        self._metered: set[str] = set()
        self._events: asyncio.Queue[FetchEvent | Exception] = asyncio.Queue()
        """Bounded by the running requests and ``SOURCES_MAX``."""
        self._requests: dict[asyncio.Task[None], str] = {}
        """Running requests with their source."""
        self._task: asyncio.Task[None] | None = None
        self._on_end: Callable[[], object] = lambda: None
        self._waiting = 0
        self._has_manifest = False
        self._answered = ""
        """The source that has sent the manifest."""

    def start(self, on_end: Callable[[], object]) -> None:
        """Begin in the running loop; ``on_end`` is called when no more callers may join."""
        self._on_end = on_end

        def ended(task: asyncio.Task[None]) -> None:
            on_end()
            if not task.cancelled():
                task.exception()  # mark the exception as retrieved: every waiter may be cancelled

        self._task = asyncio.create_task(self._run(), name=f"fetch-{short(self._digest)}")
        self._task.add_done_callback(ended)

    def add(self, sources: Sequence[ChunkSource], metered: Container[str] = ()) -> None:
        """Add sources; ``metered``: the names of those that pay for their traffic."""
        for source in sorted(sources, key=lambda source: source.name in metered):
            if source.name not in self._sources and len(self._sources) < SOURCES_MAX:
                self._sources[source.name] = source
                if source.name in metered:
                    self._metered.add(source.name)
                if self._has_manifest:
                    self._events.put_nowait(SourceAdded(source.name, source.name in metered))

    async def wait(self) -> None:
        """Wait until the blob is complete. When the last waiter is cancelled, the fetch ends."""
        assert self._task is not None, "start comes first"
        self._waiting += 1
        try:
            await asyncio.shield(self._task)
        finally:
            self._waiting -= 1
            if not self._waiting and not self._task.done():
                self._on_end()
                self._task.cancel()
                await asyncio.wait([self._task])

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
            held = await asyncio.to_thread(self._sink.open, encoded, manifest)
            self._has_manifest = True
            for name in sorted(self._sources, key=lambda name: (name in self._metered, name != self._answered)):
                self._events.put_nowait(SourceAdded(name, name in self._metered))
            async with link_timeout(None) as slowest:
                await self._chunks(manifest, held, slowest)
            await asyncio.to_thread(self._sink.publish)
        finally:
            await _cancel(self._requests)
            await asyncio.to_thread(self._sink.close)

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
                done, _ = await asyncio.wait(
                    under_way, timeout=MANIFEST_STAGGER_S * len(under_way), return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    name = under_way.pop(task)
                    if (error := task.exception()) is None:
                        self._answered = name
                        return task.result()
                    if not isinstance(error, (AtollError, OSError)):
                        raise error
                    reasons[name] = str(error) or type(error).__name__
        finally:
            await _cancel(under_way)

    async def _one_manifest(self, name: str) -> bytes:
        async with link_timeout(MANIFEST_TIMEOUT_S):
            encoded = await self._sources[name].manifest(self._digest)
        await asyncio.to_thread(parse, self._digest, encoded)
        return encoded

    # --- the chunks ------------------------------------------------------------------------------
    async def _chunks(self, manifest: Manifest, held: set[int], slowest: SlowestLink) -> None:
        loop = asyncio.get_running_loop()
        machine = Fetch(chunks=len(manifest.chunks), held=held, rng=self._rng, now=loop.time())
        effects = machine.step(Woke(), loop.time())
        while not any(self._carry_out(manifest, effect) for effect in effects):
            event: FetchEvent | Exception = Woke()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(machine.wake_at()):
                    event = await self._events.get()
            if isinstance(event, Exception):
                raise event
            machine.allow_for(slowest.round_trip_s)
            effects = machine.step(event, loop.time())

    def _carry_out(self, manifest: Manifest, effect: FetchEffect) -> bool:
        """Carry out an effect; True when the blob is complete, ``Unreachable`` if the fetch failed."""
        match effect:
            case RequestChunks():
                self._begin(effect.source, partial(self._chunk, manifest, effect))
            case RequestAvailability():
                self._begin(effect.source, partial(self._availability, effect.source))
            case Drop():
                for task, source in self._requests.items():
                    if source == effect.source:
                        task.cancel()
            case Complete():
                return True
            case FetchFailed():
                raise Unreachable(f"blob {short(self._digest)} could not be fetched", why=effect.reason)
            case _:
                assert_never(effect)
        return False

    def _begin(self, source: str, ask: Callable[[], Awaitable[FetchEvent]]) -> None:
        async def report() -> None:
            try:
                self._events.put_nowait(await ask())
            except Exception as error:  # noqa: BLE001 - a defect or a disk error ends the fetch
                self._events.put_nowait(error)

        task = asyncio.create_task(report())
        self._requests[task] = source
        task.add_done_callback(self._requests.pop)

    async def _availability(self, source: str) -> FetchEvent:
        try:
            async with link_timeout(CHUNK_TIMEOUT_S):
                available = await self._sources[source].held(self._digest)
        except (NotFound, Corruption):
            return AvailabilityReceived(source, 0)
        except (AtollError, OSError) as error:
            return AvailabilityFailed(source, str(error) or type(error).__name__)
        return AvailabilityReceived(source, available.mask, available.readers, available.place)

    async def _chunk(self, manifest: Manifest, request: RequestChunks) -> FetchEvent:
        source, index = request.source, request.first
        try:
            async with link_timeout(CHUNK_TIMEOUT_S):
                data = await self._sources[source].chunk(self._digest, index)
        except (NotFound, Corruption):
            return ChunksFailed(source, index, 1, "missing")
        except (AtollError, OSError) as error:  # TimeoutError is an OSError
            return ChunksFailed(source, index, 1, "failed", str(error) or type(error).__name__)
        is_right = await asyncio.to_thread(self._sink.write, manifest, index, data)
        return ChunksArrived(source, index, 1) if is_right else ChunksFailed(source, index, 1, "bad")


async def _cancel(tasks: Collection[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tuple(tasks))
