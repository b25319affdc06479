"""Reports which chunks of a blob a site has, and how many others are reading it."""

import zlib
from dataclasses import replace
from typing import Annotated

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.distribution.manifest import CHUNKS_MAX
from agent.wire.messagepack_codec import AtMost, Range, omitted, pack, unpack

READERS_MAX = 1024
"""Limit of the reported number of readers."""
BITMAP_BYTES_MAX = -(-CHUNKS_MAX // 8)
HOLDING_BYTES_MAX = BITMAP_BYTES_MAX + 64
PLAIN_BYTES_MAX = 8192
"""A longer bitmap is sent compressed. Its blob has more than 16 GiB, so no site of release 0.5 asks for it."""


class ChunkAvailability(Struct):
    """A site's answer about a blob. It is a hint: sender and receiver verify each chunk."""

    chunks: Annotated[bytes, AtMost(BITMAP_BYTES_MAX)]
    """Bit ``i % 8`` of byte ``i // 8`` is set if chunk ``i`` is there. Missing bytes at the end are 0."""
    readers: Annotated[int, Range(1, READERS_MAX)] = 1
    """Sites that have recently requested parts of it, including the one that asks."""
    place: Annotated[int, Range(0, READERS_MAX - 1)] = 0
    """Index of the asking site among them."""
    compressed: Annotated[bytes, AtMost(BITMAP_BYTES_MAX)] = omitted(b"")
    """``chunks`` in zlib's format, if it was sent so. Sites fetch long runs, which leave a few KiB of any bitmap."""

    @property
    def report_bytes(self) -> int:
        """The size of the bitmap as it was sent."""
        return len(self.compressed or self.chunks)

    @property
    def mask(self) -> int:
        """The chunks as a bit mask, as in ``agent.logic.distribution.fetch_schedule``."""
        return int.from_bytes(self.chunks, "little")


def encode_holding(holding: ChunkAvailability) -> bytes:
    """Encode the answer."""
    if len(holding.chunks) > PLAIN_BYTES_MAX:
        compressed = zlib.compress(holding.chunks, 1)
        if len(compressed) < len(holding.chunks):
            holding = replace(holding, chunks=b"", compressed=compressed)
    return pack(holding)


def parse_holding(data: bytes) -> ChunkAvailability:
    """Decode a site's answer.

    Raises:
        Malformed: invalid answer.
    """
    holding = unpack(ChunkAvailability, data, HOLDING_BYTES_MAX)
    if not holding.compressed:
        return holding
    inflater = zlib.decompressobj()
    try:
        chunks = inflater.decompress(holding.compressed, BITMAP_BYTES_MAX + 1)
    except zlib.error as error:
        raise Malformed("a compressed list of chunks is damaged", why=str(error)) from None
    if not inflater.eof or len(chunks) > BITMAP_BYTES_MAX:
        raise Malformed("a compressed list of chunks is cut off or too long", why=f"the limit is {CHUNKS_MAX} chunks")
    return replace(holding, chunks=chunks)
