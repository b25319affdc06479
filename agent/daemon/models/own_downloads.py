"""Measures this site's download of a model or an upgrade over all its files, and says what holds it up."""

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.blobs.fetch_progress import FetchProgress
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.wire.answers.site_download import Download
from agent.wire.limits import CHUNK_BYTES

SOURCES_TOLD_MAX: Final = 16
REASONS: Final = {
    "checking": "checking what it already has",
    "storing": "writing it to disk",
    "other sites": "waiting for sites that will pass it on",
    "metered": "only metered sites offer the rest",
    "sources lack the rest": "its sources do not have the rest yet",
    "sources fail": "its sources do not respond",
    "no source": "looking for a site that has it",
    "queued": "waiting for this site's other downloads",
}
"""Words for ``FetchProgress.waits_for``. If the files of a model differ, the first of these counts."""
BYTES_PER_S_MIN: Final = 200
"""Less is the traffic of questions and answers, and no download: it would hide why the site waits."""
_LACKS_SPACE: Final = ("the disk is full", "the quota for blobs is used up")
"""In the reason of a failed fetch (``drivers/blobs/quota.py``)."""


async def measure_download(row: Download, blobs: BlobStore, files: Sequence[Digest], failure: str = "") -> Download:
    """Fill in how far the download is; ``failure`` says why its last attempt has failed, if it has."""
    running = {digest: found for digest in files if (found := blobs.progress(digest)) is not None}
    stored = {digest: found.stored_bytes for digest, found in running.items() if found.total_bytes}
    ended = [found for digest in files if digest not in running and (found := blobs.last_progress(digest))]
    done = sum(stored.values()) + await asyncio.to_thread(bytes_here, blobs, {*files} - stored.keys())
    row.bytes = min(done, row.total_bytes or done)
    row.received_bytes = sum(found.wire_bytes for found in (*running.values(), *ended))
    row.saved_bytes = sum(found.saved_bytes for found in (*running.values(), *ended))
    if stored:
        _add_rate(row, [*running.values()])
    if row.waits_for_hours:
        row.waits_for, row.why = "hours", f"paused until its hours {row.waits_for_hours}"
    elif not row.bytes_per_s:
        row.waits_for, row.why = _explain([*running.values()], failure)
    return row


def _add_rate(row: Download, running: Sequence[FetchProgress]) -> None:
    # On a slow link, bytes arrive for a long time before their chunk is stored.
    row.bytes_per_s = math.ceil(sum(max(found.bytes_per_s, found.wire_bytes_per_s) for found in running))
    if row.bytes_per_s < BYTES_PER_S_MIN and not any(found.bytes_per_s for found in running):
        row.bytes_per_s = 0
    row.received_bytes_per_s = math.ceil(sum(found.wire_bytes_per_s for found in running))
    row.sources = sorted({source for found in running for source in found.sources})[:SOURCES_TOLD_MAX]
    if row.bytes_per_s and row.total_bytes:
        row.left_s = math.ceil((row.total_bytes - row.bytes) / row.bytes_per_s)


def _explain(running: Sequence[FetchProgress], failure: str) -> tuple[str, str]:
    """Return ``waits_for`` and ``why`` of a download that receives nothing."""
    reasons = {found.waits_for for found in running}
    reason = next((reason for reason in REASONS if reason in reasons), "")
    if failure and reason in ("", "no source") and None not in reasons:
        return "disk space" if any(words in failure for words in _LACKS_SPACE) else "retry", failure
    if None in reasons and not reason:
        return "data", "waiting for the data that it has asked for"
    return reason or "no source", REASONS[reason or "no source"]


def bytes_here(blobs: BlobStore, files: Iterable[Digest]) -> int:
    """Count the verified chunks on disk, so that the figure holds across pauses and restarts. Blocks."""
    total = 0
    for digest in files:
        with suppress(AtollError):  # its download has not begun
            if blobs.is_held(digest):
                total += blobs.size(digest)
            else:
                chunks = int.from_bytes(blobs.read_map(digest), "little").bit_count()
                total += min(chunks * CHUNK_BYTES, blobs.manifest(digest).bytes)
    return total
