"""Tokens: plain arrays as nanoGPT writes them, files with the header of llm.c, and NumPy's ``.npy``."""

import ast
import math
import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from io import BufferedReader
from typing import Final, NamedTuple

from agent.drivers.datasets.sharding.format_interface import BLOCK_BYTES, Block, SampleFormat
from agent.drivers.datasets.sharding.source_files import SourceFile
from agent.foundation.errors import UsageError
from agent.logic.datasets.index import DatasetIndex, Shard

TOKEN_BYTES: Final = 3
"""No vocabulary has 16 million entries, so a larger number shows that the integer type is wrong."""
SEQUENCE_MAX: Final = 1 << 24
"""A sample then has 64 MiB."""
_NPY: Final = b"\x93NUMPY"
_NPY_HEADER_BYTES_MAX: Final = 10_000
"""As in NumPy."""
_LLMC_HEADER_BYTES: Final = 1024
_LLMC_TYPES: Final = {20240520: "uint16", 20240801: "uint32"}
_LLMC_QUESTIONS: Final = 20240522
_HALVES_SEEN_MIN, _HIGH_HALF_MAX = 512, 15
"""So many pairs of 16-bit numbers, the second one always this small, are rather 32-bit tokens."""


class _Array(NamedTuple):
    """What follows a file's header."""

    dtype: str
    tokens: int | None = None
    """None: as many as the file holds."""
    row: int = 0
    """Tokens in a row; 0 if it has one dimension."""
    is_big_endian: bool = False

    @property
    def width(self) -> int:
        return int(self.dtype.removeprefix("u").removeprefix("int")) // 8


