"""Schedules the fetch of a blob from many sources: a pure machine.

Rules:

- Each source is asked which chunks it has, and those that are still fetching are asked repeatedly: often when the fetch
  begins and ends, because then sites wait for each other, and never so often that it costs much of the traffic.
- Each source is asked for runs of chunks (``piece_choice.py``), as many as its window allows (``request_window.py``).
- A source that sends a wrong chunk is not used again for this blob. One that does not answer is retried later, and
  dropped after ``FAILURES_MAX`` failures in a row.
- When all missing chunks are requested, an idle source is asked for those that are late elsewhere, so that the slowest
  source does not delay the end (endgame mode, Cohen 2003, "Incentives Build Robustness in BitTorrent", section 2.4).
- When a source fails, no data comes, or its peers are far ahead, the fetch asks for further sources. Without data for
  ``stall_s`` it fails; stored chunks are kept for the next one.

The driver verifies and stores each chunk before it reports ``ChunksArrived``; the machine holds no data.
"""

from collections.abc import Iterable
from math import inf
from typing import Final, assert_never

from agent.foundation.backoff import Backoff
from agent.foundation.link_limits import link_limit_s
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution.fetch_events import (
    AvailabilityFailed,
    AvailabilityReceived,
    BytesArrived,
    ChunksArrived,
    ChunksFailed,
    Complete,
    Drop,
    FetchEffect,
    FetchEvent,
    FetchFailed,
    NearlyDone,
    NeedSources,
    RequestAvailability,
    RequestChunks,
    SourceAdded,
    WaitReason,
)
from agent.logic.distribution.fetch_source import Run, Source
from agent.logic.distribution.missing_chunks import MissingChunks, first_run, ones, read_bits, write_bits
from agent.logic.distribution.piece_choice import METERED_AFTER_FAILURES, PieceChoice
from agent.logic.distribution.request_window import RequestWindow
from agent.wire.limits import CHUNK_BYTES

FAILURES_MAX: Final = 4
"""Failures in a row after which a source is dropped; about 4 s of back-off."""

COPIES_MAX: Final = 3
"""Parallel requests for one chunk, including the endgame's. The second source may be slow too."""

SOURCES_MAX: Final = 32
"""More sources do not make a fetch faster. A further one takes the place of one that has nothing to give."""

RUNS_MAX: Final = 256
"""Open requests at one source. Only scattered missing chunks on a long link need so many."""

CHUNKS_PER_SOURCE, SPARE_SOURCE_S = 4, 1.0
"""Each source costs two connections, so a small blob begins with few sources.

One more source is used for each second that the fetch takes.
"""

BLIND_SOURCES_MAX: Final = 4
"""The first near sources are asked for a chunk before they have said what they have, which saves a round trip."""

SHARED_CHUNKS_MIN: Final = 17
"""Blobs up to 4 MiB are fetched from any source: waiting for other readers would take longer."""

ASK_INTERVAL_S_MIN, ASK_INTERVAL_S_MAX = 0.1, 1.0
"""Between questions to a source about its chunks, unless they would cost too much."""

EMPTY_INTERVAL_S_MAX: Final = 8.0
"""Longest interval for a source without any chunk: it may never fetch the blob."""

REPORTS_SHARE, REPORT_HEADER_BYTES, COSTLY_INTERVAL_S_MAX = 0.02, 500, 20.0
"""The reports of all sources, with their headers, take about this share of the traffic. The interval has a limit
because the measured rate may be low only for lack of reports."""

QUEUE_S, QUEUE_S_MIN = 0.5, 0.05
"""How long requests wait at all sources together, and at each (``request_window.py``)."""

DRY_S: Final = 3.0
"""Time without data after which further sources are asked for; one second more each time."""

BEHIND_SHARE, BEHIND_ASKS_MAX = 0.2, 6
"""A fetch to which a peer offers this share of the blob may have slow sources, and asks for another every ``DRY_S``.
It does so only a few times, because its own link may be the slow one."""

ENDING_CHUNKS, ENDING_S = 48, 3.0
"""A chunk takes about the time of so many chunks, or so long, from a seed to the last site."""

METERED_AFTER_S: Final = 20.0
"""Metered sources take over when no data has come for so long."""

