"""JSON of requests and answers, extended by NaN and infinity.

They are written ``NaN``, ``Infinity`` and ``-Infinity`` in both directions, as Triton's clients and servers do.
A strict parser rejects such a text, which is better than a changed number.

Source: RapidJSON, ``kParseNanAndInfFlag`` and ``kWriteNanAndInfFlag``, which Triton sets
(triton-inference-server/common ``triton_json.h``).
"""

import codecs
import json
import re
from collections import Counter
from contextlib import suppress
from decimal import Decimal
from typing import Any

import orjson

from agent.foundation.errors import UsageError

_STRING = re.compile(rb'("(?:[^"\\]|\\.)*+"?)', re.DOTALL)
"""An unterminated string matches to the end of the text, so the search stays linear."""
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_LONE_SURROGATE = re.compile(
    rb"\\ud(?:[89ab][0-9a-f]{2}(?!\\ud[c-f])|(?<!\\ud[89ab][0-9a-f]{2}\\ud)[c-f][0-9a-f]{2})", re.IGNORECASE
)
_ESCAPED_COLON = re.compile(rb"\\u003[aA]")
_NUMBER_SHAPES = bytes.maketrans(b"123456789E+", b"000000000e0")
_LONG_FLOATS = (b"0" * 16 + b".", b"0" * 15 + b"e0")
LONE_SURROGATES_MAX = 100_000
"""Cutting a text leaves at most two, and replacing each takes memory."""


def read_json(text: bytes | memoryview) -> Any:
    """Parse a text. Half a surrogate pair, which JavaScript writes for an emoji that was cut, becomes U+FFFD.

    Raises:
        ValueError: the text is not JSON.
    """
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        content = _well_formed(bytes(text))
        if b"NaN" not in content and b"Inf" not in content:
            if content == text:
                raise
            return orjson.loads(content)
    # All else is parsed strictly: invalid Unicode and numbers beyond a float are errors.
    content = _spelled(content)
    orjson.loads(content.replace(b"NaN", b"0").replace(b"Infinity", b"0"))
    try:
        return json.loads(content)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def refuse_repeated_keys(text: bytes, value: Any) -> None:
    """Raise ``UsageError`` if an object has a key twice; ``value`` was read from ``text``, and has only the last.

    Each key has a colon, so counting colons spares nearly all texts a second, much slower parser.
    """
    colons, keys = text.count(b":"), _count_outer_keys(value)
    if colons == keys or text.translate(None, b" \t\r\n").count(b'":') == keys:  # times have colons too
        return
    with suppress(orjson.JSONEncodeError):  # it is nested too deep, or has a very long integer
        if colons == orjson.dumps(value).count(b":") and not _ESCAPED_COLON.search(text):
            return
    _read_with(text, object_pairs_hook=_refuse_repeated)


def _count_outer_keys(value: Any) -> int:
    if isinstance(value, list):
        return sum(map(len, value)) if {*map(type, value)} == {dict} else 0
    return len(value) if isinstance(value, dict) else 0


def _refuse_repeated(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise UsageError(
            f"the JSON has the key {key!r:.80} twice", why="either value may be meant", mend="send each key once"
        )


def may_have_long_floats(text: bytes) -> bool:
    """Whether a text may have a whole number above 2^53 with a point or an exponent."""
    shapes = text.translate(_NUMBER_SHAPES)
    return any(shape in shapes for shape in _LONG_FLOATS)


def read_long_integers(text: bytes) -> Any:
    """As ``read_json``, but such a number becomes an integer if a float would change it."""
    return _read_with(text, parse_float=_keep_long_integer)


def _keep_long_integer(written: str) -> float | int:
    number = float(written)
    if not 2**53 <= abs(number) < 2**64:
        return number
    exact = Decimal(written)
    is_float = exact == Decimal(repr(number))  # as programs write one
    return number if is_float or exact != int(exact) else int(exact)


def read_exactly(text: bytes | memoryview) -> Any:
    """As ``read_json``, but numbers with a point or an exponent become ``Decimal``.

    Raises:
        ValueError: the text is not JSON, or a number has thousands of digits.
    """
    return _read_with(bytes(text), parse_float=Decimal)


def _read_with(text: bytes, **hooks: Any) -> Any:
    try:
        return json.loads(_spelled(_well_formed(text)), **hooks)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def write_json(content: Any, *, like: bytes | memoryview) -> bytes:
    """Write values that were read from the text ``like``; orjson alone turns NaN and infinity into null."""
    if has_named_numbers(bytes(like)):
        return json.dumps(content, separators=(",", ":")).encode()
    return orjson.dumps(content)


def has_named_numbers(text: bytes) -> bool:
    """Whether a text may have NaN or infinity."""
    return b"NaN" in text or b"Inf" in text


def _well_formed(text: bytes) -> bytes:
    """Return the text without a byte order mark, and with its strings as JavaScript's ``toWellFormed`` makes them."""
    text = text.removeprefix(codecs.BOM_UTF8)
    if not _SURROGATE.search(text):
        return text
    text = text.replace(rb"\\", rb"\u005c")  # so that every backslash begins an escape
    return _LONE_SURROGATE.sub(rb"\\ufffd", text, LONE_SURROGATES_MAX)


def _spelled(text: bytes) -> bytes:
    """Return the text with the only spellings that Python's parser accepts.

    A regular expression that matched each number would take 200 bytes for it.
    """
    parts = _STRING.split(text)
    parts[::2] = (
        part.replace(b"Infinity", b"Inf").replace(b"Inf", b"Infinity").replace(b"-NaN", b"NaN") for part in parts[::2]
    )
    return b"".join(parts)
