"""One simulated site's fetch of one blob: stands in for ``agent.drivers.blobs.fetch`` and for its sources' gateways."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random
from typing import Final, assert_never

from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.distribution import fetch_events as events
from agent.logic.distribution.chunk_availability import ChunkAvailability, encode_holding
from agent.logic.distribution.fetch_schedule import REPORT_HEADER_BYTES, Fetch
from agent.logic.distribution.missing_chunks import ones, read_bits, write_bits
from agent.logic.site.site_events_and_effects import FetchBlob
from agent.simulation.swarm.links import Action, Connection, Link, Timeline
from agent.wire.limits import CHUNK_BYTES

MANIFEST_STAGGER_S, SILENCE_S, READER_S = 0.5, 15.0, 10.0
"""As in the driver and the gateway."""
HANDSHAKE_ROUND_TRIPS: Final = 2
MANIFEST_BYTES_PER_CHUNK: Final = 34


@dataclass(slots=True, eq=False)
class Host:
    """A site's link and blob store. A host whose link is cut is silent, which takes others longest to notice."""

    id: SiteId
    link: Link
    region: int
    streams: bool = True
    is_liar: bool = False
    access_s: float = 0.0
    """Added to each of its round trips."""
    maps: dict[Digest, bytearray] = field(default_factory=dict)
    """The chunks of each blob whose manifest is here."""
    readers: dict[Digest, dict[SiteId, float]] = field(default_factory=dict)
    connected: set[SiteId] = field(default_factory=set)
    received: Counter["Host"] = field(default_factory=Counter)
    """Chunks, by their sender."""
    report_bytes: int = 0


@dataclass(slots=True)
class Surroundings:
    """What all transfers share."""

    time: Timeline
    rng: Random
    hosts: dict[SiteId, Host]
    round_trip_s: Callable[[Host, Host], float]
    chunks: int
    """Of each blob."""
    message_chunks: int = 1
    """Chunks of a run that travel and are reported together; more than 1 saves time with huge blobs."""
    coded_share: float = 1.0


@dataclass(slots=True)
class _Stream:
    connection: Connection
    open_at: float
    heard_at: float
    awaited: int = 0


