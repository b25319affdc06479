"""Finds what a site has of a blob that it is about to fetch, so that a new version of a model only travels in part.

Spans of stored blobs are found in two ways. Manifests show equal chunks, with any source and any format, but only if
the data has not moved within a chunk. Layouts show equal tensors wherever they are, and the counterparts of changed
ones. Chunks that can be put together from the spans are verified and stored. The remaining spans are offered to each
source, which may then send differences (``agent.drivers.transfer.coding``).

Only manifests, headers and a sample of each tensor are read in the search.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, MutableSet, Sequence
from contextlib import closing
from itertools import islice
from typing import Final

from agent.drivers.blobs.base_files import BaseFiles
from agent.drivers.blobs.file_writing import BlobFiles
from agent.drivers.blobs.layout_files import LayoutFiles
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.directory_fsync_and_listing import blobs_in
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest, SiteId, short
from agent.logic.distribution.base_offer import build_offer, encode_offer
from agent.logic.distribution.chunk_assembly import assemble, chunks_of, sample_of, spans_of_equal_chunks
from agent.logic.distribution.known_bases import Base, KnownBases
from agent.logic.distribution.manifest import CHUNKS_MAX, Manifest, parse
from agent.logic.distribution.tensor_layout import Layout
from agent.logic.distribution.tensor_matching import Span, TensorMatches
from agent.wire.limits import CHUNK_BYTES

BLOBS_SEARCHED_MAX: Final = 256
"""The newest blobs, beside the other versions of the same model."""
HASHES_READ_MIN, HASHES_READ_PER_CHUNK, HASHES_READ_MAX = 16_384, 256, 3 * CHUNKS_MAX
"""Limit for all manifests together. For each missing chunk, the search may take about as long as hashing it does: a
job's many small updates must not each search the large models of a site. At most, three of the largest blobs."""
SPANS_AT_ONCE: Final = 4096
"""Of equal chunks, which may be a million."""
LAYOUT_FROM_BYTES: Final = 1 << 20
"""For less, asking for a layout would take longer than the transfer that it might save."""
SEARCH_S: Final = 1.0
SEARCH_BYTES_PER_S: Final = 1e9
"""Unrelated blobs are searched for ``SEARCH_S``, and for as long as the missing bytes would take at this rate."""
SEARCH_S_MAX: Final = 30.0
"""Also for other versions. Only the first search of a blob takes long: a spinning disk needs 10 ms for each tensor."""

Store = Callable[[int, bytes], bool]
"""Verifies and stores a chunk; False if it is wrong."""

_log = logging.getLogger(__name__)


