"""Refuses JSON that would take far more memory parsed than it has bytes, before it is parsed.

An empty object is three bytes of a body and 80 bytes of a process that others share. So the values are counted first.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import orjson

from agent.foundation.errors import UsageError

JSON_ITEMS_MAX: Final = 250_000
"""Objects, lists, keys and strings in a request without tensors, about 25 MB when parsed. A conversation of 10,000
messages has 50,000."""
JSON_VALUES_MAX: Final = 2_500_000
"""All values in such a request: 2,048 texts to be embedded may be given as more than 1,000 tokens each."""
TENSOR_ITEMS_MAX: Final = 1_000_000
"""Objects, lists, keys and strings in a request with tensors, whose rows may be lists. Its numbers have no limit."""
BYTES_PER_TENSOR_ITEM: Final = 7
"""A large body may have one item for every this many bytes. The shortest pixel of a picture, ``[0,0,0],``, has 8."""
NESTING_MAX: Final = 254
"""The levels that orjson writes. It reads 1,024, which are more than an error message can quote."""
CHUNK_BYTES: Final = 1 << 16
"""The bytes that are counted at a time, so that counting takes hardly any memory."""
_MARKS: Final = b'"{[,'
_OTHERS: Final = bytes(set(range(256)) - set(_MARKS))


class _Counts(NamedTuple):
    items: int
    """Objects, lists, keys and strings."""
    commas: int


def check_json_size(*texts: bytes) -> None:
    """Refuse the texts of a request without tensors if they have too many values together.

    Raises:
        UsageError: names the limit.
    """
    if sum(map(len, texts)) <= JSON_ITEMS_MAX:
        return
    counts = [_count(text) for text in texts]
    if sum(count.items for count in counts) > JSON_ITEMS_MAX:
        raise _too_many("objects, lists and strings", JSON_ITEMS_MAX, "send less per request")
    if sum(count.commas for count in counts) > JSON_VALUES_MAX:
        raise _too_many("values", JSON_VALUES_MAX, "send less per request")


def check_json_nesting(content: object, text: bytes) -> None:
    """Refuse ``content``, which was parsed from ``text``, if it is nested too deep.

    Raises:
        UsageError: names the limit.
    """
    if text.count(b"[") + text.count(b"{") <= NESTING_MAX:
        return
    try:
        orjson.dumps(content)  # far faster than a walk in Python
    except orjson.JSONEncodeError as error:
        mend = f"nest at most {NESTING_MAX} levels, and use integers of at most 64 bits"
        raise UsageError("the request cannot be passed on", why=str(error), mend=mend) from None


def check_tensor_json_size(text: bytes | memoryview) -> None:
    """Refuse a request with tensors if it has too many values that are not numbers.

    Raises:
        UsageError: names the limit.
    """
    if len(text) <= TENSOR_ITEMS_MAX:
        return
    most = max(TENSOR_ITEMS_MAX, len(text) // BYTES_PER_TENSOR_ITEM)
    if _count(text, b'"{[').items > most:
        mend = "send tensors as flat lists or in binary, or send less per request"
        raise _too_many("objects, lists and strings", most, mend)


def bytes_outside_strings(text: bytes) -> int:
    """Return the length without what the strings contain, which is parsed far faster than numbers."""
    quotes = length = 0
    for chunk in _chunks(text):
        parts = chunk.split(b'"')
        length += sum(map(len, parts[quotes % 2 :: 2]))
        quotes += len(parts) - 1
    return length + quotes


def _chunks(text: bytes | memoryview) -> Iterator[bytes]:
    """Yield the text in parts, without escaped quotes."""
    backslash = b""
    for at in range(0, len(text), CHUNK_BYTES):
        chunk = backslash + text[at : at + CHUNK_BYTES]
        if b"\\" in chunk:
            chunk = chunk.replace(b"\\\\", b"").replace(b'\\"', b"")
        backslash = b"\\" if chunk.endswith(b"\\") else b""
        yield chunk


def _count(text: bytes | memoryview, wanted: bytes = _MARKS) -> _Counts:
    """Count what stands outside of strings, in the chunks that have one of the bytes ``wanted``.

    Invalid JSON may be miscounted, but orjson makes no objects of it.
    """
    quotes = items = commas = 0
    for chunk in _chunks(text):
        if not any(mark in chunk for mark in wanted):  # most of a flat tensor
            continue
        parts = chunk.translate(None, _OTHERS).split(b'"')
        marks = b"".join(parts[quotes % 2 :: 2])
        quotes += len(parts) - 1
        items += marks.count(b"{") + marks.count(b"[")
        commas += marks.count(b",")
    return _Counts(items + quotes // 2, commas)


def _too_many(what: str, most: int, mend: str) -> UsageError:
    return UsageError(f"the JSON has too many {what}", why=f"the limit is {most}", mend=mend)