class Transfer:
    """Gets the manifest, and then runs ``Fetch``."""

    def __init__(
        self,
        world: Surroundings,
        host: Host,
        digest: Digest,
        ended: Callable[[bool], None],
        on_notice: Callable[[events.FetchNotice], None],
    ) -> None:
        """``ended`` is told whether the blob is complete."""
        self._world, self._time, self._host, self._digest = world, world.time, host, digest
        self._ended, self._on_notice = ended, on_notice
        self._added: dict[str, events.SourceAdded] = {}
        self._streams: dict[str, _Stream] = {}
        self._asked = self._refused = 0
        self._fetch: Fetch | None = None
        self._wake_at = inf
        self._is_over = False

    def add(self, order: FetchBlob) -> None:
        """Add sources; the first call begins the transfer."""
        roles, is_first = dict(order.roles), not self._added
        for site, _ in order.sources:
            streams = self._host.streams and self._world.hosts[site].streams
            added = events.SourceAdded(site.hex(), site in order.metered, streams, None, roles.get(site, "near"))
            self._added[added.source] = added
            self._step(added)
        if is_first and self._digest in self._host.maps:
            self._time.after(0.0, partial(self._begin, ""))
        elif is_first:
            self._time.after(0.0, partial(self._ask_for_manifest, 0))

    def _source(self, name: str) -> Host:
        return self._world.hosts[SiteId(bytes.fromhex(name))]

    def _call(self, source: Host, answer: Callable[[], tuple[int, Action]], silent: Action) -> None:
        """Make a request. ``answer`` runs at the source, and returns the answer's size and what its arrival does."""
        round_trip_s = self._world.round_trip_s(self._host, source)
        handshake_s = 0.0 if source.id in self._host.connected else HANDSHAKE_ROUND_TRIPS * round_trip_s
        self._host.connected.add(source.id)
        has_arrived = False

        def arrived(then: Action) -> None:
            nonlocal has_arrived
            has_arrived = True
            then()

        def check() -> None:
            if has_arrived or self._is_over or self._host.link.is_cut:
                return
            if source.link.is_cut:
                silent()
            else:
                self._time.after(SILENCE_S, check)

        def serve() -> None:
            if self._digest in source.maps:
                source.readers.setdefault(self._digest, {})[self._host.id] = self._time.now
            size, then = answer()
            source.link.send(Connection(self._host.link, round_trip_s / 2), size, partial(arrived, then))

        self._time.after(handshake_s + round_trip_s / 2, serve)
        self._time.after(SILENCE_S, check)

    # --- the manifest ----------------------------------------------------------------------------
    def _ask_for_manifest(self, place: int) -> None:
        if self._fetch or self._is_over or place != self._asked:
            return
        if place < len(self._added):
            name = list(self._added)[place]
            self._asked += 1
            self._call(self._source(name), partial(self._manifest_at, name), self._no_manifest)
            stagger_s = MANIFEST_STAGGER_S * (self._asked - self._refused)
            self._time.after(stagger_s, partial(self._ask_for_manifest, place + 1))
        elif self._refused == self._asked:
            self._end(is_complete=False)

    def _manifest_at(self, name: str) -> tuple[int, Action]:
        if self._digest not in self._source(name).maps:
            return REPORT_HEADER_BYTES, self._no_manifest
        return REPORT_HEADER_BYTES + MANIFEST_BYTES_PER_CHUNK * self._world.chunks, partial(self._begin, name)

    def _no_manifest(self) -> None:
        self._refused += 1
        self._ask_for_manifest(self._asked)

    def _begin(self, answered: str) -> None:
        if self._fetch or self._is_over:
            return
        chunks = self._world.chunks
        is_new = self._digest not in self._host.maps
        bitmap = self._host.maps.setdefault(self._digest, bytearray(-(-chunks // 8)))
        held = () if is_new else (index for index in range(chunks) if read_bits(bitmap, index, 1))
        self._fetch = Fetch(chunks=chunks, held=held, rng=self._world.rng, now=self._time.now)
        for added in sorted(self._added.values(), key=lambda added: (added.is_metered, added.source != answered)):
            self._step(added)
        self._tell_flow()

    # --- the chunks ------------------------------------------------------------------------------
    def _step(self, event: events.FetchEvent) -> None:
        if self._fetch is None or self._is_over or self._host.link.is_cut:
            return
        for effect in self._fetch.step(event, self._time.now):
            self._carry_out(effect)
        if (wake_at := self._fetch.wake_at()) < self._wake_at:
            self._wake_at = wake_at
            self._time.at(wake_at, partial(self._woke, wake_at))

    def _woke(self, at: float) -> None:
        if at == self._wake_at:
            self._wake_at = inf
            self._step(Woke())

    def _carry_out(self, effect: events.FetchEffect) -> None:
        match effect:
            case events.RequestChunks():
                self._request(effect)
            case events.RequestAvailability(name):
                silent = partial(self._step, events.AvailabilityFailed(name, "no answer"))
                self._call(self._source(name), partial(self._availability_at, name), silent)
            case events.Drop(name):
                self._close(name)
            case events.NeedSources() | events.NearlyDone():
                self._time.after(0.0, partial(self._on_notice, effect))
            case events.Complete() | events.FetchFailed():
                self._end(is_complete=isinstance(effect, events.Complete))
            case _:
                assert_never(effect)

    def _close(self, name: str) -> None:
        if stream := self._streams.pop(name, None):
            stream.connection.is_closed = True

    def _end(self, *, is_complete: bool) -> None:
        self._is_over = True
        for name in tuple(self._streams):
            self._close(name)
        self._ended(is_complete)

    def _availability_at(self, name: str) -> tuple[int, Action]:
        source = self._source(name)
        bitmap, seen = bytes(source.maps.get(self._digest, b"")), source.readers.get(self._digest, {})
        readers = sorted({self._host.id, *(site for site, at in seen.items() if at > self._time.now - READER_S)})
        place = readers.index(self._host.id)
        size = len(encode_holding(ChunkAvailability(bitmap, len(readers), place)))
        self._host.report_bytes += size + REPORT_HEADER_BYTES
        report = events.AvailabilityReceived(name, int.from_bytes(bitmap, "little"), len(readers), place, size)
        return size + REPORT_HEADER_BYTES, partial(self._step, report)

    def _request(self, request: events.RequestChunks) -> None:
        source, now = self._source(request.source), self._time.now
        if (stream := self._streams.get(request.source)) is None:
            round_trip_s = self._world.round_trip_s(self._host, source)
            stream = _Stream(
                Connection(self._host.link, round_trip_s / 2), now + HANDSHAKE_ROUND_TRIPS * round_trip_s, now
            )
            self._streams[request.source] = stream
        stream.awaited += request.count
        self._time.at(max(now, stream.open_at) + stream.connection.one_way_s, partial(self._serve, request, stream))

    def _serve(self, request: events.RequestChunks, stream: _Stream) -> None:
        name, end = request.source, request.first + request.count
        source = self._source(name)
        for first in range(request.first, end, self._world.message_chunks):
            count = min(self._world.message_chunks, end - first)
            if read_bits(source.maps.get(self._digest, b""), first, count) == ones(count):
                got = partial(self._got, name, stream, first, count)
                source.link.send(stream.connection, self._wire_bytes(name, count), got)
            else:
                missing = partial(self._got, name, stream, first, count, is_missing=True)
                source.link.send(stream.connection, REPORT_HEADER_BYTES, missing)

    def _wire_bytes(self, name: str, count: int) -> int:
        return round(count * CHUNK_BYTES * (self._world.coded_share if self._added[name].streams else 1.0))

    def _got(self, name: str, stream: _Stream, first: int, count: int, *, is_missing: bool = False) -> None:
        source = self._source(name)
        stream.awaited -= count
        self._host.received[source] += 0 if is_missing else count
        if stream.connection.is_closed:
            return
        if is_missing or source.is_liar:
            self._step(events.ChunksFailed(name, first, count, "missing" if is_missing else "bad"))
        else:
            write_bits(self._host.maps[self._digest], first, ones(count), value=True)
            self._step(events.ChunksArrived(name, first, count, self._wire_bytes(name, count)))

    def _tell_flow(self) -> None:
        """Each second, report the streams on which bytes flow, and fail those that have been silent for too long."""
        if self._is_over or self._host.link.is_cut:
            return
        for name, stream in tuple(self._streams.items()):
            if not (stream.awaited and self._source(name).link.is_cut):
                stream.heard_at = self._time.now
                if stream.awaited and self._time.now > stream.open_at:
                    self._step(events.BytesArrived(name))
            elif self._time.now > stream.heard_at + SILENCE_S:
                self._close(name)
                self._step(events.ChunksFailed(name, 0, self._world.chunks, "failed", "no answer"))
        self._time.after(1.0, self._tell_flow)
