"""The events and effects of a fetch (``fetch_schedule.py``)."""

from typing import Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.state_machine_interface import Woke

SourceRole = Literal["near", "far", "reserve", "spared", "far spared", "earlier partner", "later partner"]
"""``far``: in another region. A *partner* is a near site that fetches from other regions too; the partners divide that
work in an order on which they agree. ``reserve``: costlier to reach than one of the seeds, so it is used only while
the other sources fail or are far slower. ``spared``: a seed whose uplink is better spent on sites that pass its chunks
on to everybody, which this one does not."""

WaitReason = Literal["no source", "sources fail", "sources lack the rest", "metered", "other sites"]
"""``metered``: only metered sources offer the rest, and they are still spared. ``other sites``: the rest is on its way
to sites that will pass it on."""


class SourceAdded(Struct):
    """A new source. A known one gets the new role, and another chance if it was dropped for its silence."""

    source: str
    is_metered: bool = False
    streams: bool = False
    """Whether it takes runs of chunks on one connection, and answers them in order."""
    round_trip_s: float | None = None
    """None: not measured."""
    role: SourceRole = "near"


class AvailabilityReceived(Struct):
    """A source reported its chunks (0: none)."""

    source: str
    chunks: int
    """Bit ``i`` is set if it has chunk ``i``."""
    readers: int = 1
    """Sites that recently requested parts of the blob there, including this one."""
    place: int = 0
    """Index of this site among them."""
    report_bytes: int = 0
    """Size of the report as it was sent."""


class AvailabilityFailed(Struct):
    """A source did not report its chunks."""

    source: str
    reason: str


class ChunksArrived(Struct):
    """Any part of a run was verified and stored."""

    source: str
    first: int
    count: int
    wire_bytes: int | None = None
    """What a stream has carried for them; None: they came as they are."""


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
    """Cancel all requests to ``source``. It is not used again, unless it is added again."""

    source: str


class NeedSources(Struct):
    """The fetch goes on, but should get further sources."""

    dry_spells: int
    """How often it has said so since data last came; 0: a source fails or is slow, and data may still come."""


class NearlyDone(Struct):
    """The last chunks are on their way through the swarm, so links are about to fall idle. Said at most once."""


class Complete(Struct):
    """All chunks are stored."""


class FetchFailed(Struct):
    """The fetch failed; ``reason`` lists each source's failure."""

    reason: str


FetchEvent = (
    SourceAdded | AvailabilityReceived | AvailabilityFailed | ChunksArrived | BytesArrived | ChunksFailed | Woke
)
FetchNotice = NeedSources | NearlyDone
"""For whoever has chosen the sources."""
FetchEffect = RequestAvailability | RequestChunks | Drop | FetchNotice | Complete | FetchFailed
