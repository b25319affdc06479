"""Reads and writes protobuf messages field by field, so that a model can be changed without the schema.

Source: Protocol Buffers, "Encoding".
"""

import struct
from collections.abc import Iterable
from typing import Final

from agent.serving.protobuf_wire_format import DecodeError, Kind, fields

Value = int | float | bytes | memoryview
"""A whole number, a number of 32 bits, or a text or message."""
Message = list[tuple[int, Value]]
"""Number and value of each field, in order."""

_LENGTH_FIRST: Final = 2
_FLOAT: Final = 5
"""Protobuf's wire types of texts and messages, and of numbers of 32 bits."""


def parse(content: Value) -> Message:
    """Return the fields of a message, which share its memory.

    Raises:
        Broken: it is not one, or has numbers of fixed length, which no message read here has.
    """
    view = memoryview(_bytes(content))
    found: Message = []
    for number, kind, at, stop in fields(view, 0, len(view)):
        if kind is Kind.FIXED:
            raise DecodeError("none of the messages read here has such a field")
        found.append((number, stop if kind is Kind.NUMBER else view[at:stop]))
    return found


def texts(message: Value, wanted: int) -> list[str]:
    """Return the texts in one field."""
    return [str(_bytes(v), "utf-8") for number, v in parse(message) if number == wanted]


def text(message: Value, wanted: int) -> str:
    """Return the first text in one field; empty if there is none."""
    return next(iter(texts(message, wanted)), "")


def encode(message: Iterable[tuple[int, Value]]) -> bytes:
    """Return a message with these fields."""
    parts: list[bytes | memoryview] = []
    for number, value in message:
        if isinstance(value, int):
            parts += [_varint(number << 3), _varint(value)]
        elif isinstance(value, float):
            parts += [_varint(number << 3 | _FLOAT), struct.pack("<f", value)]
        else:
            parts += [_varint(number << 3 | _LENGTH_FIRST), _varint(len(value)), value]
    return b"".join(parts)


def _bytes(value: Value) -> bytes | memoryview:
    if isinstance(value, int | float):
        raise DecodeError("a message is a number")
    return value


def _varint(value: int) -> bytes:
    groups = bytearray()
    while value > 0x7F:  # noqa: PLR2004 - seven bits in each byte
        groups.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes([*groups, value])
