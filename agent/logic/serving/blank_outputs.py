"""Finds outputs without a value in an answer of the Open Inference Protocol, without numpy."""

import math
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from agent.logic.serving.json_with_nan import read_json

FLOAT_FORMATS: Final = {"FP16": "<e", "FP32": "<f", "FP64": "<d"}
BYTES_READ_MAX: Final = 64 << 10
"""Of a binary output. The gateway waits meanwhile, and so many NaN at its start are no accident."""
JSON_BYTES_MAX: Final = 256 << 10
"""Parsing more would hold up other requests, so a larger text is only searched for a long run of NaN."""
NAN_RUN: Final = b"[" + b"NaN," * 1024
LENGTH_BYTES: Final = 4
"""The prefix of a BYTES element."""
_UNREADABLE: Final = (ValueError, TypeError, LookupError, AttributeError, struct.error)
"""Users' code may have written the answer."""


def has_nan_output(body: bytes, json_bytes: int | None) -> bool:
    """Whether some output has only NaN or infinity; ``json_bytes``: where the binary data begins."""
    text = bytes(body[:json_bytes])
    if len(text) == len(body) and b"NaN" not in text and b"Infinity" not in text:
        return False
    if len(text) > JSON_BYTES_MAX:
        return NAN_RUN in text
    with suppress(*_UNREADABLE):
        for output, packed in _read_outputs(body, json_bytes):
            if form := FLOAT_FORMATS.get(output["datatype"]):
                numbers = output.get("data")
                if packed:
                    numbers = (number for (number,) in struct.iter_unpack(form, packed))
                if numbers and not any(map(math.isfinite, numbers)):
                    return True
    return False


def read_json_outputs(body: bytes, json_bytes: int | None) -> dict[str, Any]:
    """Return the outputs that hold one JSON value, as those of Python models do, by name."""
    values: dict[str, Any] = {}
    if len(body) > JSON_BYTES_MAX:
        return values
    with suppress(*_UNREADABLE):
        for output, packed in _read_outputs(body, json_bytes):
            with suppress(*_UNREADABLE):
                if output["datatype"] == "BYTES":
                    values[output["name"]] = read_json(packed[LENGTH_BYTES:] or output["data"][0].encode())
    return values


def has_lost_values(outputs: dict[str, Any], former: dict[str, Any]) -> bool:
    """Whether null, which also stands for NaN, has taken the place of a whole output or of a number."""
    if any(value is None and former.get(name) is not None for name, value in outputs.items()):
        return True
    pairs: list[tuple[Any, Any]] = [(outputs, former)]
    while pairs:
        value, before = pairs.pop()
        if value is None and type(before) in (int, float):
            return True
        if isinstance(value, dict) and isinstance(before, dict):
            pairs += [(value[key], before[key]) for key in value.keys() & before.keys()]
        elif isinstance(value, list) and isinstance(before, list):
            pairs += zip(value, before, strict=False)
    return False


def _read_outputs(body: bytes, json_bytes: int | None) -> Iterator[tuple[dict[str, Any], bytes]]:
    """Yield each output with the start of its binary data."""
    start = len(body) if json_bytes is None else json_bytes
    for output in read_json(bytes(body[:start]))["outputs"]:
        size = output.get("parameters", {}).get("binary_data_size", 0)
        yield output, bytes(body[start : start + min(size, BYTES_READ_MAX)])
        start += size
