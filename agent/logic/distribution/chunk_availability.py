"""Reports which chunks of a blob a site has, and how many others are reading it."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.logic.distribution.manifest import CHUNKS_MAX
from agent.wire.messagepack_codec import AtMost, Range, pack, unpack

READERS_MAX = 1024
"""Limit of the reported number of readers."""
HOLDING_BYTES_MAX = CHUNKS_MAX // 8 + 64


class ChunkAvailability(Struct):
    """A site's answer about a blob. It is a hint: sender and receiver verify each chunk."""

    chunks: Annotated[bytes, AtMost(-(-CHUNKS_MAX // 8))]
    """Bit ``i % 8`` of byte ``i // 8`` is set if chunk ``i`` is there. Missing bytes at the end are 0."""
    readers: Annotated[int, Range(1, READERS_MAX)] = 1
    """Sites that have recently requested parts of it, including the one that asks."""
    place: Annotated[int, Range(0, READERS_MAX - 1)] = 0
    """Index of the asking site among them."""

    @property
    def mask(self) -> int:
        """The chunks as a bit mask, as in ``agent.logic.distribution.fetch_schedule``."""
        return int.from_bytes(self.chunks, "little")


def encode_holding(holding: ChunkAvailability) -> bytes:
    """Encode the answer."""
    return pack(holding)


def parse_holding(data: bytes) -> ChunkAvailability:
    """Decode a site's answer.

    Raises:
        Malformed: invalid answer.
    """
    return unpack(ChunkAvailability, data, HOLDING_BYTES_MAX)