RETRY: Final = Backoff(first_s=0.25, max_s=4.0)


class Fetch:
    """The fetch of one blob. After ``Complete`` or ``FetchFailed``, ``is_over`` is True and events are ignored."""

    def __init__(self, *, chunks: int, held: Iterable[int], rng: Rng, now: float, stall_s: float = 30.0) -> None:
        """Start with the missing chunks.

        Args:
            chunks: number of chunks in the blob.
            held: chunks that are already stored.
            rng: randomizes the order of requests.
            now: monotonic seconds.
            stall_s: time without data after which the fetch fails.
        """
        self._missing = MissingChunks(chunks, held)
        self._missing_at_first = self._missing.count
        self._is_small = chunks < SHARED_CHUNKS_MIN
        self._sources: dict[str, Source] = {}
        self._liars: set[str] = set()
        """At most one for each ``SourceAdded``."""
        self._choice = PieceChoice(self._missing, self._sources.values(), rng, now)
        self._effects: list[FetchEffect] = []
        self._lan_stall_s = self._stall_s = stall_s
        self._now = self._began_at = self._data_at = now
        self._dry_at, self._dry_spells = now + DRY_S, 0
        self._behind_at, self._behind_asks = now + DRY_S, 0
        self._may_announce_end = not self._is_small
        self._look_at = inf
        """No source needs attention before."""
        self._report_s = ASK_INTERVAL_S_MIN
        """The last interval between the reports of a peer."""
        self._rng = rng
        self.is_over = False

    @property
    def missing(self) -> int:
        """Number of missing chunks."""
        return self._missing.count

    @property
    def waits_for(self) -> WaitReason | None:
        """Why no data is on its way; None if some is, or the fetch is over."""
        if self.is_over:
            return None
        if not self._sources:
            return "no source"
        working = [source for source in self._sources.values() if not (source.dropped or source.failures)]
        if any(source.in_flight for source in working):
            return "sources fail" if self._dry_spells else None
        return self._why_idle(working)

    def _why_idle(self, working: list[Source]) -> WaitReason:
        offering = [source for source in working if source.is_known and source.pieces & self._missing.unasked_pieces]
        if not all(source.is_metered for source in offering):
            return "other sites"
        failing = (source for source in self._sources.values() if source.dropped or source.failures)
        if any(source.pieces & self._missing.unasked_pieces for source in failing):
            return "sources fail"
        if offering:
            return "metered"
        return "sources lack the rest" if any(source.is_known for source in working) else "sources fail"

    def step(self, event: FetchEvent, now: float) -> list[FetchEffect]:
        """Process an event at monotonic time ``now`` (seconds); return the effects."""
        if self.is_over:
            return []
        self._now, self._effects = now, []
        if isinstance(event, SourceAdded):
            self._add(event)
        elif isinstance(event, ChunksArrived):
            self._arrived(event)
        elif not isinstance(event, Woke) and (source := self._sources.get(event.source)) and not source.dropped:
            self._heard(source, event)
        self._plan()
        return self._effects

    def allow_for(self, round_trip_s: float) -> None:
        """Wait longer for progress, because a source is behind a link with this round trip."""
        self._stall_s = link_limit_s(self._lan_stall_s, round_trip_s)

    def wake_at(self) -> float:
        """Return the time of the next timer event."""
        return inf if self.is_over else min(self._data_at + self._stall_s, self._dry_at, self._look_at)

    # --- what happened ---------------------------------------------------------------------------
    def _add(self, added: SourceAdded) -> None:
        known = self._sources.get(added.source)
        if known is not None and not known.dropped:
            known.role = added.role
        elif added.source in self._liars or not (known or self._make_room()):
            self._effects.append(Drop(added.source))
        else:
            window = RequestWindow(streams=added.streams, round_trip_s=added.round_trip_s)
            chunks, pieces = self._missing.bitmap_of(self._missing.all_chunks), self._missing.all_pieces
            source = Source(added.source, added.role, added.is_metered, window, chunks, pieces, self._now)
            spare = len(self._sources) - (self.missing - 1) // CHUNKS_PER_SOURCE
            if spare > 0 and self._is_small:
                source.retry_at = self._began_at + spare * SPARE_SOURCE_S
            if added.streams and not self._is_small:
                source.coded_share = 0.0
            self._sources[added.source] = source
        self._sources_changed()

    def _make_room(self) -> bool:
        """Forget the most useless source if there are too many; return whether another may be added."""
        if len(self._sources) < SOURCES_MAX:
            return True
        unasked = self._missing.unasked_pieces
        useless = [
            other
            for other in self._sources.values()
            if other.dropped or not (other.in_flight or other.pieces & unasked)
        ]
        if not useless:
            return False
        worst = min(useless, key=lambda other: (not other.dropped, other.sent))
        if not worst.dropped:
            self._drop(worst, "has nothing to give")
        del self._sources[worst.name]
        return True

    def _heard(
        self, source: Source, event: AvailabilityReceived | AvailabilityFailed | BytesArrived | ChunksFailed
    ) -> None:
        match event:
            case AvailabilityReceived():
                self._availability_received(source, event)
            case AvailabilityFailed():
                source.is_asked = False
                self._failed(source, event.reason)
            case BytesArrived():
                source.heard(0, self._now)
                self._data_came()
            case ChunksFailed():
                self._chunks_failed(source, event)
            case _:
                assert_never(event)

    def _availability_received(self, source: Source, event: AvailabilityReceived) -> None:
        chunks = event.chunks & self._missing.all_chunks
        source.window.answered(self._now - source.asked_at)
        source.is_whole, source.is_empty = chunks == self._missing.all_chunks, not chunks
        source.is_seed = source.is_whole and (source.is_seed or not source.is_known)
        source.is_known, source.is_asked, source.failures = True, False, 0
        source.chunks, source.pieces = self._missing.bitmap_of(chunks), self._missing.pieces_among(chunks)
        is_shared = source.is_seed and event.readers > 1
        source.part = self._missing.share(min(event.place, event.readers - 1), event.readers) if is_shared else None
        is_settled = source.is_whole and (self._is_small or not source.is_seed)
        source.ask_at = inf if is_settled else self._now + self._ask_interval_s(source, event.report_bytes)
        self._choice.reported(source, self._now)
        self._check_lag(source)
        self._attend(source)
        for other in self._sources.values():
            if other is not source and not other.in_flight and self._choice.is_rationed(other):
                self._attend(other)

    def _check_lag(self, source: Source) -> None:
        if self._is_small or self._now < self._behind_at or self._behind_asks >= BEHIND_ASKS_MAX:
            return
        if source.is_peer and source.in_flight and source.pieces.bit_count() > BEHIND_SHARE * self._missing.pieces:
            self._behind_at, self._behind_asks = self._now + DRY_S, self._behind_asks + 1
            self._effects.append(NeedSources(0))

    def _ask_interval_s(self, source: Source, report_bytes: int) -> float:
        elapsed_s = self._now - self._began_at
        received = self._missing_at_first - self.missing
        interval_s = min(elapsed_s / 4, EMPTY_INTERVAL_S_MAX if source.is_empty else ASK_INTERVAL_S_MAX)
        if received and elapsed_s:
            chunks_per_s = received / elapsed_s
            if not source.is_empty:
                interval_s = min(interval_s, max(self.missing / chunks_per_s / 8, (self._now - self._data_at) / 4))
            chunks_per_s = max(chunks_per_s, source.window.chunks_per_s)
            round_bytes = len(self._sources) * (report_bytes + REPORT_HEADER_BYTES)
            affordable_s = round_bytes / (REPORTS_SHARE * chunks_per_s * CHUNK_BYTES)
            interval_s = max(interval_s, min(affordable_s, COSTLY_INTERVAL_S_MAX))
        interval_s = max(interval_s, ASK_INTERVAL_S_MIN)
        if source.is_peer and not source.is_empty:
            self._report_s = interval_s
        return interval_s * self._rng.uniform(0.75, 1.25)

    def _arrived(self, event: ChunksArrived) -> None:
        if self._missing.stored(event.first, event.count):
            self._data_came()
            self._check_end()
        if (source := self._sources.get(event.source)) is None:
            return
        source.heard(event.count, self._now)
        if not self._is_small:
            source.note_coding(event.count, event.count * CHUNK_BYTES if event.wire_bytes is None else event.wire_bytes)
        if not source.sent:  # later changes count from the next report
            self._sources_changed()
        if source.failures:
            source.failures = 0
            self._choice.sources_changed()
        in_flight, queue_s = source.in_flight, max(QUEUE_S / len(self._sources), QUEUE_S_MIN)
        for run, chunks in source.settle(event.first, event.count):
            source.sent += chunks.bit_count()
            ahead = source.sent - run.sent_before
            source.window.arrived(chunks.bit_count(), self._now - run.asked_at, ahead, in_flight, queue_s)
        if not source.in_flight and sum(map(self._could_send, self._sources.values())) < BLIND_SOURCES_MAX:
            source.window.open_to(2)  # with few sources, nothing else fills the link while a request travels
        self._attend(source)

    def _check_end(self) -> None:
        received, elapsed_s = self._missing_at_first - self.missing, self._now - self._began_at
        is_near = self.missing <= ENDING_CHUNKS or self.missing * elapsed_s <= ENDING_S * received
        if self._may_announce_end and is_near and received >= self.missing:
            self._may_announce_end = False
            self._effects.append(NearlyDone())

    def _could_send(self, source: Source) -> bool:
        is_offering = not source.is_reserve and source.pieces & self._missing.unasked_pieces
        return not source.dropped and bool(source.in_flight or is_offering)

    def _data_came(self) -> None:
        self._data_at, self._dry_at, self._dry_spells = self._now, self._now + DRY_S, 0

    def _chunks_failed(self, source: Source, event: ChunksFailed) -> None:
        settled = list(source.settle(event.first, event.count))
        for run, chunks in settled:
            self._missing.release(run.first, chunks)
        match event.kind:
            case "bad":
                self._liars.add(source.name)
                self._drop(source, f"sent a wrong chunk {event.first}")
                self._effects.append(NeedSources(0))
            case "missing":
                self._lacks(source, settled)
            case "failed":
                # A broken connection fails all of its requests, which is one failure.
                if any(run.asked_at >= source.retry_at for run, _ in settled):
                    self._failed(source, event.reason)
            case _:
                assert_never(event.kind)
        self._sources_changed()

    def _lacks(self, source: Source, settled: list[tuple[Run, int]]) -> None:
        for run, chunks in settled:
            write_bits(source.chunks, run.first, chunks, value=False)
        if not source.is_known:  # without a list of its chunks, it is not tried at random again
            source.pieces = 0
        elif source.is_whole:
            if not source.is_asked:
                source.ask_at = min(source.ask_at, self._now + ASK_INTERVAL_S_MAX)
            source.is_whole, source.is_seed, source.part = False, False, None
        source.window.close()

    def _failed(self, source: Source, reason: str) -> None:
        source.failures += 1
        source.window.close()
        source.retry_at = self._now + RETRY.pause_s(source.failures) * self._rng.uniform(0.5, 1.0)
        if not source.is_asked:  # an answer shows that it is only busy
            source.ask_at = source.retry_at
        if source.failures == METERED_AFTER_FAILURES:
            self._effects.append(NeedSources(0))
        if source.failures >= FAILURES_MAX:
            self._drop(source, reason or "does not respond")
        self._sources_changed()

    def _drop(self, source: Source, reason: str) -> None:
        source.dropped = reason
        for run in source.runs:
            self._missing.release(run.first, run.awaited)
        source.runs, source.in_flight = [], 0
        self._effects.append(Drop(source.name))

    def _sources_changed(self) -> None:
        self._choice.sources_changed()
        self._look_at = self._now

    # --- what to do ------------------------------------------------------------------------------
    def _plan(self) -> None:
        if not self.missing:
            self._end(Complete())
        elif self._now >= self._data_at + self._stall_s:
            self._end(FetchFailed(self._why()))
        else:
            if self._now >= self._dry_at:
                self._dry_spells += 1
                self._dry_at = self._now + DRY_S + self._dry_spells
                self._effects.append(NeedSources(self._dry_spells))
                self._look_at = self._now
            while self._now >= self._look_at and not self.is_over:  # twice if the endgame begins
                self._attend_all()

    def _end(self, outcome: Complete | FetchFailed) -> None:
        self.is_over = True
        self._effects = [*(effect for effect in self._effects if isinstance(effect, Drop)), outcome]

    def _attend_all(self) -> None:
        usable = [source for source in self._sources.values() if not source.dropped]
        if self._sources and not usable:
            self._end(FetchFailed(self._why()))
        self._look_at = inf
        # Peers first, to spare the seeds; among equals the least busy.
        for source in sorted(usable, key=lambda candidate: (candidate.is_seed, candidate.in_flight)):
            self._attend(source)

    def _attend(self, source: Source) -> None:
        """Send a source the requests that are due, and note when it needs attention again."""
        if source.dropped or not self.missing:
            return
        now, allowed = self._now, self._missing.all_pieces
        if source.is_metered and now < self._data_at + METERED_AFTER_S:
            allowed = self._choice.only_at_metered()
        if source.retry_at > now:
            source.look_at = source.retry_at
        elif source.is_metered and not allowed & self._missing.unasked_pieces and allowed != self._missing.all_pieces:
            source.look_at = self._data_at + METERED_AFTER_S  # even the question about its chunks costs money
        else:
            if source.ask_at <= now:
                source.ask_at, source.asked_at, source.is_asked = inf, now, True
                self._effects.append(RequestAvailability(source.name))
            source.look_at = source.ask_at
            if source.is_known or self._may_ask_blindly(source):
                self._request(source, allowed)
        self._look_at = min(self._look_at, source.look_at)

    def _may_ask_blindly(self, source: Source) -> bool:
        if self._is_small:
            return True
        is_spared = source.is_costly and len(self._sources) > 1
        return not is_spared and source.name in list(self._sources)[:BLIND_SOURCES_MAX]

    def _request(self, source: Source, allowed: int) -> None:
        missing, window = self._missing, source.window
        if not missing.unasked_pieces:
            is_held_back = source.is_reserve and self._choice.is_held_back(source, self._now)
            if not source.in_flight and (self._dry_spells or not is_held_back) and allowed == missing.all_pieces:
                self._repeat_late_requests(source)
            return
        while source.in_flight + window.run_chunks <= window.size and len(source.runs) < RUNS_MAX:
            wanted = missing.unasked_pieces & source.pieces & allowed
            if wanted and not (self._is_small or self._dry_spells):  # a dry fetch counts on nobody
                wanted = self._choice.rationed(source, wanted, self._now, self._report_s)
            if not wanted:
                break
            best = self._choice.rarest(wanted)
            piece = self._choice.first_of(best, source)
            if (run := missing.take_run(piece, best, source.chunks, window.run_chunks)) is None:
                source.pieces &= ~(1 << piece)  # it has only a part of the piece
                self._choice.sources_changed()
            else:
                source.request(*run, self._now)
                self._effects.append(RequestChunks(source.name, *run))
        if not missing.unasked_pieces:
            self._look_at = self._now  # the endgame begins

    def _repeat_late_requests(self, idle: Source) -> None:
        """Ask an idle source for chunks that it would have sent twice over since they were requested elsewhere."""
        if not idle.pieces:
            return
        late_s = SPARE_SOURCE_S if idle.window.delay_s is None else max(2 * idle.window.delay_s, ASK_INTERVAL_S_MIN)
        runs = [run for other in self._sources.values() for run in other.runs if run.copy < COPIES_MAX]
        for run in sorted(runs, key=lambda run: run.asked_at):
            span = run.awaited.bit_length()
            chunks = run.awaited & ~run.repeated & self._missing.missing_in(run.first, span)
            chunks &= read_bits(idle.chunks, run.first, span)
            if chunks and self._now < run.asked_at + late_s:
                idle.look_at = min(idle.look_at, run.asked_at + late_s)
                return
            while chunks and idle.in_flight < idle.window.size and len(idle.runs) < RUNS_MAX:
                offset, count = first_run(chunks)
                count = min(count, idle.window.run_chunks)
                chunks ^= ones(count) << offset
                run.repeated |= ones(count) << offset
                idle.request(run.first + offset, count, self._now, run.copy + 1)
                self._effects.append(RequestChunks(idle.name, run.first + offset, count))

    def _why(self) -> str:
        if not self._sources:
            return "no source is known"
        reasons = [
            f"{source.name}: {source.dropped or 'has not sent what is missing'}" for source in self._sources.values()
        ]
        return f"{self.missing} chunks missing; " + "; ".join(sorted(reasons)[:8])
