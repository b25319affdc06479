"""Takes a protobuf message apart by its fields, without schema and without copies.

A parser would copy a model's weights, up to 2 GiB; this reader skips them.

Source: Protocol Buffers, "Encoding".
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import Protocol, overload

VARINT_BYTES_MAX = 10

_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_FIXED_BYTES = {_FIXED64: 8, _FIXED32: 4}


class Content(Protocol):
    """Bytes in memory, or a file that is read on demand."""

    def __len__(self) -> int:
        """Number of bytes."""
        ...

    @overload
    def __getitem__(self, at: int, /) -> int: ...
    @overload
    def __getitem__(self, at: slice, /) -> bytes | memoryview: ...


class Kind(Enum):
    """Wire type of a field."""

    NUMBER = auto()
    BYTES = auto()
    """A string, a message or packed numbers."""
    FIXED = auto()
    """Four or eight bytes."""


class DecodeError(ValueError):
    """The bytes are not a protobuf message; the text says why."""


def fields(view: Content, at: int, end: int) -> Iterator[tuple[int, Kind, int, int]]:
    """Yield number, kind, start and end of each field; for a number ``(0, value)`` instead of start and end.

    Raises:
        DecodeError: not a protobuf message.
    """
    while at < end:
        key, at = varint(view, at, end)
        number, kind = key >> 3, key & 7
        if number == 0:
            raise DecodeError("a field has no number")
        if kind == _VARINT:
            value, at = varint(view, at, end)
            yield number, Kind.NUMBER, 0, value
            continue
        if kind == _BYTES:
            size, at = varint(view, at, end)
        elif kind in _FIXED_BYTES:
            size = _FIXED_BYTES[kind]
        else:
            raise DecodeError(f"a field is of the unknown kind {kind}")
        if size > end - at:
            raise DecodeError("it is cut off")
        yield number, Kind.BYTES if kind == _BYTES else Kind.FIXED, at, at + size
        at += size


def within(view: memoryview, number: int) -> Iterator[memoryview]:
    """Yield the messages or texts in one field of a message. Raises as ``fields``."""
    for found, kind, at, stop in fields(view, 0, len(view)):
        if found == number and kind is Kind.BYTES:
            yield view[at:stop]


def take_out(view: memoryview, wanted: int) -> tuple[bytes, list[memoryview]]:
    """Return a message without one of its fields, and the messages in that field, uncopied. Raises as ``fields``."""
    rest: list[bytes | memoryview] = []
    taken: list[memoryview] = []
    for number, kind, at, stop in fields(view, 0, len(view)):
        if kind is Kind.NUMBER:
            rest += _encoded(number << 3 | _VARINT), _encoded(stop)
        elif kind is Kind.FIXED:
            is_long = stop - at == _FIXED_BYTES[_FIXED64]
            rest += _encoded(number << 3 | (_FIXED64 if is_long else _FIXED32)), view[at:stop]
        elif number == wanted:
            taken.append(view[at:stop])
        else:
            rest += delimited(number, view[at:stop])
    return b"".join(rest), taken


def delimited(number: int, *parts: bytes | memoryview) -> list[bytes | memoryview]:
    """Return the pieces of a field whose message or text consists of ``parts``."""
    return [_encoded(number << 3 | _BYTES), _encoded(sum(map(len, parts))), *parts]


def _encoded(value: int) -> bytes:
    groups = bytearray()
    while value > 0x7F:  # noqa: PLR2004 - seven bits in each byte
        groups.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*groups, value])


def varint(view: Content, at: int, end: int) -> tuple[int, int]:
    """Read a varint; return it and the position after it.

    Raises:
        DecodeError: it does not end.
    """
    value = shift = 0
    for position in range(at, min(at + VARINT_BYTES_MAX, end)):
        byte = view[position]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:  # noqa: PLR2004 - the last byte has no continuation bit
            return value, position + 1
        shift += 7
    raise DecodeError("it is cut off" if end - at < VARINT_BYTES_MAX else "a number does not end")


def integers(view: memoryview, at: int, end: int) -> Iterator[int]:
    """Yield the signed integers of a packed field."""
    while at < end:
        value, at = varint(view, at, end)
        yield signed(value)


def signed(value: int) -> int:
    """Return the value of a varint as a signed 64-bit integer."""
    return value - (1 << 64) if value >= 1 << 63 else value