@dataclass
class TokenFormat(SampleFormat[bytes]):
    """A sample is ``sequence`` consecutive tokens. Samples do not overlap, and run on into the next file."""

    _first: tuple[str, _Array] | None = None
    _sequence: int = 0
    _width: int = 0
    _rest: bytes = b""

    def read(self, source: SourceFile, file: BufferedReader) -> Iterator[Block[bytes]]:
        """See ``SampleFormat``."""
        if source.is_compressed:
            raise UsageError(f"{source.name} is compressed", mend="unpack files of tokens first")
        array = self._read_header(source, file)
        _check_size(source.name, array, source.bytes - file.tell())
        self._agree(source.name, array)
        sample_bytes, position = self._sequence * self._width, 0
        while data := file.read(BLOCK_BYTES):
            if not position and array.tokens is None and array.width == 2 and _has_small_halves(data):  # noqa: PLR2004 - 16 bits
                raise UsageError(
                    f"{source.name} seems to hold tokens of 32 bits",
                    why="read as uint16, every second token is near 0",
                    mend="give --dtype uint32; if they do have 16 bits, save them with numpy.save, which records that",
                )
            tokens = self._rest + _narrow(source.name, data, array, self._width, position)
            position += len(data) // array.width
            whole = len(tokens) - len(tokens) % sample_bytes
            self._rest = tokens[whole:]
            if whole:
                yield self._as_block(tokens[:whole])

    def end_role(self) -> None:
        """Drop the tokens that fill no sample, so that none for validation is ever trained on."""
        self._rest = b""

    def pick(self, samples: bytes, positions: Sequence[int]) -> Block[bytes]:
        """See ``SampleFormat``."""
        size = self._sequence * self._width
        return self._as_block(b"".join([samples[position * size : (position + 1) * size] for position in positions]))

    def merge(self, blocks: Sequence[Block[bytes]]) -> Block[bytes]:
        """See ``SampleFormat``."""
        return self._as_block(b"".join(block.samples for block in blocks))

    def join(self, parts: Sequence[bytes]) -> bytes:
        """See ``SampleFormat``."""
        return b"".join(parts)

    def read_spilled(self, data: bytes) -> Iterator[Block[bytes]]:
        """See ``SampleFormat``."""
        yield self._as_block(data)

    def index(self, shards: tuple[Shard, ...]) -> DatasetIndex:
        """See ``SampleFormat``."""
        return DatasetIndex("tokens", shards, (), self._sequence, 2 if self._width == 2 else 4)  # noqa: PLR2004 - 16 bits

    def _as_block(self, tokens: bytes) -> Block[bytes]:
        return Block(tokens, len(tokens) // (self._sequence * self._width), len(tokens))

    def _read_header(self, source: SourceFile, file: BufferedReader) -> _Array:
        given, name = self.options.dtype, source.name
        if source.suffix == ".npy" or file.peek(len(_NPY)).startswith(_NPY):
            array = _read_npy_header(name, file)
        elif (found := _read_llmc_header(name, file)) is not None:
            array = found
        elif given is None:
            raise UsageError(
                f"{name} does not say which integers it holds",
                mend="give --dtype uint16, as for nanoGPT and GPT-2, or --dtype uint32 for more than 65,536 tokens",
            )
        else:
            array = _Array(given)
        if given not in (None, array.dtype):
            raise UsageError(f"{name} holds {array.dtype}, and not {given}", mend="leave out --dtype")
        return array

    def _agree(self, name: str, array: _Array) -> None:
        given = self.options.sequence
        if self._first is None:
            self._first = name, array
            self._sequence, self._width = given or array.row, min(max(array.width, 2), 4)
        first_name, first = self._first
        if not 0 < self._sequence <= SEQUENCE_MAX:
            raise UsageError(
                f"it is not known how many tokens of {name} make a sample",
                mend="give --sequence N: the model's context and one more, for the last target",
            )
        if given and array.row not in (0, given):
            raise UsageError(f"{name} has rows of {array.row} tokens, and not {given}", mend="leave out --sequence")
        if (array.width, array.row) != (first.width, first.row):
            raise UsageError(
                f"{name} does not match {first_name}",
                why=f"it has {_describe(array)}, and that has {_describe(first)}",
                mend="write all files alike",
            )


def _describe(array: _Array) -> str:
    return f"rows of {array.row} {array.dtype}" if array.row else f"one run of {array.dtype}"


def _read_llmc_header(name: str, file: BufferedReader) -> _Array | None:
    head = file.peek(_LLMC_HEADER_BYTES)[:12].ljust(12, b"\0")
    magic, _version, tokens = struct.unpack("<3I", head)
    if magic == _LLMC_QUESTIONS:
        raise UsageError(f"{name} has llm.c's multiple-choice questions", mend="leave it out with --exclude")
    if magic not in _LLMC_TYPES:
        return None
    file.read(_LLMC_HEADER_BYTES)
    return _Array(_LLMC_TYPES[magic], tokens)


def _read_npy_header(name: str, file: BufferedReader) -> _Array:
    try:
        magic, version = struct.unpack("6sBx", file.read(8))
        length = int.from_bytes(file.read(2 if version == 1 else 4), "little")
        header = ast.literal_eval(file.read(min(length, _NPY_HEADER_BYTES_MAX)).decode())
        descr, is_by_column, shape = header["descr"], header["fortran_order"], [*map(int, header["shape"])]
    except (KeyError, MemoryError, RecursionError, SyntaxError, TypeError, ValueError, struct.error):
        magic, descr, is_by_column, shape = b"", "", False, []
    if magic != _NPY:
        raise UsageError(f"{name} is no file of NumPy", why="its header is damaged", mend="write it with numpy.save")
    integers = re.fullmatch(r"([<>|])([iu])([1248])", str(descr))
    if integers is None or len(shape) not in (1, 2) or is_by_column:
        raise UsageError(
            f"{name} holds no tokens",
            why=f"its array has the type {descr!s:.40}, the shape {shape}{', and is stored by column' * is_by_column}",
            mend="save integers with one or two dimensions, in the order of numpy.ascontiguousarray",
        )
    order, sign, width = integers.groups()
    dtype = f"{'uint' if sign == 'u' else 'int'}{8 * int(width)}"
    return _Array(dtype, math.prod(shape), shape[1] if len(shape) > 1 else 0, order == ">")


def _check_size(name: str, array: _Array, size: int) -> None:
    if array.tokens is not None and size != array.tokens * array.width:
        why = f"its header promises {array.tokens:,} tokens, and it has {size // array.width:,}"
        raise UsageError(f"{name} is damaged", why=why, mend="download or write the file again")
    if size % array.width:
        why = f"its {size:,} bytes are no multiple of {array.width}"
        raise UsageError(f"{name} is cut off, or holds no {array.dtype}", why=why, mend="check the file and --dtype")


def _has_small_halves(data: bytes) -> bool:
    head = data[: 4 * _HALVES_SEEN_MIN]
    if len(head) < 4 * _HALVES_SEEN_MIN:
        return False
    halves: tuple[int, ...] = struct.unpack(f"<{2 * _HALVES_SEEN_MIN}H", head)
    return max(halves[1::2]) <= _HIGH_HALF_MAX < max(halves[::2])


def _narrow(name: str, data: bytes, array: _Array, width: int, position: int) -> bytes:
    """Return the tokens as unsigned little-endian integers. Slices of bytes do that quickly without numpy."""
    if array.dtype == "uint16" and not array.is_big_endian:
        return data
    planes = [data[at :: array.width] for at in range(array.width)][:: -1 if array.is_big_endian else 1]
    count = len(planes[0])
    is_negative = array.dtype.startswith("int") and not planes[-1].isascii()
    if is_negative or any(plane.count(0) < count for plane in planes[TOKEN_BYTES:]):
        raise _no_token(name, data, array, position)
    narrowed = bytearray(count * width)
    for at, plane in enumerate(planes[:width]):
        narrowed[at::width] = plane
    return bytes(narrowed)


def _no_token(name: str, data: bytes, array: _Array, position: int) -> UsageError:
    pieces = (data[at : at + array.width] for at in range(0, len(data), array.width))
    is_signed = array.dtype.startswith("int")
    values = (int.from_bytes(piece, "big" if array.is_big_endian else "little", signed=is_signed) for piece in pieces)
    at, value = next((at, value) for at, value in enumerate(values, position) if not 0 <= value < 256**TOKEN_BYTES)
    return UsageError(
        f"{name} has {value:,} at position {at:,}, which is no token",
        why=f"it was read as {array.dtype}",
        mend="check --dtype; data with labels such as -100 belong in Parquet or JSON Lines",
    )
