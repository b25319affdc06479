"""Rounds a change of parameters to 8 or 4 bits a value, and reads it back.

A change is stored in pieces, each within one tensor. An exact piece is float32. Any other has a float32 step for each
``BLOCK`` values, and their multiples of it: as int8, or as int4 in two's complement with the earlier value in the low
half of a byte, padded to four bytes. ``quantized_updates`` and ``quantized_ranges`` say where the pieces are.

Reading a value is one multiplication, so every processor reads the same bits.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from agent.workers.aggregation.parameter_files import Floats

BLOCK = 256
"""Values that share a step, which adds 1.6 % to int8. An outlier makes only its own block coarse."""
BYTE_BITS = 8


class Piece(NamedTuple):
    """Consecutive values of one tensor, and where they are stored."""

    tensor: str
    first: int
    """Index of its first value in the tensor."""
    start: int
    """Index of its first value among all."""
    size: int
    floats_at: int
    """The offset of its steps, or of its exact values."""
    multiples_at: int | None
    """None: it is exact."""

    @property
    def at(self) -> slice:
        """Its values among all."""
        return slice(self.start, self.start + self.size)


def steps_bytes(values: int) -> int:
    """Return the size of the steps of so many values."""
    return 4 * -(-values // BLOCK)


def multiples_bytes(values: int, bits: int) -> int:
    """Return the size of the multiples of so many values, with their padding."""
    return 4 * -(-values * bits // 32)


class QuantizedValues:
    """Stored pieces that follow each other without a gap. Several threads may use them at once."""

    def __init__(self, bits: int, parts: Sequence[tuple[Sequence[Piece], memoryview, int]]) -> None:
        """``parts``: in order, some pieces with the bytes that hold them, and the offset at which those bytes begin."""
        self._bits = bits
        self._parts = [part for part in parts if part[0]]
        self._starts = [pieces[0].start for pieces, _, _ in self._parts]

    def pieces(self, at: slice | None = None) -> list[Piece]:
        """Return the pieces that have any of the values ``at``; None: all."""
        found: list[Piece] = []
        for pieces, _, _ in self._parts if at is None else self._parts[self._part_of(at.start) :]:
            if at is None:
                found += pieces
                continue
            first = max(0, bisect_right(pieces, at.start, key=_start) - 1)
            end = bisect_left(pieces, at.stop, key=_start)
            found += pieces[first:end]
            if end < len(pieces):
                break
        return found

    def block(self, at: slice) -> Floats:
        """Return the change of the values ``at`` in a new array; it may be NaN."""
        found = [
            self._read(piece, max(0, at.start - piece.start), min(piece.size, at.stop - piece.start))
            for piece in self.pieces(at)
        ]
        return found[0] if len(found) == 1 else np.concatenate(found)

    def write(self, piece: Piece, change: Floats, left: Floats | None = None) -> None:
        """Store a piece's finite change; ``left`` receives what rounding has left over."""
        floats, codes = self._stored(piece)
        if codes is None:
            floats[:] = change
            if left is not None:
                left[:] = 0
            return
        blocks = (np.pad(change, (0, -change.size % BLOCK)) if change.size % BLOCK else change).reshape(-1, BLOCK)
        most = 2 ** (self._bits - 1) - 1
        scratch = np.abs(blocks)
        steps = scratch.max(axis=1, keepdims=True) / most
        np.divide(blocks, np.where(steps > 0, steps, 1), out=scratch)
        np.rint(scratch, out=scratch)
        # A subnormal step is so imprecise that a multiple may exceed the range.
        np.clip(scratch, -most, most, out=scratch)
        floats[:] = steps[:, 0]
        codes[:] = _packed(scratch.astype(np.int8).reshape(-1), self._bits)[: codes.size]
        if left is not None:
            scratch *= steps
            np.subtract(change, scratch.reshape(-1)[: change.size], out=left)

    def _read(self, piece: Piece, first: int, end: int) -> Floats:
        floats, codes = self._stored(piece)
        if codes is None:
            return floats[first:end].copy()
        first_block, end_block, block_bytes = first // BLOCK, -(-end // BLOCK), BLOCK * self._bits // BYTE_BITS
        multiples = _unpacked(codes[first_block * block_bytes : end_block * block_bytes], self._bits)
        blocks = np.empty((end_block - first_block, BLOCK), np.float32)
        values = blocks.reshape(-1)
        values[: multiples.size] = multiples
        values[multiples.size :] = 0
        with np.errstate(over="ignore", invalid="ignore"):  # the reader refuses what is not finite
            blocks *= floats[first_block:end_block, None]
        return values[first - first_block * BLOCK : end - first_block * BLOCK]

    def _part_of(self, index: int) -> int:
        return bisect_right(self._starts, index) - 1

    def _stored(self, piece: Piece) -> tuple[Floats, NDArray[np.uint8] | None]:
        """Return views of a piece's steps and packed multiples, or of its exact values."""
        _, content, offset = self._parts[self._part_of(piece.start)]
        if piece.multiples_at is None:
            return np.frombuffer(content, "<f4", piece.size, piece.floats_at - offset), None
        steps = np.frombuffer(content, "<f4", steps_bytes(piece.size) // 4, piece.floats_at - offset)
        codes = np.frombuffer(content, np.uint8, multiples_bytes(piece.size, self._bits), piece.multiples_at - offset)
        return steps, codes


def _start(piece: Piece) -> int:
    return piece.start


def _packed(multiples: NDArray[np.int8], bits: int) -> NDArray[np.uint8]:
    if bits == BYTE_BITS:
        return multiples.view(np.uint8)
    # Pairs as 16-bit words: numpy is several times slower on every second byte.
    pairs = multiples.view("<u2") & 0x0F0F
    pairs |= pairs >> 4
    packed: NDArray[np.uint8] = pairs.astype(np.uint8)
    return packed


def _unpacked(codes: NDArray[np.uint8], bits: int) -> NDArray[np.int8]:
    if bits == BYTE_BITS:
        return codes.view(np.int8)
    # Each half goes to the top of a byte of its own, from where a signed shift extends its sign.
    pairs = codes.astype("<u2")
    pairs <<= 4
    pairs |= pairs << 4
    pairs &= 0xF0F0
    multiples = pairs.view(np.int8)
    multiples >>= 4
    return multiples
