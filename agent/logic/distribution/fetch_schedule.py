"""Schedules the fetch of a blob from many sources: a pure machine.

Rules:

- Each source is asked which chunks it has, and those that are still fetching are asked repeatedly. The chunk
  that the fewest of them have is requested first, at random among equals, so that sites that fetch at the same
  time get different chunks and can serve each other (rarest first, Cohen 2003, "Incentives Build Robustness in
  BitTorrent", section 2.4).
- A source with the complete blob reports how many sites are reading it, and the index of this one. Each
  requests only its own part, every n-th chunk, and gets the rest from the others, so that the origin's upload
  does not grow with their number (like superseeding, Hoffman 2008, BEP 16). A site that gets nothing from the
  others for ``STARVED_S`` requests any chunk.
- A source gets one request at first, then more in parallel as it answers. A source that sends a wrong chunk is
  not used again for this blob. One that does not answer is retried later, and dropped after ``FAILURES_MAX``
  failures in a row.
- When all missing chunks are requested, an idle source gets a second request for the oldest one, so that the
  slowest source does not delay the end (endgame mode, same section).
- A source that pays for its traffic is asked only for chunks that no other working source has.
- Without progress for ``stall_s`` the fetch fails; stored chunks are kept for the next one.

Sets of chunks are integers whose bit ``i`` is chunk ``i``, because the largest blob has 65,536 chunks and whole
sets are compared for each request. The driver verifies and stores each chunk before it reports
``ChunksArrived``; the machine holds no data.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final, Literal, assert_never

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.link_limits import link_limit_s
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import Woke

FAILURES_MAX: Final = 4
"""Failures in a row after which a source is dropped; about 4 s of back-off."""

COPIES_MAX: Final = 2
"""Parallel requests for one chunk, including the endgame's."""

SOURCES_MAX: Final = 32
"""More sources do not make a fetch faster."""

CHUNKS_PER_SOURCE, SPARE_SOURCE_S = 4, 1.0
"""Each source costs two connections, so a small blob begins with few sources.

One more source is used for each second that the fetch takes.
"""

ASK_INTERVALS_S: Final = (0.1, 0.2, 0.4, 1.0)
"""Intervals between questions to a source that is still fetching; the last one repeats. Short at first, because
sites that fetch a blob often start together."""

EMPTY_INTERVAL_S_MAX: Final = 8.0
"""Longest interval for a source without any chunk: it may never fetch the blob."""

SHARED_CHUNKS_MIN: Final = 17
"""Blobs up to 4 MiB are fetched from any source: waiting for other readers would take longer."""

STARVED_S: Final = 1.0
"""Ten times the transfer time of a chunk on a slow network."""

METERED_AFTER_FAILURES: Final = 2
METERED_AFTER_S: Final = 20.0
"""Metered sources take over from a source that has failed so often in a row, or when no chunk has come for so long."""

RETRY: Final = Backoff(first_s=0.25, max_s=4.0)


class SourceAdded(Struct):
    """A new source. Adding a known one again has no effect."""

    source: str
    is_metered: bool = False
    streams: bool = False
    """Whether it takes runs of chunks on one connection, and answers them in order."""
    round_trip_s: float | None = None
    """None: not measured."""


class AvailabilityReceived(Struct):
    """A source reported its chunks (0: none)."""

    source: str
    chunks: int
    """Bit ``i`` is set if it has chunk ``i``."""
    readers: int = 1
    """Sites that recently requested parts of the blob there, including this one."""
    place: int = 0
    """Index of this site among them."""


class AvailabilityFailed(Struct):
    """A source did not report its chunks."""

    source: str
    reason: str


class ChunksArrived(Struct):
    """Any part of a run was verified and stored."""

    source: str
    first: int
    count: int


class BytesArrived(Struct):
    """A source is sending, though no chunk is complete. To be reported about once a second."""

    source: str


class ChunksFailed(Struct):
    """Any part of a run failed: chunks ``missing``, ``bad`` data, or no answer (``failed``)."""

    source: str
    first: int
    count: int
    kind: Literal["missing", "bad", "failed"]
    reason: str = ""