class ChunkReuse:
    """The use of stored blobs for one fetch."""

    def __init__(self, files: BlobFiles, digest: Digest, known: KnownBases | None) -> None:
        """Without ``known``, only equal chunks are found."""
        self._files, self._layouts = files, LayoutFiles(files)
        self._digest, self._known = digest, known
        self._spans: dict[Digest, list[Span]] = {}
        """The counterparts of what is still missing."""
        self._is_cancelled = False

    async def store_chunks(
        self, manifest: Manifest, held: MutableSet[int], store: Store, ask_for_layout: Callable[[], Awaitable[Layout]]
    ) -> None:
        """Store the chunks that need not travel, and add them to ``held``; raises only what ``store`` does."""
        before = len(held)
        try:
            sizes = await asyncio.to_thread(self._list_blobs)
            bases = self._choose_bases(sizes) if _missing_bytes(manifest, held) >= LAYOUT_FROM_BYTES else []
            related = (base.digest for base in bases if base.is_related)
            searched = {digest: sizes[digest] for digest in (*related, *list(sizes)[:BLOBS_SEARCHED_MAX])}
            await asyncio.to_thread(self._use_equal_chunks, manifest, held, store, searched)
            if bases and len(held) < len(manifest.chunks) and (layout := await ask_for_layout()):
                await asyncio.to_thread(self._use_tensors, manifest, held, store, layout, bases, sizes)
        except asyncio.CancelledError:
            self._is_cancelled = True  # ends the thread
            raise
        if found := len(held) - before:
            _log.info(
                "blob %s: %d of its %d chunks are in other blobs here", short(self._digest), found, len(manifest.chunks)
            )

    def offer_for(self, site: SiteId) -> bytes:
        """Return the offer for a source. It names only blobs that the source may hold."""
        known = self._known
        allowed = {base: spans for base, spans in self._spans.items() if known and known.may_hold(site, base)}
        return encode_offer(build_offer(allowed, is_metered=self.is_metered(site)))

    def is_metered(self, site: SiteId) -> bool:
        """Whether this site or that source pays for its traffic."""
        return self._known is not None and self._known.is_metered(site)

    def _list_blobs(self) -> dict[Digest, int]:
        """Return the sizes of the complete blobs, the newest first."""
        found = sorted((status.st_mtime, digest, status.st_size) for digest, status in blobs_in(self._files.data))
        return {digest: size for _, digest, size in reversed(found)}

    def _choose_bases(self, sizes: dict[Digest, int]) -> list[Base]:
        if self._known is None:
            return []
        large = [digest for digest, size in sizes.items() if size >= LAYOUT_FROM_BYTES]
        chosen = self._known.choose(self._digest, large[:BLOBS_SEARCHED_MAX])
        return [base for base in chosen if sizes.get(base.digest, 0) >= LAYOUT_FROM_BYTES]

    def _use_equal_chunks(
        self, manifest: Manifest, held: MutableSet[int], store: Store, sizes: Mapping[Digest, int]
    ) -> None:
        missing = len(manifest.chunks) - len(held)
        hashes_left = min(HASHES_READ_MIN + HASHES_READ_PER_CHUNK * missing, HASHES_READ_MAX)
        wanted = sample_of(manifest).keys()
        for other, size in sizes.items():
            if len(held) == len(manifest.chunks) or self._is_cancelled:
                return
            if (hashes := -(-size // CHUNK_BYTES)) > hashes_left:
                continue
            hashes_left -= hashes
            try:
                known = parse(other, self._files.read_manifest(other))
            except AtollError:  # damaged or removed
                continue
            if not wanted.isdisjoint(known.chunks):
                spans = spans_of_equal_chunks(manifest, held, other, known)
                while some := list(islice(spans, SPANS_AT_ONCE)):
                    self._assemble(manifest, held, store, some)

    def _use_tensors(
        self,
        manifest: Manifest,
        held: MutableSet[int],
        store: Store,
        layout: Layout,
        bases: Sequence[Base],
        sizes: dict[Digest, int],
    ) -> None:
        self._layouts.keep(self._digest, layout)  # for the sites that fetch from this one meanwhile
        matches, began = TensorMatches(layout, manifest.bytes), monotonic_s()
        unrelated_s = min(SEARCH_S + _missing_bytes(manifest, held) / SEARCH_BYTES_PER_S, SEARCH_S_MAX)
        for base in bases:
            if self._is_cancelled or monotonic_s() - began > (SEARCH_S_MAX if base.is_related else unrelated_s):
                break
            if of_base := self._layouts.get(base.digest, sizes[base.digest], base.graph):
                matches.add(base.digest, of_base)
        self._assemble(manifest, held, store, matches.best_spans({base.digest for base in bases if base.is_as_open}))
        self._spans = {
            base: [span for span in spans if not all(map(held.__contains__, chunks_of([span], manifest.chunk_bytes)))]
            for base, spans in matches.spans_by_base().items()
        }

    def _assemble(self, manifest: Manifest, held: MutableSet[int], store: Store, spans: Sequence[Span]) -> None:
        def store_unless_cancelled(index: int, data: bytes) -> bool:
            if self._is_cancelled:
                raise asyncio.CancelledError
            return store(index, data)

        with closing(BaseFiles(self._files.data)) as files:
            for index in assemble(manifest, held, spans, files.read, store_unless_cancelled):
                held.add(index)


def _missing_bytes(manifest: Manifest, held: MutableSet[int]) -> int:
    return (len(manifest.chunks) - len(held)) * manifest.chunk_bytes
