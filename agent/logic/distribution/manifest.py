"""A blob's manifest: its size and the hash of each chunk.

The SHA-256 of the manifest is the blob's name. So the digest verifies the manifest, and the manifest verifies
each chunk before it is written, whatever its source.

It is encoded as the MessagePack array ``[bytes, chunk_bytes, [hash, ...]]``. The hashes stay encoded in memory: as
objects, the million of the largest blob would take three times the space, and stop the event loop for a second.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, overload

import msgpack

from agent.foundation.errors import Corruption, Malformed, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import ID_BYTES, Digest
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES

Buffer = bytes | memoryview

CHUNK_BYTES_MIN = 1024
"""Smaller chunks would only enlarge the manifest."""

CHUNKS_MAX = BLOB_BYTES_MAX // CHUNK_BYTES
SIZE_LIMIT: Final = f"a file may have {BLOB_BYTES_MAX >> 30} GiB"
"""For errors."""

_FIELDS: Final = 3
_HASH_HEAD: Final = bytes((0xC4, ID_BYTES))
"""What MessagePack writes before each hash."""
_ENTRY_BYTES: Final = len(_HASH_HEAD) + ID_BYTES
_HEAD_BYTES_MAX: Final = 32
MANIFEST_BYTES_MAX: Final = _HEAD_BYTES_MAX + CHUNKS_MAX * _ENTRY_BYTES


class ChunkHashes(Sequence[bytes]):
    """The SHA-256 of each chunk, in order."""

    __slots__ = ("entries",)

    def __init__(self, entries: Buffer = b"") -> None:
        """``entries``: the hashes as they are in an encoded manifest."""
        self.entries = entries

    def __len__(self) -> int:
        """The number of chunks."""
        return len(self.entries) // _ENTRY_BYTES

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...
    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        """The hash of one chunk, or those of several."""
        if isinstance(index, slice):
            return [self[number] for number in range(len(self))[index]]
        end = (range(len(self))[index] + 1) * _ENTRY_BYTES
        return bytes(self.entries[end - ID_BYTES : end])

    def __iter__(self) -> Iterator[bytes]:
        """The hashes in order."""
        ends = range(_ENTRY_BYTES, len(self.entries) + 1, _ENTRY_BYTES)
        return (bytes(self.entries[end - ID_BYTES : end]) for end in ends)

    def __eq__(self, other: object) -> bool:
        """Whether both have the same hashes."""
        return isinstance(other, ChunkHashes) and self.entries == other.entries

    def __hash__(self) -> int:
        """Of the hashes."""
        return hash(self.entries)


class Manifest(Struct):
    """Size and chunks of a blob; chunk ``i`` starts at byte ``i * chunk_bytes``."""

    bytes: int
    chunk_bytes: int
    chunks: ChunkHashes

    def length(self, index: int) -> int:
        """Return the size of chunk ``index`` in bytes."""
        return min(self.chunk_bytes, self.bytes - index * self.chunk_bytes)

    def offset(self, index: int) -> int:
        """Return the offset of chunk ``index`` in the blob."""
        return index * self.chunk_bytes

    def is_chunk(self, index: int, data: Buffer) -> bool:
        """Whether ``data`` is exactly chunk ``index``."""
        return len(data) == self.length(index) and hashlib.sha256(data).digest() == self.chunks[index]


class ManifestBuilder:
    """Makes the manifest of a blob whose data comes in pieces of any length."""

    def __init__(self, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._chunk_bytes = chunk_bytes
        self.bytes = 0
        self._entries = bytearray()
        self._last_hash = hashlib.sha256()
        """Of the chunk that is not complete yet."""

    def add(self, piece: Buffer | bytearray) -> None:
        """Append data; ``Refused`` if the blob would be too large."""
        if self.bytes + len(piece) > CHUNKS_MAX * self._chunk_bytes:
            raise Refused("the file is too large", why=SIZE_LIMIT)
        rest = memoryview(piece)
        while rest:
            part = rest[: self._chunk_bytes - self.bytes % self._chunk_bytes]
            self._last_hash.update(part)
            self.bytes += len(part)
            if not self.bytes % self._chunk_bytes:
                self._entries += _HASH_HEAD + self._last_hash.digest()
                self._last_hash = hashlib.sha256()
            rest = rest[len(part) :]

    def finish(self) -> Manifest:
        """Return the manifest of the data so far."""
        last = _HASH_HEAD + self._last_hash.digest() if self.bytes % self._chunk_bytes else b""
        return Manifest(self.bytes, self._chunk_bytes, ChunkHashes(b"".join((self._entries, last))))


def digest_of(encoded: bytes) -> Digest:
    """Return the blob's name: the SHA-256 of its encoded manifest."""
    return Digest(hashlib.sha256(encoded).digest())