class RequestAvailability(Struct):
    """Ask ``source`` for its chunks; report ``AvailabilityReceived`` or ``AvailabilityFailed``."""

    source: str


class RequestChunks(Struct):
    """Request a run of chunks; report each of them once, in ``ChunksArrived`` or ``ChunksFailed``.

    ``count`` is 1 for a source that does not stream.
    """

    source: str
    first: int
    count: int


class Drop(Struct):
    """Cancel all requests to ``source``."""

    source: str


class Complete(Struct):
    """All chunks are stored."""


class FetchFailed(Struct):
    """The fetch failed; ``reason`` lists each source's failure."""

    reason: str


FetchEvent = (
    SourceAdded | AvailabilityReceived | AvailabilityFailed | ChunksArrived | BytesArrived | ChunksFailed | Woke
)
FetchEffect = RequestAvailability | RequestChunks | Drop | Complete | FetchFailed


@dataclass(slots=True)
class _Source:
    name: str
    chunks: int
    """Known chunks; all until the source has answered."""
    ask_at: float
    """Time of the next question about its chunks; infinite while one is open."""
    is_metered: bool = False
    is_known: bool = False
    is_whole: bool = False
    part: int = 0
    """Chunks to request there: not all if other sites are reading it too."""
    answers: int = 0
    in_flight_max: int = 1
    """Limit of parallel requests."""
    in_flight: set[int] = field(default_factory=set)
    failures: int = 0
    retry_at: float = -inf
    dropped: str = ""
    """Why it was dropped; empty if it is in use."""

    @property
    def is_partial(self) -> bool:
        """Whether it is still fetching the blob."""
        return self.is_known and not self.is_whole and not self.dropped


