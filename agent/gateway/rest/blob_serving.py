"""Serves blobs to other sites, as manifests, chunks and streams, within their residency labels.

Only blobs that the view lists are served, and only to sites whose certificate places them in a jurisdiction that the
blob's label allows; an update only to its readers. A blob that is still being fetched is served as far as it is
complete. An audit entry is on disk before a site gets the first part of a blob, and again before it resumes after
``READER_S``. The same holds for the base of a difference, since a site that only claims to have one could work out its
bytes; that entry has a size of 0.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.network.tls import peer_leaf
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.errors import Busy, Corruption, NotFound, Refused, UsageError
from agent.foundation.ids import ID_BYTES, Digest, SiteId, short
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.peer_calls import Callers
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.upload_queue import UploadQueue
from agent.gateway.requests.authorization import MEMBERS
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import CALLER, RELAY
from agent.gateway.rest.routes import Ports, Route, Undocumented
from agent.logic.distribution.chunk_availability import READERS_MAX, ChunkAvailability, encode_holding
from agent.logic.distribution.manifest import CHUNKS_MAX, Manifest, encode_head
from agent.logic.identity.certificates import Identity
from agent.wire import blob_stream
from agent.wire.internal.transfers import BasesGranted, StreamedBlob
from agent.wire.limits import CHUNK_BYTES
from agent.wire.residency_matching import is_within

if TYPE_CHECKING:
    from agent.gateway.rest.blob_streams import SentStreams

READER_S = 10.0
"""After this time without a request, a site no longer counts as a reader; a fetch asks its sources every second."""
BLOBS_MAX = 64
"""Blobs whose readers are known at a time."""
READS_AT_ONCE = 8
"""Disk reads in progress; further ones wait here rather than in the executor's queue."""
TURN_S, TURN_BYTES_MIN = 0.05, 1024
"""Under an upload limit, a stream's turn has the bytes of this time, so that each receiver gets some every second."""
QUEUE_FULL_S = 1.0
"""A stream waits so long if single chunks have filled the queue of uploads."""
_BYTES = "application/octet-stream"


_Reading = tuple[Digest, SiteId, SiteId | None]
"""A blob, who reads it, and the relay."""


def blob_routes(gateway: Gateway) -> list[Route]:
    """Return the routes from which other sites fetch blobs."""
    folder, bytes_per_s = Path(gateway.settings.blob_dir), gateway.settings.blob_bytes_per_s
    identity_dir = gateway.settings.identity_dir
    blobs = BlobEndpoints(gateway.state, gateway.callers, folder, gateway.control, bytes_per_s, identity_dir)
    gateway.close_relayed.append(blobs.close_relayed)
    gateway.reconfigure.append(lambda settings: blobs.limit_rate(settings.blob_bytes_per_s))
    entry = Undocumented("part of the protocol between sites")
    return [
        Route("GET", "/blobs/{digest}/manifest", blobs.manifest, MEMBERS, entry, ports=Ports.SITES),
        Route("GET", "/blobs/{digest}/held", blobs.held, MEMBERS, entry, ports=Ports.SITES),
        Route("GET", "/blobs/{digest}/chunks/{index}", blobs.chunk, MEMBERS, entry, ports=Ports.SITES),
        Route("GET", "/blobs/{digest}/layout", blobs.layout, MEMBERS, entry, ports=Ports.SITES),
        Route("GET", blob_stream.PATH, blobs.stream, MEMBERS, entry, ports=Ports.SITES),
    ]


class Readers:
    """The sites that read each blob now; both numbers are limited."""

    def __init__(self) -> None:
        self._blobs: OrderedDict[Digest, dict[bytes, float]] = OrderedDict()
        """When each site last asked for a part; the most recent blobs and sites come last."""

    def note(self, digest: Digest, site: bytes, now: float) -> None:
        """Record that the site asks for a part of the blob."""
        readers = self._blobs.setdefault(digest, {})
        self._blobs.move_to_end(digest)
        if len(self._blobs) > BLOBS_MAX:
            self._blobs.popitem(last=False)
        readers.pop(site, None)
        readers[site] = now
        if len(readers) > READERS_MAX:
            del readers[next(iter(readers))]

    def is_reading(self, digest: Digest, site: bytes, now: float) -> bool:
        """Whether the site has asked for a part within ``READER_S``."""
        return self._blobs.get(digest, {}).get(site, -inf) > now - READER_S

    def connections(self, digest: Digest, site: bytes, now: float) -> tuple[int, int]:
        """Return how many sites read the blob, always including ``site``, and the index of ``site`` among them."""
        others = [reader for reader in self._blobs.get(digest, {}) if self.is_reading(digest, reader, now)]
        active = sorted({site, *others})
        return min(len(active), READERS_MAX), min(active.index(site), READERS_MAX - 1)


