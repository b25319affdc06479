"""Reads this site's blobs in the background to find damaged ones, which are then fetched again."""

import asyncio
import logging
import os
from collections.abc import Callable, Collection
from random import Random
from typing import Final

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import AtollError, Corruption, NotFound
from agent.foundation.ids import Digest, short
from agent.logic.distribution.scrub_schedule import FileState, Scrub
from agent.logic.site.site_events_and_effects import BlobDamaged

LOOK_S: Final = 5.0
"""How often file sizes and times are read: a few milliseconds for a thousand files."""
PIECE_CHUNKS: Final = 32
PIECE_S: Final = 0.5
"""8 MiB each half second: 16 MB/s, a few per cent of one core and of any disk."""
RETRY_S: Final = 300.0
"""Pause before a damaged blob is fetched again; by then some site may have it."""

_log = logging.getLogger("atoll.blobs")


class BlobScrubbing:
    """The background reader of one site."""

    def __init__(
        self,
        blobs: BlobStore,
        damaged: Callable[[], Collection[Digest]],
        feed: Callable[[BlobDamaged], object],
        rng: Random,
        held: Collection[Digest] = (),
    ) -> None:
        """``damaged``: blobs known to be damaged and not fetched again yet. ``held``: those that the site counts on."""
        self._held = held
        self._missing: set[Digest] = set()
        self._blobs, self._damaged, self._feed = blobs, damaged, feed
        self._scrub = Scrub(rng)
        self._retry_at = 0.0

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await sleep_until_tick(LOOK_S)
            await self.check_due()

    async def check_due(self) -> None:
        """Check the blobs that are due."""
        now = monotonic_s()
        if now >= self._retry_at:
            self._retry_at = now + RETRY_S
            for digest in tuple(self._damaged()):
                self._feed(BlobDamaged(digest))
        files = await asyncio.to_thread(self._blobs.files)
        # A file must be missing twice, because it may have arrived just after the listing.
        missed_before, self._missing = self._missing, {digest for digest in self._held if digest not in files}
        for digest in sorted(missed_before & self._missing):
            self._feed(BlobDamaged(digest, is_missing=True))
        for digest in self._scrub.due(files, now, self._blobs.verified()):
            await self._check(digest, files[digest])

    async def _check(self, digest: Digest, facts: FileState) -> None:
        try:
            count = len((await asyncio.to_thread(self._blobs.fresh_manifest, digest)).chunks)
            for start in range(0, count, PIECE_CHUNKS):
                piece = range(start, min(start + PIECE_CHUNKS, count))
                await asyncio.to_thread(self._read, digest, piece)
                if piece.stop < count:
                    await asyncio.sleep(PIECE_S)
        except Corruption:
            self._feed(BlobDamaged(digest))
        except NotFound:
            return  # removed meanwhile
        except (AtollError, OSError) as error:
            _log.warning("blob %s cannot be checked: %s", short(digest), error)
        self._scrub.was_read(digest, facts, monotonic_s())

    def _read(self, digest: Digest, piece: range) -> None:
        """Check these chunks on the disk itself, not in the page cache."""
        descriptor = os.open(self._blobs.path(digest), os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        finally:
            os.close(descriptor)
        for index in piece:
            self._blobs.read_chunk(digest, index)