class Fetch:
    """The fetch of one blob. After ``Complete`` or ``FetchFailed``, ``is_over`` is True and events are ignored."""

    def __init__(
        self, *, chunks: int, held: Iterable[int], rng: Rng, now: float, in_flight_max: int = 4, stall_s: float = 30.0
    ) -> None:
        """Start with the missing chunks.

        Args:
            chunks: number of chunks in the blob.
            held: chunks that are already stored.
            rng: randomizes the order of requests.
            now: monotonic seconds.
            in_flight_max: parallel requests to one source: enough to cover a round trip, few enough that a slow
                source does not delay many chunks.
            stall_s: time without progress after which the fetch fails.
        """
        self._chunks = chunks
        self._all = (1 << chunks) - 1
        self._missing = self._all
        for index in held:
            self._missing &= ~(1 << index)
        self._unasked = self._missing
        """Missing chunks without a request."""
        self._asked: dict[int, int] = {}
        """Number of open requests by chunk, oldest first."""
        self._sources: dict[str, _Source] = {}
        self._held_by: list[int] | None = None
        """Element ``k``: chunks that more than ``k`` partial sources have; None: to be computed."""
        self._in_flight_max = in_flight_max
        self._lan_stall_s = self._stall_s = stall_s
        self._arrived_at = self._fed_at = now
        """Time of the last chunk, and of the last one from a partial source."""
        self._stepped_at = self._began_at = now
        self._rng = rng
        self.is_over = False

    @property
    def missing(self) -> int:
        """Number of missing chunks."""
        return self._missing.bit_count()

    def step(self, event: FetchEvent, now: float) -> list[FetchEffect]:
        """Process an event at monotonic time ``now`` (seconds); return the effects."""
        if self.is_over:
            return []
        self._stepped_at = now
        effects: list[FetchEffect] = []
        match event:
            case SourceAdded():
                if event.source not in self._sources and len(self._sources) < SOURCES_MAX:
                    self._add(event, now)
            case AvailabilityReceived():
                self._availability_received(event, now)
            case AvailabilityFailed():
                if (source := self._sources.get(event.source)) is not None:
                    self._failed(source, event.reason, now)
                    source.ask_at = source.retry_at
            case ChunksArrived():
                for index in range(event.first, event.first + event.count):
                    self._arrived(event.source, index, now)
            case BytesArrived():
                self._arrived_at = now
            case ChunksFailed():
                effects += self._chunks_failed(event, now)
            case Woke():
                pass
            case _:
                assert_never(event)
        return effects + self._plan(now)

    def allow_for(self, round_trip_s: float) -> None:
        """Wait longer for progress, because a source is behind a link with this round trip."""
        self._stall_s = link_limit_s(self._lan_stall_s, round_trip_s)

    def wake_at(self) -> float:
        """Return the time of the next timer event."""
        if self.is_over:
            return inf
        at = [self._arrived_at + self._stall_s]
        if (starved_at := self._fed_at + STARVED_S) > self._stepped_at:
            at.append(starved_at)
        for source in self._sources.values():
            if not source.dropped:
                at.append(max(source.ask_at, source.retry_at))
                if source.retry_at > -inf:
                    at.append(source.retry_at)
        return min(at)

    # --- what happened ---------------------------------------------------------------------------
    def _add(self, added: SourceAdded, now: float) -> None:
        is_small = self._chunks < SHARED_CHUNKS_MIN
        spare = len(self._sources) - (self.missing - 1) // CHUNKS_PER_SOURCE
        begin_at = self._began_at + spare * SPARE_SOURCE_S if spare > 0 and is_small else -inf
        self._sources[added.source] = _Source(added.source, self._all, now, added.is_metered, retry_at=begin_at)

    def _availability_received(self, event: AvailabilityReceived, now: float) -> None:
        source = self._sources.get(event.source)
        if source is None:
            return
        self._held_by = None
        source.is_known, source.failures = True, 0
        source.chunks = event.chunks & self._all
        source.is_whole = source.chunks == self._all
        source.part = self._part(event.readers, event.place)
        pause_s = ASK_INTERVALS_S[min(source.answers, len(ASK_INTERVALS_S) - 1)]
        if not source.chunks:
            pause_s = Backoff(pause_s, EMPTY_INTERVAL_S_MAX).pause_s(source.answers)
        source.answers += 1
        source.ask_at = now + pause_s * self._rng.uniform(0.5, 1.0)

    def _arrived(self, name: str, index: int, now: float) -> None:
        bit = 1 << index
        if self._missing & bit:
            self._missing &= ~bit
            self._unasked &= ~bit
            self._arrived_at = now
        self._returned(name, index)
        if (source := self._sources.get(name)) is not None:
            source.failures = 0
            if not source.is_whole:
                self._fed_at = now
            source.in_flight_max = min(source.in_flight_max + 1, self._in_flight_max)

    def _chunks_failed(self, event: ChunksFailed, now: float) -> list[FetchEffect]:
        for index in range(event.first, event.first + event.count):
            self._returned(event.source, index)
        source = self._sources.get(event.source)
        if source is None:
            return []
        match event.kind:
            case "bad":
                source.dropped = f"sent a wrong chunk {event.first}"
                for index in tuple(source.in_flight):
                    self._returned(source.name, index)
                self._held_by = None
                return [Drop(source.name)]
            case "missing":
                # Without a list of its chunks, the source is not tried at random again.
                source.chunks &= ~(((1 << event.count) - 1) << event.first) if source.is_known else 0
                source.is_whole = False
                source.in_flight_max = 1
                self._held_by = None
            case "failed":
                self._failed(source, event.reason, now)
            case _:
                assert_never(event.kind)
        return []

    def _failed(self, source: _Source, reason: str, now: float) -> None:
        source.failures += 1
        source.in_flight_max = 1
        rest_s = RETRY.pause_s(source.failures)
        source.retry_at = now + rest_s * self._rng.uniform(0.5, 1.0)
        if source.failures >= FAILURES_MAX:
            source.dropped = reason or "does not respond"
            self._held_by = None

    def _returned(self, name: str, index: int) -> None:
        source = self._sources.get(name)
        if source is None or index not in source.in_flight:
            return
        source.in_flight.discard(index)
        left = self._asked.pop(index) - 1
        if left:
            self._asked[index] = left
        else:
            self._unasked |= self._missing & (1 << index)

    # --- what to do ------------------------------------------------------------------------------
    def _plan(self, now: float) -> list[FetchEffect]:
        if not self._missing:
            self.is_over = True
            return [Complete()]
        usable = [source for source in self._sources.values() if not source.dropped]
        if now >= self._arrived_at + self._stall_s or (self._sources and not usable):
            self.is_over = True
            return [FetchFailed(self._why())]
        effects: list[FetchEffect] = []
        # Partial sources first, to spare those with the complete blob; among equals the least busy.
        for source in sorted(usable, key=lambda candidate: (candidate.is_whole, len(candidate.in_flight))):
            if source.retry_at <= now and not self._missing & self._allowed(source, now):
                source.retry_at = now + RETRY.first_s  # even the question about its chunks costs money
            if source.retry_at <= now:
                source.retry_at = -inf
                if source.ask_at <= now:
                    source.ask_at = inf
                    effects.append(RequestAvailability(source.name))
                self._ask(source, effects, now)
        return effects

    def _allowed(self, source: _Source, now: float) -> int:
        """Return the chunks for which a source may be asked."""
        chunks = self._all
        if source.is_metered and now < self._arrived_at + METERED_AFTER_S:
            for other in self._sources.values():
                if not (other.is_metered or other.dropped or other.failures >= METERED_AFTER_FAILURES):
                    chunks &= ~other.chunks
        return chunks

    def _ask(self, source: _Source, effects: list[FetchEffect], now: float) -> None:
        while len(source.in_flight) < source.in_flight_max:
            index = self._next(source, now)
            if index is None:
                break
            source.in_flight.add(index)
            self._unasked &= ~(1 << index)
            self._asked[index] = self._asked.get(index, 0) + 1
            effects.append(RequestChunks(source.name, index, 1))

    def _next(self, source: _Source, now: float) -> int | None:
        offered = source.chunks & self._allowed(source, now)
        wanted = self._unasked & offered
        is_starved = now >= self._fed_at + STARVED_S
        is_shared = source.is_whole and source.part != self._all and not is_starved
        if is_shared:
            wanted &= source.part & ~self._availability()[0]
        for held_by_more in self._availability():
            if rarest := wanted & ~held_by_more:
                return self._any_of(rarest)
        if source.in_flight or is_shared:
            return None  # the endgame uses idle sources only, and no shared ones
        for index, copies in self._asked.items():
            if copies < COPIES_MAX and (offered & self._missing) >> index & 1:
                return index
        return None

    def _availability(self) -> list[int]:
        """Element ``k``: chunks that more than ``k`` partial sources have; the last is empty."""
        if self._held_by is None:
            counted: list[int] = []
            for source in self._sources.values():
                if not source.is_partial or source.is_metered:
                    continue
                carried = source.chunks
                for level, chunks in enumerate(counted):
                    counted[level], carried = chunks | carried, chunks & carried
                if carried:
                    counted.append(carried)
            self._held_by = [*counted, 0]
        return self._held_by

    def _part(self, readers: int, place: int) -> int:
        """Return this site's part: all chunks with ``index % readers == place``."""
        if readers <= 1 or self._chunks < SHARED_CHUNKS_MIN:
            return self._all
        times = -(-self._chunks // readers)
        firsts = ((1 << (readers * times)) - 1) // ((1 << readers) - 1)
        return firsts << place & self._all

    def _any_of(self, chunks: int) -> int:
        """Return one of the chunks: the first after a random position."""
        begin = self._rng.randrange(self._chunks)
        if not (found := chunks >> begin):
            begin, found = 0, chunks
        return begin + (found & -found).bit_length() - 1

    def _why(self) -> str:
        if not self._sources:
            return "no source is known"
        reasons = [
            f"{source.name}: {source.dropped or 'has not sent what is missing'}" for source in self._sources.values()
        ]
        return f"{self.missing} chunks missing; " + "; ".join(sorted(reasons)[:8])
