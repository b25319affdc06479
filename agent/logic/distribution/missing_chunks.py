"""The chunks that a fetch lacks, kept so that a request costs the same whatever the blob's size.

Consecutive chunks form at most ``PIECES_MAX`` *pieces*. A fetch chooses among pieces, whose sets are integers with one
bit each. It looks at single chunks only inside the chosen pieces, in bitmaps as in ``ChunkAvailability``.
"""

from collections.abc import Iterable
from typing import Final

from agent.logic.distribution.chunk_set import ChunkSet

PIECES_MAX: Final = 4096
"""A set of pieces has 512 bytes, and up to 1 GiB each chunk is a piece."""

_ZERO_OR_ONE: Final = b"0" + b"1" * 255


def ones(count: int) -> int:
    """Return a number whose lowest ``count`` bits are set."""
    return (1 << count) - 1


def first_run(bits: int) -> tuple[int, int]:
    """Return the position and the length of the lowest run of set bits; ``bits`` > 0."""
    first = (bits & -bits).bit_length() - 1
    bits >>= first
    return first, (~bits & (bits + 1)).bit_length() - 1


def read_bits(bitmap: bytes | bytearray, first: int, count: int) -> int:
    """Return ``count`` bits of a bitmap; those beyond its end are 0."""
    return int.from_bytes(bitmap[first >> 3 : (first + count + 7) >> 3], "little") >> (first & 7) & ones(count)


def write_bits(bitmap: bytearray, first: int, bits: int, *, value: bool) -> None:
    """Set or clear bit ``first + i`` of a bitmap for each bit ``i`` of ``bits``; all must be inside the bitmap."""
    begin, end = first >> 3, (first + bits.bit_length() + 7) >> 3
    old, changed = int.from_bytes(bitmap[begin:end], "little"), bits << (first & 7)
    bitmap[begin:end] = (old | changed if value else old & ~changed).to_bytes(end - begin, "little")


class MissingChunks:
    """The missing chunks, and those among them that are *unasked*: no request for them is open."""

    def __init__(self, chunks: int, held: Iterable[int]) -> None:
        """``chunks``: the number of chunks in the blob."""
        self.chunks = chunks
        self.all_chunks = ones(chunks)
        self.piece_chunks = 1 if chunks <= PIECES_MAX else 8 * -(-chunks // (8 * PIECES_MAX))
        """Whole bytes of a bitmap, if more than one chunk."""
        self.pieces = -(-chunks // self.piece_chunks)
        self.all_pieces = ones(self.pieces)
        self._missing = self.bitmap_of(self.all_chunks & ~int.from_bytes(ChunkSet(chunks, held).bitmap, "little"))
        self._unasked = self._missing.copy()
        self.count = int.from_bytes(self._missing, "little").bit_count()
        self.unasked_pieces = self.pieces_among(self.all_chunks)
        """The pieces with an unasked chunk."""

    def bitmap_of(self, chunks: int) -> bytearray:
        """Return the bitmap of a set of this blob's chunks."""
        return bytearray(chunks.to_bytes(-(-self.chunks // 8), "little"))

    def pieces_among(self, chunks: int) -> int:
        """Return the pieces in which one of ``chunks`` is missing. Takes time in proportion to the blob's size."""
        useful = chunks & int.from_bytes(self._missing, "little")
        if self.piece_chunks == 1:
            return useful
        step = self.piece_chunks // 8
        bitmap, merged = useful.to_bytes(self.pieces * step, "little"), 0
        for offset in range(step):
            merged |= int.from_bytes(bitmap[offset::step], "little")
        return int(merged.to_bytes(self.pieces, "big").translate(_ZERO_OR_ONE), 2)

    def share(self, place: int, sites: int) -> int:
        """Return the pieces of one of several sites that divide the blob into ranges."""
        return ones(self.pieces * (place + 1) // sites) ^ ones(self.pieces * place // sites)

    def missing_in(self, first: int, count: int) -> int:
        """Return a range's missing chunks; bit 0 is ``first``."""
        return read_bits(self._missing, first, count)

    def take_run(self, piece: int, within: int, offered: bytearray, count_max: int) -> tuple[int, int] | None:
        """Mark a run of chunks as asked for, and return its first chunk and its length.

        The run begins in ``piece``, stays in the pieces ``within``, and has only unasked chunks of the bitmap
        ``offered``. None: the piece has no such chunk.
        """
        begin = piece * self.piece_chunks
        span = min(first_run(within >> piece)[1] * self.piece_chunks, self.piece_chunks + count_max)
        usable = read_bits(self._unasked, begin, span) & read_bits(offered, begin, span)
        if not usable & ones(self.piece_chunks):
            return None
        offset, count = first_run(usable)
        first, count = begin + offset, min(count, count_max)
        self._set_unasked(first, ones(count), value=False)
        return first, count

    def stored(self, first: int, count: int) -> int:
        """Note that a run is stored; return how many of its chunks were missing."""
        new = read_bits(self._missing, first, count)
        write_bits(self._missing, first, new, value=False)
        self._set_unasked(first, read_bits(self._unasked, first, count), value=False)
        self.count -= new.bit_count()
        return new.bit_count()

    def release(self, first: int, chunks: int) -> None:
        """Make chunks unasked again, if they are missing; bit 0 of ``chunks`` is ``first``."""
        self._set_unasked(first, chunks & read_bits(self._missing, first, chunks.bit_length()), value=True)

    def _set_unasked(self, first: int, chunks: int, *, value: bool) -> None:
        if not chunks:
            return
        write_bits(self._unasked, first, chunks, value=value)
        size = self.piece_chunks
        begin, count = first // size, (first + chunks.bit_length() - 1) // size + 1 - first // size
        if size == 1:
            found = read_bits(self._unasked, begin, count)
        else:
            found = sum(1 << at for at in range(count) if read_bits(self._unasked, (begin + at) * size, size))
        self.unasked_pieces = self.unasked_pieces & ~(ones(count) << begin) | found << begin
