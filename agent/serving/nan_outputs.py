"""Finds an output that has only NaN in an answer of the Open Inference Protocol, without numpy."""

import math
import struct
from contextlib import suppress
from typing import Final

from agent.serving.json_with_nan import read_json

FLOAT_FORMATS: Final = {"FP16": "<e", "FP32": "<f", "FP64": "<d"}
BYTES_READ_MAX: Final = 64 << 10
"""Of a binary output. The gateway waits meanwhile, and so many NaN at its start are no accident."""
JSON_BYTES_MAX: Final = 256 << 10
"""Parsing more would hold up other requests, so a larger text is only searched for a long run of NaN."""
NAN_RUN: Final = b"[" + b"NaN," * 1024


def has_nan_output(body: bytes, json_bytes: int | None) -> bool:
    """Whether all numbers of some output are NaN; ``json_bytes``: where the binary data begins."""
    text = bytes(body[:json_bytes])
    if len(text) == len(body) and b"NaN" not in text:
        return False
    if len(text) > JSON_BYTES_MAX:
        return NAN_RUN in text
    start = len(text)
    with suppress(ValueError, TypeError, KeyError, AttributeError, struct.error):  # users' code may have written it
        for output in read_json(text)["outputs"]:
            size = output.get("parameters", {}).get("binary_data_size", 0)
            if form := FLOAT_FORMATS.get(output["datatype"]):
                numbers = output.get("data")
                if size:
                    packed = body[start : start + min(size, BYTES_READ_MAX)]
                    numbers = (number for (number,) in struct.iter_unpack(form, packed))
                if numbers and all(map(math.isnan, numbers)):
                    return True
            start += size
    return False
