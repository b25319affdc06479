"""Stores, lists, checks and removes blobs for the operator."""

import asyncio
import math
import os
import shutil
from collections import deque
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

from aiohttp import web

from agent.daemon.api.interim_responses import keeping_client_waiting
from agent.daemon.api.json_bodies import answer, read_digest, read_object
from agent.daemon.api.unix_socket import peer_pid
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.storage.resumable_uploads import ResumableUploads
from agent.daemon.storage.upload_body import read_upload
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Corruption, Refused, UsageError
from agent.foundation.ids import Digest
from agent.foundation.state_machine_interface import NEVER
from agent.logic.distribution.manifest import SIZE_LIMIT
from agent.logic.distribution.retention import BlobUse
from agent.logic.site.site_events_and_effects import BlobDamaged, BlobsFull, BlobStored, CollectRequested
from agent.wire.answers.blobs import Blob, BlobList, CollectedBlobs, StoredBlob, VerifiedBlob
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.residency_matching import is_within

UPLOADS_MAX = 4
"""More at once would only share one disk."""
UPLOADERS_MAX = 1024
"""The latest uploads whose process is remembered; far more than the files of all pushes at one time."""


class AdminBlobs:
    """Stores, lists, checks and removes the blobs of one site."""

    def __init__(self, driver: Driver, effect_runner: EffectRunner, blobs: BlobStore) -> None:
        self._driver, self._effect_runner, self._blobs = driver, effect_runner, blobs
        self._uploaders: deque[tuple[Digest, int]] = deque(maxlen=UPLOADERS_MAX)
        self.uploads = ResumableUploads(blobs, self._uploaded_from_outside, self._is_within)
        loop = asyncio.get_running_loop()
        blobs.room.on_full = lambda: loop.call_soon_threadsafe(driver.feed, BlobsFull())

    async def blobs(self) -> BlobList:
        """Every blob at this site.

        Raises:
            Malformed: a newer version has decided something that this one cannot read.
        """
        site, now = self._driver.site, monotonic_s()
        references = site.blob_retention.references()
        sizes, parts, free_bytes = await asyncio.to_thread(self._on_disk)
        rows = []
        for digest in sorted(sizes.keys() | parts.keys()):
            uses = references.get(digest, [])
            use = max((blob_use for _, blob_use in uses), default=BlobUse.UNNAMED)
            removal_at = site.blob_retention.removal_at(digest)
            goes_in_s = None if removal_at == NEVER else math.ceil(max(0.0, removal_at - now))
            state = "whole" if digest in sizes else "partial"
            rows.append(
                Blob(
                    digest=digest.hex(),
                    bytes=sizes.get(digest, parts.get(digest, 0)),
                    state="fetching" if self._blobs.is_fetching(digest) else state,
                    standing=use.name.lower(),
                    names=sorted({text for text, _ in uses}),
                    residency=list(site.labels.get(digest, ())),
                    goes_in_s=goes_in_s,
                )
            )
        room = self._blobs.room
        return BlobList(
            blobs=rows,
            used_bytes=room.used_bytes,
            bytes_max=room.bytes_max,
            free_bytes=free_bytes,
            reserve_bytes=room.reserve_bytes,
        )

    async def store_blob(self, stream: AsyncIterator[bytes | memoryview], size: int = 0) -> StoredBlob:
        """Keep a blob under its digest. Nothing is read unless ``size`` bytes fit.

        Raises:
            Refused: larger than BLOB_BYTES_MAX. StoreFault: the disk is full.
        """
        await asyncio.to_thread(self._blobs.require_room, size)
        digest = await self._blobs.put_stream(stream)
        self._driver.feed(BlobStored(digest))
        return StoredBlob(digest=digest.hex(), bytes=self._blobs.size(digest))

    async def collect(self, spared: frozenset[Digest] = frozenset()) -> list[str]:
        """Remove blobs that nothing refers to, and partial ones that are not wanted; returns digests in hex."""
        token, removed = self._effect_runner.expect()
        self._driver.feed(CollectRequested(token, spared))
        return list(await removed)

    async def verify(self, digest: Digest) -> bool:
        """Read a blob and compare it with its digest; a damaged one is fetched again from other sites.

        Raises:
            NotFound: it is not here.
        """
        try:
            await self._blobs.check(digest)
        except Corruption:
            self._driver.feed(BlobDamaged(digest))
            return False
        return True

    def _uploaded_from_outside(self, digest: Digest) -> None:
        self._uploaders.append((digest, 0))  # as for another PID namespace: nobody knows whether the command runs
        self._driver.feed(BlobStored(digest))

    def _is_within(self, residency: tuple[str, ...]) -> bool:
        site = self._driver.site
        return is_within(site.identity.claims.jurisdiction, residency, site.identities.groups)

    def _on_disk(self) -> tuple[dict[Digest, int], dict[Digest, int], int]:
        sizes: dict[Digest, int] = {}
        for digest in self._blobs.list():
            with suppress(AtollError, OSError):  # removed in the meantime
                sizes[digest] = self._blobs.size(digest)
        return sizes, self._blobs.list_partial(), shutil.disk_usage(self._blobs.disk).free

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""
        uploads = asyncio.Semaphore(UPLOADS_MAX)

        async def show(_: web.Request) -> web.Response:
            return answer(await self.blobs())

        async def upload(request: web.Request) -> web.Response:
            size = request.content_length
            if size is None:
                raise UsageError("an upload needs a Content-Length")
            if size > BLOB_BYTES_MAX:
                raise Refused(f"a blob of {size:,} bytes", why=SIZE_LIMIT)
            if uploads.locked():
                raise Busy("too many concurrent uploads", why=f"the limit is {UPLOADS_MAX}")
            pid = peer_pid(connection) if (connection := request.get_extra_info("socket")) else 0
            async with uploads, aclosing(read_upload(request, size)) as body, keeping_client_waiting(request):
                stored = await self.store_blob(body, size)
            self._uploaders.append((read_digest(stored.digest), pid))
            return answer(stored)

        async def collect(_: web.Request) -> web.Response:
            # A command that still runs may be about to sign the document that names its uploads.
            spared = frozenset(digest for digest, pid in self._uploaders if _is_running(pid))
            return answer(CollectedBlobs(removed=await self.collect(spared)))

        async def verify(request: web.Request) -> web.Response:
            digest = read_digest((await read_object(request)).get("digest"))
            return answer(VerifiedBlob(is_sound=await self.verify(digest)))

        return [
            web.get("/1/blobs", show),
            web.post("/1/blobs", upload),
            *self.uploads.routes(),
            web.post("/1/blobs/collect", collect),
            web.post("/1/blobs/verify", verify),
        ]


def _is_running(pid: int) -> bool:
    """A process in another PID namespace counts as running, so its uploads stay for the usual hour."""
    try:
        os.getpgid(pid)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True
