"""What a fetch (``fetch_schedule.py``) knows about one of its sources, and the requests that are open there."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from math import exp, inf
from typing import Final

from agent.logic.distribution.fetch_events import SourceRole
from agent.logic.distribution.missing_chunks import ones
from agent.logic.distribution.request_window import RequestWindow
from agent.wire.limits import CHUNK_BYTES

RECENT_S: Final = 3.0
"""The time constant of a source's recent rate. It spans the pauses between the reports of a peer."""

CODED_CHUNKS: Final = 32
"""The share is an average over about so many chunks, since tensors differ."""


@dataclass(slots=True, eq=False)
class Run:
    """An open request. In its sets of chunks, bit 0 is ``first``."""

    first: int
    awaited: int
    """The chunks that were not answered yet."""
    asked_at: float
    sent_before: int
    """``Source.sent`` at that time."""
    copy: int = 1
    """2 or more if it repeats a late request to another source."""
    repeated: int = 0
    """The chunks for which another source was asked too."""


@dataclass(slots=True, eq=False)
class Source:
    """A site from which chunks are fetched."""

    name: str
    role: SourceRole
    is_metered: bool
    window: RequestWindow
    chunks: bytearray
    """Bitmap of its chunks; all until it has answered."""
    pieces: int
    """The pieces in which it had a missing chunk when it last answered."""
    ask_at: float
    """Time of the next question about its chunks; infinite while one is open, or if none is needed."""
    retry_at: float = -inf
    """It is left alone until then."""
    asked_at: float = 0.0
    is_asked: bool = False
    """The question of that time is open."""
    is_known: bool = False
    is_empty: bool = False
    is_whole: bool = False
    is_seed: bool = False
    """It has had the whole blob since its first answer. Any other known source is a *peer*."""
    part: int | None = None
    """This site's pieces, if it is a seed that other sites read too."""
    runs: list[Run] = field(default_factory=list)
    in_flight: int = 0
    sent: int = 0
    """Chunks that came from it."""
    heard_at: float = -inf
    """When bytes of a chunk last came from it."""
    recent_chunks: float = 0.0
    """Those that had come until then, each with a weight that decays."""
    coded_share: float = 1.0
    """The bytes that it has lately sent for each byte of its chunks; 0 while a stream may yet save any amount."""
    is_wasteful: bool = False
    """It cannot code chunks, and a source with the whole blob saves much by coding."""
    next_chunk: int = -1
    """The chunk after the last run."""
    left_to_others: int = 0
    """The pieces that it offered at the last review, and that other sites were to fetch."""
    overdue: int = 0
    """Those that it had offered at the review before as well."""
    review_at: float = -inf
    look_at: float = inf
    """When there may be something to request from it although nothing has happened."""
    is_slow: bool = False
    """It is so much slower than the others that nobody should wait for what it has."""
    failures: int = 0
    dropped: str = ""
    """Why it was dropped; empty if it is in use."""

    @property
    def is_peer(self) -> bool:
        """Whether it has answered, and fetches the blob too or has just done so."""
        return self.is_known and not self.is_seed

    @property
    def is_reserve(self) -> bool:
        """Whether it is used only while the other sources fail or are far slower."""
        return self.role == "reserve" or self.is_wasteful

    @property
    def is_far(self) -> bool:
        """Whether it is in another region, or costs as much to reach."""
        return self.role in {"far", "far spared", "reserve"}

    @property
    def is_costly(self) -> bool:
        """Whether other sources come first."""
        return self.is_far or self.is_wasteful

    @property
    def is_spared(self) -> bool:
        """Whether it is a seed that this site leaves to others while they supply it as fast."""
        return self.role in {"spared", "far spared"}

    def heard(self, chunks: int, now: float) -> None:
        """Note that bytes have come from it, which complete so many chunks."""
        self.recent_chunks, self.heard_at = RECENT_S * self.recent_chunks_per_s(now) + chunks, now

    def note_coding(self, chunks: int, wire_bytes: int) -> None:
        """Note what chunks took on the wire, before they are counted in ``sent``."""
        weight = chunks / (min(self.sent, CODED_CHUNKS) + chunks)
        self.coded_share += weight * (wire_bytes / (chunks * CHUNK_BYTES) - self.coded_share)

    def recent_chunks_per_s(self, now: float) -> float:
        """Return what it has delivered lately, including the times when it had nothing to give."""
        return self.recent_chunks * exp((self.heard_at - now) / RECENT_S) / RECENT_S

    def silent_s(self, now: float) -> float:
        """Return how long it has owed chunks, or its first answer, without sending anything."""
        if self.runs:
            return now - max(self.heard_at, self.runs[0].asked_at)
        return now - self.asked_at if self.is_asked and not self.is_known else 0.0

    def chunks_per_s(self, now: float) -> float:
        """Return its measured rate, or less if its open requests are late; infinite if nothing is known."""
        waited_s = now - self.runs[0].asked_at if self.runs else 0.0
        return min(self.window.chunks_per_s or inf, self.in_flight / waited_s if waited_s else inf)

    def request(self, first: int, count: int, now: float, copy: int = 1) -> None:
        """Note a request."""
        self.runs.append(Run(first, ones(count), now, self.sent, copy))
        self.in_flight += count
        self.next_chunk = first + count

    def settle(self, first: int, count: int) -> Iterator[tuple[Run, int]]:
        """Close the requests for a range of chunks; yield each run with those of its chunks that were awaited."""
        left = count
        for run in tuple(self.runs):
            if first + count <= run.first or first >= run.first + run.awaited.bit_length():
                continue
            offset = first - run.first
            chunks = run.awaited & (ones(count) << offset if offset >= 0 else ones(count + offset))
            if not chunks:
                continue
            run.awaited ^= chunks
            self.in_flight -= chunks.bit_count()
            if not run.awaited:
                self.runs.remove(run)
            yield run, chunks
            left -= chunks.bit_count()
            if left <= 0:
                return
