"""Converts the answer of a model into what people can use: a text, an image, or JSON.

One output is returned by itself, and several as a JSON object. A client that accepts only JSON gets JSON, with files in
base64.
"""

import struct
from array import array
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import isfinite, prod
from typing import Any

import orjson

from agent.foundation.errors import Unreachable
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.json_with_nan import read_json, write_json
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.python_function_signature import Kind, kinds_of

JSON = "application/json"
TYPES: Mapping[Kind, str] = {
    "image": "image/png",
    "audio": "audio/wav",
    "text": "text/plain; charset=utf-8",
    "file": "application/octet-stream",
    "json": JSON,
    "tensor": JSON,
}
"""Content-Type of a single output, by its kind."""
JSON_BYTES_MAX = 16 << 20
"""The most JSON of tensors in an answer: all that a body holds by default, since the model has done its work."""
EMPTY_ROWS_MAX = 65_536
"""An empty tensor may claim any number of empty rows."""
CHARS_OF_HALF_FLOATS = 8
"""Characters of JSON for each byte of 16-bit floats, about."""
_LENGTH = struct.Struct("<I")


@dataclass(frozen=True, slots=True)
class Converted:
    """A response without tensors."""

    content_type: str
    body: bytes
    is_empty: bool = False
    """True for the end of several answers, which has no outputs."""


def plain_response(body: bytes, json_bytes: int | None, signature: Signature, accept: str = "") -> Converted:
    """Convert a response of the Open Inference Protocol.

    Args:
        body: the response to a request of ``infer_request``.
        json_bytes: length of its JSON part; None if it is all JSON.
        signature: of the model.
        accept: the request's header ``Accept``; empty without one.

    Raises:
        TooLarge: it has more JSON than can be converted.
        Unreachable: it is not valid, which is the answering site's fault.
    """
    text = body if json_bytes is None else body[:json_bytes]
    _check_length(len(text))
    kinds = kinds_of(signature).outputs
    found: dict[str, tuple[Kind, bytes]] = {}
    at = len(text)
    try:
        for output in read_json(text)["outputs"]:
            name = output["name"]
            kind = kinds.get(name, "tensor")
            size = output.get("parameters", {}).get("binary_data_size", 0)
            content = body[at : at + size]
            at += size
            # Other kinds have one element, which follows its length.
            content = _tensor_as_json(output, content, text) if kind == "tensor" else content[_LENGTH.size :]
            found[name] = kind, content
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise Unreachable("the response does not decode", why=type(error).__name__) from None
    if len(found) == 1:
        kind, content = next(iter(found.values()))
        if kind in ("json", "tensor") or accepts(accept, TYPES[kind]):
            return Converted(TYPES[kind], content)
        return Converted(JSON, _as_json(kind, content))
    items = (orjson.dumps(name) + b":" + _as_json(*given) for name, given in found.items())
    return Converted(JSON, b"{%b}" % b",".join(items), is_empty=not found)


def _check_length(json_bytes: int) -> None:
    if json_bytes > JSON_BYTES_MAX:
        raise TooLarge(
            f"the response has {json_bytes} bytes of JSON, which is too much to be converted",
            why=f"the limit is {JSON_BYTES_MAX}",
            mend="use infer, and ask for binary outputs",
        )


def _tensor_as_json(output: Mapping[str, Any], content: bytes, like: bytes) -> bytes:
    """Return a tensor as nested lists; 16-bit floats come in binary, as ``content``."""
    if "data" in output:
        return write_json(nested_lists(output["data"], output["shape"]), like=like)
    _check_length(len(content) * CHARS_OF_HALF_FLOATS)
    values = half_floats(content, output["datatype"])
    like = b"" if all(map(isfinite, values)) else b"NaN"
    return write_json(nested_lists(values, output["shape"]), like=like)


def _as_json(kind: Kind, content: bytes) -> bytes:
    if kind in ("json", "tensor"):
        return content
    return orjson.dumps(content.decode() if kind == "text" else b64encode(content).decode())


def accepts(accept: str, content_type: str) -> bool:
    """Whether a client takes the type; True if it does not take JSON either, as there is nothing better."""
    ranges = {entry.partition(";")[0].strip().lower() for entry in accept.split(",")} - {""}
    plain = content_type.partition(";")[0]
    wanted = {plain, plain.partition("/")[0] + "/*", "*/*"}
    return not ranges or not ranges.isdisjoint(wanted) or JSON not in ranges


def nested_lists(values: list[Any], shape: Sequence[int]) -> Any:
    """Return the values, which are in row-major order, as lists within lists."""
    if 0 in shape:
        shape = shape[: shape.index(0) + 1]  # [1, 0, 4] is [[]]
        values, shape = [[] for _ in range(min(prod(shape[:-1]), EMPTY_ROWS_MAX))], shape[:-1]
    for size in reversed(shape[1:]):
        values = [values[start : start + size] for start in range(0, len(values), size)]
    return values if shape else values[0]


def half_floats(content: bytes, datatype: str) -> list[float]:
    """Return the numbers of a FP16 or BF16 tensor."""
    if datatype == "FP16":
        return list(struct.unpack(f"<{len(content) // 2}e", content))
    return array("f", array("I", (half << 16 for half in array("H", content))).tobytes()).tolist()
