"""Fetches of blobs over shared links, as coarse as a round of hundreds of sites needs them.

The links are those of the swarm's simulation. That one runs the real schedule for each chunk, which would take days
here. This module follows it in what costs time: a fetch begins with several round trips, asks all its sources for
pieces, gets them also from sites that still fetch, and fails only after a long time if its sources are silent.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from typing import Final, cast

from agent.foundation.ids import Digest
from agent.logic.federation.state.events import BlobFailed, BlobStored
from agent.simulation.job_site import FleetAccess, JobSite
from agent.simulation.network import Network
from agent.simulation.swarm.links import Action, Connection, Link, Timeline

PIECE_BYTES_MAX: Final = 16e6
PIECES_PER_SOURCE: Final = 2
"""Requests under way at one source, so that the link is busy while the next request travels."""
SMALL_BYTES: Final = 1e5
SMALL_ROUND_TRIPS, LARGE_ROUND_TRIPS = 3, 8
"""Before a fetch runs at full speed: handshakes and the manifest, and for a large blob a stream or TCP's slow start."""
STALL_S: Final = 30.0
"""A fetch without data fails after this time, as ``Fetch`` and the call for a manifest do."""
ASK_EVERY_S: Final = 1.0
"""How often sources that have nothing to give are asked again."""


class _NetworkTimeline(Timeline):
    """The clock of a job's simulation, in the form that links take."""

    def __init__(self, network: Network[int]) -> None:
        self._network = network

    @property
    def now(self) -> float:  # type: ignore[override]
        return self._network.now

    def at(self, when: float, action: Action) -> None:
        self._network.call_at(when, cast("Callable[[], None]", action))


@dataclass(slots=True, eq=False)
class _Source:
    site: JobSite
    boot_epoch: int
    connection: Connection
    asked: set[int] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class _Fetch:
    site: JobSite
    boot_epoch: int
    digest: Digest
    piece_bytes: int
    unasked: set[int]
    progressed_at: float
    sources: dict[int, _Source] = field(default_factory=dict)
    held: set[int] = field(default_factory=set)
    has_begun: bool = False


class Transfers:
    """The links and the running fetches of all sites."""

    def __init__(
        self, fleet: FleetAccess, bytes_per_s: float, round_trip_s: float, size: Callable[[Digest], float]
    ) -> None:
        """Each site can send and receive ``bytes_per_s``. ``size`` returns the bytes of a blob."""
        self._fleet, self._round_trip_s, self._size = fleet, round_trip_s, size
        self._time = _NetworkTimeline(fleet.network)
        self._links = [Link(self._time, bytes_per_s, bytes_per_s) for _ in fleet.sites]
        self._fetches: dict[tuple[int, Digest], _Fetch] = {}
        self.sent: Counter[int] = Counter()
        """Bytes by site."""

    def fetch(self, site: JobSite, digest: Digest, sources: Sequence[JobSite]) -> None:
        """Begin a fetch, or give further sources to a running one."""
        if digest in site.blobs:
            self._fleet.later(site, self._time.now, BlobStored(digest))
            return
        fetch = self._fetches.get((site.index, digest))
        if fetch is None or not self._is_running(fetch):
            size = self._size(digest)
            pieces = ceil(size / PIECE_BYTES_MAX)
            fetch = _Fetch(site, site.boot_epoch, digest, ceil(size / pieces), set(range(pieces)), self._time.now)
            self._fetches[site.index, digest] = fetch
            round_trips = SMALL_ROUND_TRIPS if size < SMALL_BYTES else LARGE_ROUND_TRIPS
            self._time.after(
                (round_trips - 1) * self._round_trip_s, partial(self._look, fetch)
            )  # the last is a request
        for source in sources:
            if source.index not in fetch.sources:
                connection = Connection(self._links[site.index], self._round_trip_s / 2)
                fetch.sources[source.index] = _Source(source, source.boot_epoch, connection)

    def _is_running(self, fetch: _Fetch) -> bool:
        is_known = self._fetches.get((fetch.site.index, fetch.digest)) is fetch
        return is_known and self._fleet.lives(fetch.site, fetch.boot_epoch)

    def _answers(self, source: _Source) -> bool:
        return self._fleet.lives(source.site, source.boot_epoch)

    def _look(self, fetch: _Fetch) -> None:
        """Ask all sources for pieces, and give up if none can come."""
        if not self._is_running(fetch):
            return
        sources = list(fetch.sources.values())
        for source in sources:
            if not self._answers(source):
                fetch.unasked |= source.asked
                source.asked.clear()
        self._fleet.rng.shuffle(sources)
        for source in sources:
            self._ask(fetch, source)
        is_waiting = any(source.asked for source in sources)
        fetch.has_begun = fetch.has_begun or is_waiting or any(self._fetch_at(source, fetch) for source in sources)
        is_refused = not fetch.has_begun and all(map(self._answers, sources))
        has_stalled = not is_waiting and self._time.now - fetch.progressed_at >= STALL_S
        was_computed = fetch.digest in fetch.site.blobs
        if is_refused or has_stalled or was_computed:
            self._end(fetch)
        else:
            self._time.after(ASK_EVERY_S, partial(self._look, fetch))

    def _fetch_at(self, source: _Source, fetch: _Fetch) -> _Fetch | None:
        """Return the source's own fetch of the blob, if it passes pieces on."""
        own = self._fetches.get((source.site.index, fetch.digest))
        is_shared = own is not None and own.has_begun and source.site.labels.allows(fetch.digest, fetch.site.id)
        return own if is_shared and own is not None and self._is_running(own) else None

    def _offered(self, source: _Source, fetch: _Fetch) -> set[int]:
        if not self._answers(source):
            return set()
        if fetch.digest in source.site.blobs and source.site.labels.allows(fetch.digest, fetch.site.id):
            return fetch.unasked
        own = self._fetch_at(source, fetch)
        return set() if own is None else own.held & fetch.unasked

    def _ask(self, fetch: _Fetch, source: _Source) -> None:
        while fetch.unasked and len(source.asked) < PIECES_PER_SOURCE and (offered := self._offered(source, fetch)):
            piece = self._fleet.rng.choice(tuple(offered))
            fetch.unasked.remove(piece)
            source.asked.add(piece)
            self._time.after(self._round_trip_s / 2, partial(self._send, fetch, source, piece))

    def _send(self, fetch: _Fetch, source: _Source, piece: int) -> None:
        if self._answers(source) and self._is_running(fetch):
            fetch.site.arriving.add(fetch.digest)
            arrived = partial(self._arrived, fetch, source, piece)
            self._links[source.site.index].send(source.connection, fetch.piece_bytes, arrived)

    def _arrived(self, fetch: _Fetch, source: _Source, piece: int) -> None:
        if not self._answers(source):
            return
        self.sent[source.site.index] += fetch.piece_bytes
        if not self._is_running(fetch):
            return
        source.asked.remove(piece)
        fetch.held.add(piece)
        fetch.progressed_at = self._time.now
        if fetch.unasked or any(other.asked for other in fetch.sources.values()):
            self._ask(fetch, source)
        else:
            fetch.site.blobs.add(fetch.digest)
            self._end(fetch)

    def _end(self, fetch: _Fetch) -> None:
        site, digest = fetch.site, fetch.digest
        del self._fetches[site.index, digest]
        site.arriving.discard(digest)
        event = BlobStored(digest) if digest in site.blobs else BlobFailed(digest, "no source")
        self._fleet.later(site, self._time.now, event)
