"""Decides whether a job's tied weights travel once, and gives users a result that has them under each name."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import BinaryIO

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.model_files.file_parts import BUFFER_BYTES
from agent.drivers.model_files.safetensors_files import read_header
from agent.drivers.model_files.untied_parameters import untied
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Job


def may_tie_once(job: Job) -> bool:
    """Return ``Job.ties_once`` for a new job.

    Older sites cannot train such a job, and one may join at any time: so it must be a job that they never take part in.
    Clipping, noise and the robust rules measure the whole update, so their results would change.
    """
    measures_update = job.privacy.epsilon or job.privacy.secure_sum or job.robust_rule
    return bool(job.code) and job.is_split and not measures_update


async def store_untied(blobs: BlobStore, parameters: Digest) -> Digest:
    """Return the blob that has these held parameters with each name of a tied weight, which may be the same one."""
    content = await asyncio.to_thread(untied, blobs.path(parameters))
    if content is None:
        return parameters
    await asyncio.to_thread(blobs.require_room, content.size)
    with content.open() as file:
        return await blobs.put_stream(_pieces(file))


def digest_in_rounds(blobs: BlobStore, digest: str) -> str:
    """Return the digest by which a job's rounds would know an uploaded file; both are hexadecimal."""
    with suppress(AtollError, OSError, ValueError):  # other checks refuse such a file
        return read_header(blobs.path(Digest(bytes.fromhex(digest)))).untied_from or digest
    return digest


async def _pieces(file: BinaryIO) -> AsyncIterator[bytes]:
    while piece := await asyncio.to_thread(file.read, BUFFER_BYTES):
        yield piece
