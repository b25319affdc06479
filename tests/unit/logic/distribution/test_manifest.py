import hashlib
import tracemalloc

import msgpack
import pytest

from agent.foundation.errors import Corruption, Malformed
from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import CHUNKS_MAX, MANIFEST_BYTES_MAX, build, digest_of, encode, parse
from agent.wire.limits import CHUNK_BYTES

CHUNK = 1024
DATA = bytes(range(256)) * 10  # 2,560 bytes: two whole chunks and a half


def pieces(data: bytes) -> list[bytes]:
    return [data[at : at + CHUNK] for at in range(0, len(data), CHUNK)]


def test_a_manifest_describes_every_byte() -> None:
    manifest = build(pieces(DATA), CHUNK)
    assert (manifest.bytes, len(manifest.chunks)) == (2560, 3)
    assert [manifest.length(i) for i in range(3)] == [1024, 1024, 512]
    assert [manifest.offset(i) for i in range(3)] == [0, 1024, 2048]
    for index, piece in enumerate(pieces(DATA)):
        assert manifest.is_chunk(index, piece)
        assert not manifest.is_chunk(index, piece[:-1])
        assert not manifest.is_chunk(index, bytes(len(piece)))


def test_an_empty_blob_has_a_name_too() -> None:
    manifest = build([], CHUNK)
    assert (manifest.bytes, list(manifest.chunks)) == (0, [])
    assert parse(digest_of(encode(manifest)), encode(manifest)) == manifest


def test_a_digest_is_the_hash_of_the_manifest() -> None:
    encoded = encode(build(pieces(DATA), CHUNK))
    digest = Digest(hashlib.sha256(encoded).digest())
    assert parse(digest, encoded).bytes == 2560
    with pytest.raises(Corruption):
        parse(digest, encoded + b"\0")
    with pytest.raises(Corruption):
        parse(Digest(bytes(32)), encoded)


@pytest.mark.parametrize(
    "fields",
    [
        [2560, 1024, [bytes(32)] * 2],
        [2560, 1024, [bytes(32)] * 4],
        [2560, 0, []],
        [2560, 1, [bytes(32)] * 2560],
        [-1, 1024, []],
        [1 << 40, 262144, []],
        [10, 1024, [bytes(31)]],
        ["10", 1024, [bytes(32)]],
        [10, 1024],
    ],
)
def test_a_manifest_that_does_not_add_up_is_malformed(fields: list[object]) -> None:
    encoded: bytes = msgpack.packb(fields)
    with pytest.raises(Malformed):
        parse(digest_of(encoded), encoded)


def test_any_bytes_are_a_manifest_or_malformed() -> None:
    good = encode(build(pieces(DATA), CHUNK))
    for cut in range(len(good)):
        with pytest.raises(Malformed):
            parse(digest_of(good[:cut]), good[:cut])


@pytest.mark.parametrize("chunks", [0, 1, 15, 16, 65_535, 65_536])
def test_the_encoding_is_that_of_msgpack_so_that_no_digest_changes(chunks: int) -> None:
    piece = bytes(CHUNK)
    expected = msgpack.packb([chunks * CHUNK, CHUNK, [hashlib.sha256(piece).digest()] * chunks])
    assert encode(build([piece] * chunks, CHUNK)) == expected
    assert encode(parse(digest_of(expected), expected)) == expected


def test_the_manifest_of_the_largest_file_is_read_without_a_copy() -> None:
    last = hashlib.sha256(bytes(CHUNK_BYTES)).digest()
    encoded = msgpack.packb([256 << 30, CHUNK_BYTES, [bytes(32)] * (CHUNKS_MAX - 1) + [last]])
    assert len(encoded) <= MANIFEST_BYTES_MAX
    tracemalloc.start()
    try:
        manifest = parse(digest_of(encoded), encoded)
        assert tracemalloc.get_traced_memory()[1] < len(encoded) / 10
    finally:
        tracemalloc.stop()
    assert manifest.is_chunk(CHUNKS_MAX - 1, bytes(CHUNK_BYTES))
    assert manifest.chunks[-2:] == [bytes(32), last]


def test_the_manifest_does_not_depend_on_how_the_data_is_cut() -> None:
    assert build([DATA[:10], b"", DATA[10:2100], DATA[2100:]], CHUNK) == build(pieces(DATA), CHUNK)
