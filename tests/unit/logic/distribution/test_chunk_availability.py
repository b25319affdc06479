"""What a site tells others of its part of a blob: chunks as bits, and the other readers."""

import zlib

import msgpack
import pytest

from agent.foundation.errors import Malformed
from agent.logic.distribution import chunk_availability
from agent.logic.distribution.chunk_availability import ChunkAvailability, encode_holding, parse_holding


def test_a_holding_travels() -> None:
    holding = ChunkAvailability(b"\x05\x80", readers=20, place=7)
    assert parse_holding(encode_holding(holding)) == holding
    assert holding.mask == 1 << 0 | 1 << 2 | 1 << 15


@pytest.mark.parametrize("data", [b"", b"\xff", bytes(10_000), encode_holding(ChunkAvailability(b""))[:-1]])
def test_what_is_no_holding_is_refused(data: bytes) -> None:
    with pytest.raises(Malformed):
        parse_holding(data)


def test_a_long_bitmap_travels_compressed(monkeypatch):
    monkeypatch.setattr(chunk_availability, "PLAIN_BYTES_MAX", 1000)
    bitmap = (b"\xff" * 32 + bytes(96)) * 64
    encoded = encode_holding(ChunkAvailability(bitmap, 3, 1))
    parsed = parse_holding(encoded)
    assert (parsed.chunks, parsed.readers, parsed.place) == (bitmap, 3, 1)
    assert parsed.report_bytes < len(encoded) < len(bitmap) / 20


def test_the_bitmap_of_16_gib_is_sent_as_release_0_5_reads_it():
    assert msgpack.unpackb(encode_holding(ChunkAvailability(bytes(8192)))) == [bytes(8192), 1, 0]


@pytest.mark.parametrize(
    "compressed",
    [b"no zlib", zlib.compress(b"abc")[:-2], zlib.compress(bytes(chunk_availability.BITMAP_BYTES_MAX + 1))],
)
def test_a_damaged_or_overlong_compressed_bitmap_is_refused(compressed):
    with pytest.raises(Malformed):
        parse_holding(msgpack.packb([b"", 1, 0, compressed]))
