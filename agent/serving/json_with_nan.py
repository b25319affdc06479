"""JSON of requests and answers, extended by NaN and infinity.

They are written ``NaN``, ``Infinity`` and ``-Infinity`` in both directions, as Triton's clients and servers do.
A strict parser rejects such a text, which is better than a changed number.

Source: RapidJSON, ``kParseNanAndInfFlag`` and ``kWriteNanAndInfFlag``, which Triton sets
(triton-inference-server/common ``triton_json.h``).
"""

import json
import re
from decimal import Decimal
from typing import Any

import orjson

_STRING = re.compile(rb'("(?:[^"\\]|\\.)*+"?)', re.DOTALL)
"""An unterminated string matches to the end of the text, so the search stays linear."""


def read_json(text: bytes | memoryview) -> Any:
    """Parse a text.

    Raises:
        ValueError: the text is not JSON.
    """
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        content = bytes(text)
        if b"NaN" not in content and b"Inf" not in content:
            raise
    # All else is parsed strictly: invalid Unicode and numbers beyond a float are errors.
    content = _spelled(content)
    orjson.loads(content.replace(b"NaN", b"0").replace(b"Infinity", b"0"))
    try:
        return json.loads(content)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def read_exactly(text: bytes | memoryview) -> Any:
    """As ``read_json``, but numbers with a point or an exponent become ``Decimal``.

    Raises:
        ValueError: the text is not JSON, or a number has thousands of digits.
    """
    try:
        return json.loads(_spelled(bytes(text)), parse_float=Decimal)
    except RecursionError:
        raise ValueError("it is nested too deep") from None


def write_json(content: Any, *, like: bytes | memoryview) -> bytes:
    """Write values that were read from the text ``like``; orjson alone turns NaN and infinity into null."""
    text = bytes(like)
    if b"NaN" in text or b"Inf" in text:
        return json.dumps(content, separators=(",", ":")).encode()
    return orjson.dumps(content)


def _spelled(text: bytes) -> bytes:
    """Return the text with the only spellings that Python's parser accepts.

    A regular expression that matched each number would take 200 bytes for it.
    """
    parts = _STRING.split(text)
    parts[::2] = (
        one.replace(b"Infinity", b"Inf").replace(b"Inf", b"Infinity").replace(b"-NaN", b"NaN") for one in parts[::2]
    )
    return b"".join(parts)
