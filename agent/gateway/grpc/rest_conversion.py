"""Converts inference requests and responses between gRPC messages and REST bodies with binary tensors.

Workers understand only the REST form. A gRPC request becomes a JSON header followed by the raw tensors, byte for byte,
and the response is converted back. The worker checks requests against the model; here only errors in the gRPC form
itself are refused.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any

import orjson

from agent.foundation.errors import Malformed, UsageError
from agent.gateway.grpc.message_classes import message
from agent.logic.serving.json_size_limits import TENSOR_ITEMS_MAX
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, Kind, fields

_INTEGERS = (-(1 << 63), (1 << 64) - 1)
_CONTENTS: Mapping[str, tuple[str, str]] = {
    "BOOL": ("bool_contents", "B"),
    "INT8": ("int_contents", "b"),
    "INT16": ("int_contents", "h"),
    "INT32": ("int_contents", "i"),
    "INT64": ("int64_contents", "q"),
    "UINT8": ("uint_contents", "B"),
    "UINT16": ("uint_contents", "H"),
    "UINT32": ("uint_contents", "I"),
    "UINT64": ("uint64_contents", "Q"),
    "FP32": ("fp32_contents", "f"),
    "FP64": ("fp64_contents", "d"),
    "BYTES": ("bytes_contents", ""),
}
"""The field with a datatype's elements (open_inference_grpc.proto, InferTensorContents) and their ``array`` typecode.
16-bit floats are sent raw only. Tensors are little-endian, as is every machine that this runs on."""
_LENGTH = struct.Struct("<I")
FIELDS_MAX = 1 << 15
"""Most fields of a request, not counting the elements of tensors.

