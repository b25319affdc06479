"""A blob's manifest: its size and the hash of each chunk.

The SHA-256 of the manifest is the blob's name. So the digest verifies the manifest, and the manifest verifies
each chunk before it is written, whatever its source.
"""

import hashlib
from collections.abc import Iterable
from typing import Annotated

from agent.foundation.errors import Corruption, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES, MESH_BODY_BYTES_MAX
from agent.wire.membership_records import Identifier
from agent.wire.messagepack_codec import AtMost, Range, pack, unpack

Buffer = bytes | memoryview

CHUNK_BYTES_MIN = 1024
"""Smaller chunks would only enlarge the manifest."""

CHUNKS_MAX = BLOB_BYTES_MAX // CHUNK_BYTES


class Manifest(Struct):
    """Size and chunks of a blob; chunk ``i`` starts at byte ``i * chunk_bytes``."""

    bytes: Annotated[int, Range(0, BLOB_BYTES_MAX)]
    chunk_bytes: Annotated[int, Range(CHUNK_BYTES_MIN, CHUNK_BYTES)]
    chunks: Annotated[tuple[Identifier, ...], AtMost(CHUNKS_MAX)]
    """SHA-256 of each chunk, in order."""

    def __post_init__(self) -> None:
        """Check that the number of chunks matches the size.

        Raises:
            ValueError: it does not (``Malformed`` when the manifest is read by ``parse``).
        """
        if self.chunk_bytes < 1 or len(self.chunks) != -(-self.bytes // self.chunk_bytes):
            raise ValueError("the number of chunks does not follow from the length")

    def length(self, index: int) -> int:
        """Return the size of chunk ``index`` in bytes."""
        return min(self.chunk_bytes, self.bytes - index * self.chunk_bytes)

    def offset(self, index: int) -> int:
        """Return the offset of chunk ``index`` in the blob."""
        return index * self.chunk_bytes

    def is_chunk(self, index: int, data: Buffer) -> bool:
        """Whether ``data`` is exactly chunk ``index``."""
        return len(data) == self.length(index) and hashlib.sha256(data).digest() == self.chunks[index]


def digest_of(encoded: bytes) -> Digest:
    """Return the blob's name: the SHA-256 of its encoded manifest."""
    return Digest(hashlib.sha256(encoded).digest())


def digest_of_data(data: Buffer) -> Digest:
    """Return the name that these bytes have as a blob."""
    with memoryview(data) as view:
        return digest_of(encode(build(view[at : at + CHUNK_BYTES] for at in range(0, len(view), CHUNK_BYTES))))


def build(chunks: Iterable[Buffer], chunk_bytes: int = CHUNK_BYTES) -> Manifest:
    """Build the manifest from a blob's chunks.

    Args:
        chunks: each ``chunk_bytes`` long, except that the last may be shorter.
        chunk_bytes: unit: bytes.

    Raises:
        Refused: the blob is longer than ``BLOB_BYTES_MAX``.
    """
    total = 0
    hashes: list[bytes] = []
    for chunk in chunks:
        assert total % chunk_bytes == 0, "only the last chunk may be short"
        assert 0 < len(chunk) <= chunk_bytes, "a chunk is 1 to chunk_bytes long"
        total += len(chunk)
        if total > BLOB_BYTES_MAX or len(hashes) == CHUNKS_MAX:
            raise Refused("the blob is too large", why=f"the limit is {BLOB_BYTES_MAX} bytes")
        hashes.append(hashlib.sha256(chunk).digest())
    return Manifest(total, chunk_bytes, tuple(hashes))


def encode(manifest: Manifest) -> bytes:
    """Encode a manifest; the hash of the result is the blob's name."""
    return pack(manifest)


def parse(digest: Digest, encoded: bytes) -> Manifest:
    """Verify and decode the manifest named ``digest``.

    Raises:
        Corruption: the hash is wrong.
        Malformed: the hash is right, but it is not a manifest.
    """
    if digest_of(encoded) != digest:
        raise Corruption(f"manifest of {digest.hex()[:16]} has another hash", why="damaged or forged")
    return unpack(Manifest, encoded, MESH_BODY_BYTES_MAX)
