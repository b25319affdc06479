"""Codes a chunk without loss, as a difference from bases that both ends have, or compressed by itself.

A coded chunk is a row of pieces, one for each tensor in it. A piece is ``_PIECE``, and then its planes: all first
bytes of its numbers, all second bytes, and so on, each as ``_SIZE`` and a zstd frame. Sign and exponent vary little,
so their plane shrinks. A difference subtracts the base's numbers as integers, and moves the sign to the lowest bit, so
that small steps in either direction have zeros in their high bytes. That leaves a tenth less than XOR does.

Pieces describe themselves, so decoding needs no layout. This module imports numpy, which the control process must not.
"""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import zstandard
from numpy.typing import NDArray

from agent.foundation.errors import Malformed
from agent.logic.distribution.manifest import Buffer
from agent.logic.distribution.tensor_layout import WIDTHS, Layout, Tensor
from agent.logic.distribution.tensor_matching import COUNTERPARTS_MAX, Span

PIECES_MAX: Final = 64
"""In one chunk. Each costs some 50 µs and 50 bytes."""
SAMPLE_BYTES: Final = 8192
"""The ways to code a piece are compared on this much of it."""
GAIN_MIN: Final = 0.015
"""A piece whose sample shrinks by less is not compressed."""

_PIECE: Final = struct.Struct("<IBBBBQ")
"""Length, method, width, lead, number of the base, and position in the base."""
_SIZE: Final = struct.Struct("<I")
_WINDOW_LOG: Final = 17
_GUESSED_WIDTHS: Final = (1, 2, 4)

ReadBase = Callable[[int, int, int], bytes]
"""Takes the number of a base, a position and a length. It returns fewer bytes if it cannot read them."""

_Numbers = NDArray[np.unsignedinteger[Any]]
_Range = TypeVar("_Range", Tensor, Span)


class _Method(IntEnum):
    STORED = 0
    COMPRESSED = 1
    COPIED = 2
    DIFFERENCE = 3


class _Way(NamedTuple):
    """How a piece is coded."""

    method: _Method
    width: int = 1
    lead: int = 0
    """Bytes of its first number that are in the piece before."""
    base: int = 0
    base_start: int = 0


