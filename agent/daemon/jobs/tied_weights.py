"""Gives users a result that has tied weights under each name, although they have travelled once, and no markers."""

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


async def store_untied(blobs: BlobStore, parameters: Digest) -> Digest:
    """Return the blob that has these held parameters as ``untied`` makes them, which may be the same one."""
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
