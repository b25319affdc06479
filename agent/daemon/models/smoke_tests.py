"""Reads the smoke test of a model with a residency, which is a file and not a part of the catalog."""

import asyncio
from dataclasses import replace

from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import ModelVersion
from agent.wire.limits import GOLDEN_CHARS_MAX

BYTES_MAX = 4 * GOLDEN_CHARS_MAX
"""A character has up to four in UTF-8."""


async def inline_smoke_test(blobs: BlobStore, version: ModelVersion) -> ModelVersion:
    """Return the version for a worker, with the text of its smoke test.

    Raises:
        Corruption, NotFound: the test's file is damaged or not here.
        Malformed: it is too large.
    """
    if (digest := version.smoke_test_file) is None:
        return version
    if blobs.size(digest) > BYTES_MAX:
        raise Malformed("the file of its smoke test is too large")
    path = await blobs.verified_path(digest)
    return replace(version, golden=(await asyncio.to_thread(path.read_bytes)).decode(errors="replace"))