def digest_of_data(data: Buffer) -> Digest:
    """Return the name that these bytes have as a blob."""
    return digest_of(encode(build([data])))


def build(pieces: Iterable[Buffer], chunk_bytes: int = CHUNK_BYTES) -> Manifest:
    """Build the manifest from a blob's data; ``Refused`` if it is too large."""
    builder = ManifestBuilder(chunk_bytes)
    for piece in pieces:
        builder.add(piece)
    return builder.finish()


def encode(manifest: Manifest) -> bytes:
    """Encode a manifest; the hash of the result is the blob's name."""
    return b"".join((encode_head(manifest), manifest.chunks.entries))


def encode_head(manifest: Manifest) -> bytes:
    """Return what comes before ``ChunkHashes.entries`` in the encoded manifest."""
    packer = msgpack.Packer(buf_size=_HEAD_BYTES_MAX)
    sizes = packer.pack(manifest.bytes) + packer.pack(manifest.chunk_bytes)
    return b"".join((packer.pack_array_header(_FIELDS), sizes, packer.pack_array_header(len(manifest.chunks))))


def parse(digest: Digest, encoded: bytes) -> Manifest:
    """Verify and decode the manifest named ``digest``.

    Raises:
        Corruption: the hash is wrong.
        Malformed: the hash is right, but it is not a manifest.
    """
    if digest_of(encoded) != digest:
        raise Corruption(f"manifest of {digest.hex()[:16]} has another hash", why="damaged or forged")
    size, chunk_bytes, count, start = _parse_head(encoded[:_HEAD_BYTES_MAX])
    if size > BLOB_BYTES_MAX:
        raise Malformed("the file is too large", why=SIZE_LIMIT)
    if not CHUNK_BYTES_MIN <= chunk_bytes <= CHUNK_BYTES or count != -(-size // chunk_bytes) or count > CHUNKS_MAX:
        raise Malformed("this is no manifest", why="the number of chunks does not follow from the length")
    heads = (encoded[start + at :: _ENTRY_BYTES] == bytes((byte,)) * count for at, byte in enumerate(_HASH_HEAD))
    if len(encoded) != start + count * _ENTRY_BYTES or not all(heads):
        raise Malformed("this is no manifest", why="it lacks a hash for each chunk")
    return Manifest(size, chunk_bytes, ChunkHashes(memoryview(encoded)[start:]))


def _parse_head(head: bytes) -> tuple[int, int, int, int]:
    """Return the blob's size, that of a chunk, the number of hashes, and where they start."""
    unpacker = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES_MAX)
    unpacker.feed(head)
    try:
        fields, size, chunk_bytes = unpacker.read_array_header(), unpacker.unpack(), unpacker.unpack()
        count = unpacker.read_array_header()
    except (ValueError, TypeError, msgpack.UnpackException):
        raise Malformed("this is no manifest", why="it does not begin like one") from None
    if fields != _FIELDS or type(size) is not int or type(chunk_bytes) is not int or size < 0:
        raise Malformed("this is no manifest", why="it does not begin with two sizes")
    return size, chunk_bytes, count, unpacker.tell()