class ChunkEncoder:
    """Codes the chunks of one blob for one receiver; for one thread."""

    def __init__(self, layout: Layout, spans: Mapping[int, Sequence[Span]], read_base: ReadBase) -> None:
        """``layout`` may be empty. ``spans``: by the number of their base, in the order of the blob."""
        self._layout, self._spans, self._read_base = layout, spans, read_base
        ranges: list[Tensor | Span] = [*layout, *(span for of_base in spans.values() for span in of_base)]
        self._cuts = sorted({edge for each in ranges for edge in (each.start, each.end)})
        # Numbers repeat only by chance or in runs. Looking for no other repeats is twice as fast, and shrinks more.
        for_numbers = zstandard.ZstdCompressionParameters(
            strategy=zstandard.STRATEGY_FAST, window_log=_WINDOW_LOG, hash_log=6, min_match=7
        )
        self._for_numbers = zstandard.ZstdCompressor(compression_params=for_numbers)
        for_text = zstandard.ZstdCompressionParameters.from_level(1, window_log=_WINDOW_LOG)
        self._for_text = zstandard.ZstdCompressor(compression_params=for_text)

    def encode(self, offset: int, chunk: Buffer) -> bytes:
        """Code the chunk that begins at ``offset``; the result may be longer than the chunk."""
        view, end = memoryview(chunk), offset + len(chunk)
        inner = self._cuts[bisect_right(self._cuts, offset) : bisect_right(self._cuts, end - 1)]
        if len(inner) >= PIECES_MAX:
            inner = inner[:: len(inner) // (PIECES_MAX - 1) + 1]
        parts: list[Buffer] = []
        for start, stop in pairwise((offset, *inner, end)):
            data = view[start - offset : stop - offset]
            way, old = self._choose(start, data)
            parts += _PIECE.pack(len(data), *way), *self._body(way, data, old)
        return b"".join(parts)

    def _choose(self, start: int, data: memoryview) -> tuple[_Way, bytes]:
        """Return the way in which a sample of the piece gets shortest, and the bytes of its base."""
        tensor = _covering(self._layout, start)
        shapes = [(tensor.width, (start - tensor.start) % tensor.width)] if tensor else []
        shapes = shapes or [(width, start % width) for width in _GUESSED_WIDTHS]
        ways = [(_Way(_Method.COMPRESSED, *shape), b"") for shape in shapes]
        whole = bytes(data) if self._spans else b""  # a memoryview is compared one byte at a time
        for base, base_start, old in self._counterparts(start, len(data)):
            if old == whole:
                return _Way(_Method.COPIED, base=base, base_start=base_start), b""
            ways += ((_Way(_Method.DIFFERENCE, *shape, base, base_start), old) for shape in shapes)
        begin = max(0, len(data) - SAMPLE_BYTES) // 16 * 8  # in the middle, and with the same lead
        part = slice(begin, begin + SAMPLE_BYTES)
        sizes = [sum(map(len, self._body(way, data[part], old[part]))) for way, old in ways]
        if min(sizes) > len(data[part]) * (1 - GAIN_MIN):
            return _Way(_Method.STORED), b""
        return ways[sizes.index(min(sizes))]

    def _counterparts(self, start: int, length: int) -> Iterator[tuple[int, int, bytes]]:
        """Yield number, position and bytes of the bases that have a counterpart of the piece."""
        covering = ((base, _covering(spans, start)) for base, spans in self._spans.items())
        places = [(base, span.base_start + start - span.start) for base, span in covering if span is not None]
        for base, base_start in places[:COUNTERPARTS_MAX]:
            if len(old := self._read_base(base, base_start, length)) == length:
                yield base, base_start, old

    def _body(self, way: _Way, data: memoryview, old: bytes) -> list[Buffer]:
        if way.method in (_Method.STORED, _Method.COPIED):
            return [data] if way.method is _Method.STORED else []
        numbers = _numbers(data, way)
        if way.method is _Method.DIFFERENCE:
            steps = (numbers - _numbers(old, way)).view(f"<i{way.width}")
            numbers = (steps + steps) ^ (steps >> (8 * way.width - 1))
        is_text = way.method is _Method.COMPRESSED and way.width == 1
        compress = (self._for_text if is_text else self._for_numbers).compress
        frames = [compress(np.ascontiguousarray(plane).data) for plane in _planes(numbers)]
        return [part for frame in frames for part in (_SIZE.pack(len(frame)), frame)]


def _covering(ranges: Sequence[_Range], position: int) -> _Range | None:
    before = bisect_right(ranges, position, key=lambda each: each.start)
    return ranges[before - 1] if before and position < ranges[before - 1].end else None


def _numbers(data: Buffer, way: _Way) -> _Numbers:
    """Return the bytes as unsigned numbers; those that the piece cuts are filled up with zeros."""
    if way.lead or len(data) % way.width:
        data = b"".join((bytes(way.lead), data, bytes(-(way.lead + len(data)) % way.width)))
    return np.frombuffer(data, f"<u{way.width}")


def _planes(numbers: _Numbers) -> NDArray[np.uint8]:
    return numbers.view(np.uint8).reshape(-1, numbers.itemsize).T


class ChunkDecoder:
    """Decodes chunks; for one thread. Time and memory are limited by the chunk's length, whatever the payload is."""

    def __init__(self, read_base: ReadBase) -> None:
        """``read_base`` reads the bases that the receiver has offered, and no others."""
        self._read_base = read_base
        self._zstd = zstandard.ZstdDecompressor(max_window_size=1 << _WINDOW_LOG)

    def decode(self, payload: Buffer, length: int) -> bytes:
        """Return a chunk of ``length`` bytes, which the caller must verify.

        Raises:
            Malformed: the payload is not a coded chunk of that length, or its base cannot be read.
        """
        rest, left, pieces = memoryview(payload), length, list[Buffer]()
        try:
            while rest and len(pieces) < PIECES_MAX:
                size, method, *others = _PIECE.unpack_from(rest)
                way = _Way(_Method(method), *others)
                if not 0 < size <= left or way.width not in WIDTHS or way.lead >= way.width:
                    raise Malformed("a piece of a coded chunk has an impossible size")
                piece, rest = self._piece(way, size, rest[_PIECE.size :])
                pieces.append(piece)
                left -= len(piece)
        except (struct.error, ValueError, zstandard.ZstdError) as error:
            raise Malformed("a coded chunk is damaged", why=str(error)) from None
        if rest or left:
            raise Malformed("a coded chunk has the wrong length")
        return b"".join(pieces)

    def _piece(self, way: _Way, size: int, rest: memoryview) -> tuple[Buffer, memoryview]:
        """Return the bytes of a piece, and what follows it in the payload."""
        if way.method is _Method.STORED:
            return rest[:size], rest[size:]
        if way.method is _Method.COPIED:
            return self._old(way, size), rest
        numbers = np.empty(-(-(way.lead + size) // way.width), f"<u{way.width}")
        for plane in _planes(numbers):
            end = _SIZE.size + _SIZE.unpack_from(rest)[0]
            # Unlike ``decompress``, this does not believe the size that the frame states.
            content = self._zstd.stream_reader(rest[_SIZE.size : end]).read(len(plane))
            if len(content) < len(plane) or end > len(rest):
                raise Malformed("a plane of a coded chunk is too short")
            plane[:], rest = np.frombuffer(content, np.uint8), rest[end:]
        if way.method is _Method.DIFFERENCE:
            numbers = _numbers(self._old(way, size), way) + ((numbers >> 1) ^ -(numbers & 1))
        return numbers.view(np.uint8).data[way.lead : way.lead + size], rest

    def _old(self, way: _Way, size: int) -> bytes:
        if len(old := self._read_base(way.base, way.base_start, size)) < size:
            raise Malformed("the base of a difference cannot be read")
        return old