An empty tensor takes two bytes in a message, but 500 bytes in the gateway's memory.
"""
_INPUTS, _OUTPUTS, _SHAPE = 5, 6, 3
"""Field numbers of ``ModelInferRequest`` and its tensors; no other request has messages at these numbers."""

ModelInferResponse = message("ModelInferResponse")


def has_too_many_fields(data: bytes) -> bool:
    """Whether a request would take far more memory decoded than it has bytes."""
    if len(data) <= FIELDS_MAX:
        return False
    try:
        return any(count > FIELDS_MAX for count in accumulate(_field_counts(memoryview(data))))
    except DecodeError:  # protobuf would skip a group and go on; no client sends one
        return True


def _field_counts(view: memoryview) -> Iterator[int]:
    for number, kind, start, end in fields(view, 0, len(view)):
        yield 1
        if number in (_INPUTS, _OUTPUTS) and kind is Kind.BYTES:
            for inner, inner_kind, at, stop in fields(view, start, end):
                yield stop - at + 1 if inner == _SHAPE and inner_kind is Kind.BYTES else 1


def body_of(request: Any) -> tuple[bytes, int]:
    """Return the REST body for a ``ModelInferRequest`` and the length of its JSON part.

    Raises:
        UsageError: raw and typed contents are mixed, or contents do not fit their datatype.
    """
    tensors = _tensors(request)
    header: dict[str, Any] = {
        "parameters": _parameters(request.parameters) | {"binary_data_output": True},
        "inputs": [
            {
                "name": tensor.name,
                "datatype": tensor.datatype,
                "shape": list(tensor.shape),
                "parameters": _parameters(tensor.parameters) | {"binary_data_size": len(content)},
            }
            for tensor, content in zip(request.inputs, tensors, strict=True)
        ],
    }
    if request.id:
        header["id"] = request.id
    if request.outputs:
        header["outputs"] = [
            {"name": output.name, "parameters": _parameters(output.parameters)} for output in request.outputs
        ]
    text = orjson.dumps(header)
    return b"".join((text, *tensors)), len(text)


def response_of(body: bytes, json_bytes: int | None) -> Any:
    """Return the ``ModelInferResponse`` for a REST response with binary outputs.

    Raises:
        Malformed: the response is not valid, which is another site's fault.
    """
    try:
        header = orjson.loads(memoryview(body)[: len(body) if json_bytes is None else json_bytes])
        response = ModelInferResponse(
            model_name=header["model_name"], model_version=header["model_version"], id=header.get("id", "")
        )
        _set_parameters(response.parameters, header.get("parameters", {}))
        at = json_bytes or len(body)
        for output in header["outputs"]:
            tensor = response.outputs.add(name=output["name"], datatype=output["datatype"], shape=output["shape"])
            size = output["parameters"]["binary_data_size"]
            if "content_type" in output["parameters"]:
                tensor.parameters["content_type"].string_param = output["parameters"]["content_type"]
            if not 0 <= size <= len(body) - at:
                raise Malformed("an answer is cut off", why=f"output {output['name']!r}")
            response.raw_output_contents.append(body[at : at + size])
            at += size
    except (orjson.JSONDecodeError, KeyError, TypeError, ValueError) as error:
        raise Malformed("an answer does not decode", why=type(error).__name__) from None
    return response


def _tensors(request: Any) -> list[bytes]:
    raw = request.raw_input_contents
    if not raw:
        if sum(len(tensor.contents.bytes_contents) for tensor in request.inputs) > TENSOR_ITEMS_MAX:
            raise UsageError(
                f"bytes_contents has more than {TENSOR_ITEMS_MAX} elements", mend="send them in raw_input_contents"
            )
        return [_packed(tensor) for tensor in request.inputs]
    # MLServer's clients send empty contents beside the raw ones.
    if mixed := next((tensor.name for tensor in request.inputs if tensor.contents.ListFields()), None):
        raise UsageError(
            "contents field must not be specified when using raw_input_contents for"
            f" {mixed!r:.80} for model {request.model_name!r:.80}",
            why="raw_input_contents holds every input or none",
        )
    if len(raw) != len(request.inputs):
        raise UsageError(
            "raw_input_contents does not fit the inputs", why=f"{len(raw)} contents for {len(request.inputs)} inputs"
        )
    return list(raw)


def _packed(tensor: Any) -> bytes:
    """Return typed contents as the raw bytes of their datatype."""
    name, datatype = tensor.name, tensor.datatype
    if datatype not in _CONTENTS:
        raise UsageError(
            f"input {name!r:.80} is {datatype!r:.40}, which has no typed contents", mend="send it in raw_input_contents"
        )
    field, code = _CONTENTS[datatype]
    filled = [other.name for other, _ in tensor.contents.ListFields()]
    if filled not in ([], [field]):
        raise UsageError(
            f"contents of input {name!r:.80} are in {' and '.join(filled)}",
            why=f"{datatype} elements belong in {field}",
        )
    values: Iterable[Any] = getattr(tensor.contents, field)
    if not code:
        found = bytearray()  # joining would take 200 bytes for each element
        for value in values:
            found += _LENGTH.pack(len(value)) + value
        return bytes(found)
    try:
        return array(code, values).tobytes()
    except OverflowError:
        raise UsageError(f"value of input {name!r:.80} is out of range", why=f"it is {datatype}") from None


def _parameters(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return InferParameters as JSON, without those that describe the layout of a REST body."""
    found: dict[str, Any] = {}
    for key, value in given.items():
        choice = value.WhichOneof("parameter_choice")
        if choice is not None and not key.startswith("binary_data"):
            found[key] = getattr(value, choice)
    return found


def _set_parameters(target: Any, given: Mapping[str, Any]) -> None:
    for key, value in given.items():
        if isinstance(value, bool):
            target[key].bool_param = value
        elif isinstance(value, int) and _INTEGERS[0] <= value <= _INTEGERS[1]:
            if value >= 1 << 63:
                target[key].uint64_param = value
            else:
                target[key].int64_param = value
        elif isinstance(value, float):
            target[key].double_param = value
        elif isinstance(value, str):
            target[key].string_param = value