class BlobEndpoints:
    """``GET /blobs/<hex>/manifest``, ``.../held``, ``.../layout``, ``.../chunks/<index>`` and ``.../stream``."""

    def __init__(
        self,
        state: SiteState,
        callers: Callers,
        directory: Path,
        control: ControlChannel,
        bytes_per_s: float,
        identity_dir: str,
    ) -> None:
        """``bytes_per_s``: upload limit for all blobs together; 0 means no limit."""
        self._state, self._directory, self._identity_dir = state, directory, identity_dir
        self._streams: SentStreams | None = None
        self._bytes_per_s = 0.0
        self._uploads: UploadQueue | None = None
        self.limit_rate(bytes_per_s)
        self._control = control
        self._entries: dict[_Reading, asyncio.Task[None]] = {}
        """Audit entries that are being written; limited by the number of requests in progress."""
        self._callers = callers
        self._store = BlobStore(directory)
        self._readers = Readers()
        self._ways = Readers()
        """The readers again, by ``_way``, because a reader needs an audit entry for each relay that it uses."""
        self._reads = asyncio.Semaphore(READS_AT_ONCE)
        self._parsing = asyncio.Lock()
        """So that a manifest is read once, when all sites ask for a new blob at the same time."""

    def limit_rate(self, bytes_per_s: float) -> None:
        """Set the upload limit; chunks that wait already leave at the former rate."""
        if bytes_per_s != self._bytes_per_s:
            self._bytes_per_s = bytes_per_s
            self._uploads = UploadQueue(bytes_per_s) if bytes_per_s else None

    async def manifest(self, request: web.Request) -> web.Response:
        """Send the encoded manifest. All who ask for a large one share the copy in memory, of up to 34 MiB."""
        digest = await self._allowed(request)
        manifest = await self._read_manifest(digest)
        if len(manifest.chunks.entries) > CHUNK_BYTES:
            return web.Response(body=_in_pieces(manifest), content_type=_BYTES)
        async with self._reads:
            data = await asyncio.to_thread(self._store.read_manifest, digest)
        return web.Response(body=data, content_type=_BYTES)

    async def held(self, request: web.Request) -> web.Response:
        """Send which chunks are here, and how many sites read the blob."""
        digest = await self._allowed(request)
        async with self._reads:
            chunks = await asyncio.to_thread(self._store.read_map, digest)
        readers = self._readers.connections(digest, request[CALLER], monotonic_s())
        body = encode_holding(ChunkAvailability(chunks, *readers))
        return web.Response(body=body, content_type=_BYTES)

    async def layout(self, request: web.Request) -> web.Response:
        """Send where the blob's tensors are."""
        digest = await self._allowed(request)
        async with self._reads:
            data = await asyncio.to_thread(self._store.read_layout, digest, self._state.view.graph_of(digest))
        return web.Response(body=data, content_type=_BYTES)

    async def chunk(self, request: web.Request) -> web.Response:
        """Send one chunk, which is checked against the manifest when it is read."""
        digest = await self._allowed(request)
        index = request.match_info["index"]
        if not (index.isascii() and index.isdigit() and len(index) <= len(str(CHUNKS_MAX))):
            raise UsageError("the index of the chunk is not a number")
        async with self._reads:
            try:
                data = await asyncio.to_thread(self._store.read_chunk, digest, int(index))
            except Corruption as error:  # it is fetched again; the caller tries another site
                self._control.blob_unreadable(digest)
                raise NotFound(f"chunk {index} of blob {short(digest)} is not here") from error
        if self._uploads is not None:
            await self._uploads.turn(request[CALLER], len(data))
        return web.Response(body=data, content_type=_BYTES)

    async def stream(self, request: web.Request) -> web.Response:
        """Turn the connection into a stream of chunks; see ``agent.wire.blob_stream``."""
        from agent.gateway.rest.blob_streams import SentStreams, StreamTerms  # noqa: PLC0415 - not needed to start

        leaf = peer_leaf(request.get_extra_info("ssl_object"))
        site, relay, digest = request[CALLER], request.get(RELAY), await self._allowed(request)
        manifest = await self._read_manifest(digest)

        bases: list[Digest] = []

        def require_allowed() -> tuple[str, ...]:
            identity = self._callers.verify(leaf)
            for base in bases:
                self._label_for(identity, base)
            return self._label_for(identity, digest)

        async def grant_bases(offered: Sequence[bytes]) -> BasesGranted:
            bases[:] = await self._usable_bases(self._callers.verify(leaf), offered, relay)
            return BasesGranted(tuple(bases), self._state.view.graph_of(digest) or b"")

        async def take_turn(size: int) -> int:
            granted = await self._wait_for_turn(site, size)
            await self._note_reader(digest, site, require_allowed(), relay)
            return granted

        self._streams = self._streams or SentStreams(self._identity_dir)
        blob = StreamedBlob(str(self._directory.absolute()), digest, manifest.bytes, manifest.chunk_bytes)
        terms = StreamTerms(site, relay is not None, require_allowed, take_turn, grant_bases)
        await self._streams.serve(request, blob, terms)
        return web.Response()

    async def _usable_bases(self, identity: Identity, offered: Sequence[bytes], relay: SiteId | None) -> list[Digest]:
        """Return the blobs that are here and that the site may fetch, each with its audit entry."""
        usable = []
        for base in map(Digest, offered):
            label = self._state.view.label(base)
            if label is not None and not self._why_refused(identity, base, label) and self._store.is_held(base):
                await self._control.blob(base, identity.site, label, 0, relay)
                usable.append(base)
        return usable

    def close_relayed(self) -> None:
        """End the streams that pass a relay."""
        if self._streams is not None:
            self._streams.close_relayed()

    async def _wait_for_turn(self, site: SiteId, size: int) -> int:
        """Return how many bytes a stream may send; 0 without a limit. All streams of a site have one share."""
        while self._uploads is not None:
            granted = min(size, max(round(TURN_S * self._bytes_per_s), TURN_BYTES_MIN))
            try:
                await self._uploads.turn(site, granted)
            except Busy:
                await asyncio.sleep(QUEUE_FULL_S)
            else:
                return granted
        return 0

    async def _allowed(self, request: web.Request) -> Digest:
        identity = self._callers.identify(request.transport)
        assert request.get(CALLER) == identity.site
        text = request.match_info["digest"]
        try:
            digest = Digest(bytes.fromhex(text))
        except ValueError:
            digest = Digest(b"")
        if len(digest) != ID_BYTES:
            raise UsageError("a blob is named by its digest in hex")
        await self._note_reader(digest, identity.site, self._label_for(identity, digest), request.get(RELAY))
        return digest

    def _label_for(self, identity: Identity, digest: Digest) -> tuple[str, ...]:
        """Return the blob's residency; ``NotFound`` or ``Refused`` unless the site may have the blob now."""
        label = self._state.view.label(digest) if self._state.has_view else None
        if label is None:
            raise NotFound(f"no blob {short(digest)} here")
        if why := self._why_refused(identity, digest, label):
            self._state.refusals.note(f"blob {short(digest)}", f"site {identity.claims.name}", why)
            raise Refused(f"blob {short(digest)} must not go to {identity.claims.name}", why=why)
        return label

    def _why_refused(self, identity: Identity, digest: Digest, label: tuple[str, ...]) -> str:
        view, place = self._state.view, identity.claims.jurisdiction
        if is_within(place, label, view.groups):  # the certificate may be from before a move
            place = view.moved.get(identity.site, place)
        if not is_within(place, label, view.groups):
            return f"it may be held in {', '.join(label)}, the site is in {place}"
        return "" if view.is_reader(digest, identity.site) else "it is an update, and the site does not aggregate it"

    async def _note_reader(self, digest: Digest, site: SiteId, label: tuple[str, ...], relay: SiteId | None) -> None:
        await self._audit_reader(digest, site, label, relay)
        self._readers.note(digest, site, monotonic_s())
        self._ways.note(digest, _way(site, relay), monotonic_s())

    async def _read_manifest(self, digest: Digest) -> Manifest:
        try:
            async with self._parsing:
                return await asyncio.to_thread(self._store.manifest, digest)
        except Corruption as error:  # as in ``chunk``
            self._control.blob_unreadable(digest)
            raise NotFound(f"blob {short(digest)} is not here") from error

    async def _audit_reader(self, digest: Digest, site: SiteId, label: tuple[str, ...], relay: SiteId | None) -> None:
        """Make sure that the audit log says that the site reads this blob, and through which relay."""
        if self._ways.is_reading(digest, _way(site, relay), monotonic_s()):
            return
        manifest = await self._read_manifest(digest)
        key = (digest, site, relay)
        if (entry := self._entries.get(key)) is None:
            writing = self._control.blob(digest, site, label, manifest.bytes, relay)
            entry = self._entries[key] = asyncio.create_task(writing)
            entry.add_done_callback(partial(self._finish_entry, key))
        await shield(entry)

    def _finish_entry(self, key: _Reading, entry: "asyncio.Task[None]") -> None:
        del self._entries[key]
        if not entry.cancelled():
            entry.exception()  # all callers may be gone: asyncio need not log the exception then


async def _in_pieces(manifest: Manifest) -> AsyncIterator[bytes]:
    yield encode_head(manifest)
    entries = manifest.chunks.entries
    for start in range(0, len(entries), CHUNK_BYTES):
        yield bytes(entries[start : start + CHUNK_BYTES])
        await asyncio.sleep(0)  # a fast link would never make this wait, and requests would


def _way(site: SiteId, relay: SiteId | None) -> bytes:
    return site + (relay or b"")
