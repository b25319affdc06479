"""Converts a request's tensors to numpy arrays, and arrays to the answer.

Binary inputs are views of the request's slot, not copies; binary outputs are copied once, into it.
"""

import struct
from collections.abc import Sequence
from itertools import chain
from math import isfinite, prod
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson

from agent.foundation.errors import AtollError, UsageError
from agent.foundation.read_only_dataclass import read_only
from agent.logic.serving.datatypes import LARGE_VALUE, Datatype
from agent.logic.serving.json_tensor_validation import flat_values
from agent.logic.serving.json_with_nan import read_exactly
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.request import InferRequest, InputTensor, WantedOutput
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.workers.runtime.request_state import Work

Array = npt.NDArray[Any]

_NUMPY: dict[str, str] = {
    "BOOL": "?",
    "UINT8": "u1",
    "UINT16": "<u2",
    "UINT32": "<u4",
    "UINT64": "<u8",
    "INT8": "i1",
    "INT16": "<i2",
    "INT32": "<i4",
    "INT64": "<i8",
    "FP16": "<f2",
    "BF16": "<u2",  # its bits: numpy has no such type
    "FP32": "<f4",
    "FP64": "<f8",
}
_DTYPES = {name: np.dtype(code) for name, code in _NUMPY.items()}
_OBJECT = np.dtype("O")
_LENGTH = struct.Struct("<I")
_FEW_NUMBERS = 32
"""Python checks so many in less time than a call of numpy takes."""
_NAMES = {"nan": b"NaN", "inf": b"Infinity", "-inf": b"-Infinity"}
"""JSON names of numbers that are not finite; see ``serving.json_with_nan``."""


@read_only
class ResponseLength:
    """Size of an answer in its slot."""

    json_bytes: int | None
    """Length of the JSON part; None = all JSON."""
    body_bytes: int


class AnswerTooLarge(AtollError):
    """The answer does not fit into its slot."""


def numpy_type(datatype: Datatype) -> np.dtype[Any]:
    """Return the numpy type of a datatype; object (str) for BYTES."""
    return _DTYPES.get(datatype.name, _OBJECT)


def as_declared(array: Array, datatype: Datatype) -> Array:
    """Round an ``FP32`` output that still has all its digits; see ``unrounded_values``."""
    if datatype.name != "FP32" or array.dtype != _DTYPES["FP64"]:
        return array
    with np.errstate(over="ignore"):
        return array.astype(np.float32)


def array_of(tensor: InputTensor, body: memoryview) -> Array:
    """Return the input as an array of its shape, aligned and contiguous.

    Raises:
        UsageError: invalid JSON values or BYTES elements.
    """
    datatype = tensor.spec.datatype
    if tensor.data is None:
        content = body[tensor.start : tensor.start + tensor.size]
        if datatype.kind == "bytes":
            elements = elements_of(content, tensor)
            array = np.empty(len(elements), dtype=object)
            array[:] = [_text(element, tensor, index) for index, element in enumerate(elements)]
            return array.reshape(tensor.model_shape)
        array = np.ndarray(tensor.model_shape, _DTYPES[datatype.name], content)
        if datatype.kind == "bool" and content and int(array.view(np.uint8).max()) > 1:
            raise UsageError(f"a value of input {tensor.spec.name!r} is neither 0 nor 1 (BOOL)")
        return array if array.flags.aligned else array.copy()
    name = tensor.spec.name
    json_part = body[: tensor.json_bytes]
    values = flat_values(tensor.data, name, datatype, tensor.shape, lambda: _read_again(json_part, name))
    if datatype.kind == "float":
        return _floats(values, tensor)
    return np.array(values, numpy_type(datatype)).reshape(tensor.model_shape)


def _read_again(json_part: memoryview, name: str) -> list[Any]:
    """Parse the data of an input again, with exact numbers."""
    try:
        content = read_exactly(json_part)
    except ValueError as error:
        raise UsageError(f"data of input {name!r} cannot be read", why=str(error)) from None
    values: list[Any] = next(item["data"] for item in content["inputs"] if item["name"] == name)
    return values


def _floats(values: list[Any], tensor: InputTensor) -> Array:
    """Convert numbers to floats; a finite number must not overflow to infinity."""
    datatype = tensor.spec.datatype
    with np.errstate(over="ignore"):
        array = np.array(values, numpy_type(datatype))
    is_infinite = np.isinf(array)
    if is_infinite.any() and not np.isinf(np.array(values, np.float64)[is_infinite]).all():
        raise UsageError(f"value of input {tensor.spec.name!r} is out of range", why=f"it is {datatype.name}")
    return array.reshape(tensor.model_shape)


def _text(content: memoryview, tensor: InputTensor, index: int) -> str:
    try:
        return str(content, "utf-8")
    except UnicodeDecodeError:
        raise UsageError(
            f"element {index} of input {tensor.spec.name!r} is not UTF-8", why="ONNX strings are UTF-8"
        ) from None


def elements_of(content: memoryview, tensor: InputTensor) -> list[memoryview]:
    """Return BYTES elements, each prefixed by its length (4 bytes, little-endian).

    Raises:
        UsageError: the lengths do not add up, or there are more or fewer elements than the shape says.
    """
    if tensor.is_text:
        return [content]
    name = tensor.spec.name
    elements: list[memoryview] = []
    at = 0
    while at < len(content):
        if at + _LENGTH.size > len(content):
            raise UsageError(f"input {name!r} is cut off inside an element's length")
        (length,) = _LENGTH.unpack_from(content, at)
        at += _LENGTH.size
        if at + length > len(content):
            raise UsageError(f"input {name!r} is cut off", why=f"an element has {length} bytes")
        elements.append(content[at : at + length])
        at += length
    expected = int(np.prod(tensor.shape, dtype=np.int64))
    if len(elements) != expected:
        raise UsageError(
            f"wrong number of elements of input {name!r}",
            why=f"shape {list(tensor.shape)} takes {expected}, given {len(elements)}",
        )
    return elements


def only_element(tensor: InputTensor, body: memoryview) -> memoryview | str:
    """Return the element of a BYTES input that has one: its bytes, or its text in JSON."""
    if tensor.data is not None:
        return str(array_of(tensor, body).item())
    (element,) = elements_of(body[tensor.start : tensor.start + tensor.size], tensor)
    return element


def all_elements(tensor: InputTensor, body: memoryview) -> Sequence[memoryview | str]:
    """Return each element of a BYTES input, as ``only_element`` does."""
    if tensor.data is not None:
        return [*map(str, array_of(tensor, body).flat)]
    return elements_of(body[tensor.start : tensor.start + tensor.size], tensor)


def send_answer(
    work: Work,
    request: InferRequest,
    outputs: Sequence[Array],
    signature: Signature,
    site: str,
    ran: RunStats,
    *,
    is_last: bool = True,
    held: list[bytes] | None = None,
) -> None:
    """Write an answer, or a piece of it, into the request's slot and tell the gateway; see ``Work.answer``.

    Raises:
        UsageError, AnswerTooLarge: as ``write_answer``; nothing was sent.
    """
    length = write_answer(work.slot, request, outputs, model=signature.name, version=signature.version, served_by=site)
    work.answer(200, length.json_bytes, length.body_bytes, ran, is_last=is_last, held=held)


def write_answer(
    slot: memoryview, request: InferRequest, outputs: Sequence[Array], *, model: str, version: str, served_by: str
) -> ResponseLength:
    """Write the answer into the slot: JSON first, then binary outputs in order.

    Raises:
        UsageError: a 16-bit float output is requested in JSON, which does not support it.
        AnswerTooLarge: the slot is too small.
    """
    described: list[dict[str, Any]] = []
    parts: list[memoryview] = []
    for wanted, array in zip(request.outputs, outputs, strict=True):
        entry: dict[str, Any] = {"name": wanted.spec.name, "datatype": wanted.datatype.name, "shape": array.shape}
        if wanted.is_binary:
            parts.append(binary_form(array, wanted.datatype))
            entry["parameters"] = {"binary_data_size": parts[-1].nbytes}
        else:
            entry["data"] = _json_form(array, wanted)
        described.append(entry)
    content: dict[str, Any] = {"model_name": model, "model_version": version}
    if request.id is not None:
        content["id"] = request.id
    content["parameters"] = {"served_by": served_by}
    content["outputs"] = described
    text = orjson.dumps(content, option=orjson.OPT_SERIALIZE_NUMPY)
    total = at = len(text)
    for part in parts:
        total += part.nbytes
    if total > len(slot):
        raise _too_large(str(total), len(slot))
    slot[:at] = text
    for part in parts:
        slot[at : at + part.nbytes] = part
        at += part.nbytes
    return ResponseLength(len(text) if parts else None, total)


def check_answer_size(request: InferRequest, rows: int, bytes_max: int) -> None:
    """Raise ``AnswerTooLarge`` if the shapes show it before the run; ``rows``: of each output, or 0 if unknown.

    Other free dimensions count as 0, because exporters give one name to dimensions of different sizes.
    """
    least = 0
    for wanted in request.outputs:
        if not wanted.classes:
            in_json = len("0.0," if wanted.datatype.kind == "float" else "0,")
            least += least_elements(wanted.spec, rows) * (
                wanted.datatype.element_bytes if wanted.is_binary else in_json
            )
    if least > bytes_max:
        raise _too_large(f"at least {least}", bytes_max)


def least_elements(spec: TensorSpec, rows: int) -> int:
    """Return how many elements an output has at least."""
    return prod(rows if size == FREE and not at else max(size, 0) for at, size in enumerate(spec.shape))


def _too_large(size: str, bytes_max: int) -> AnswerTooLarge:
    return AnswerTooLarge(
        f"the response of {size} bytes is too large",
        why=f"the limit is {bytes_max} bytes",
        mend="send fewer rows, ask for fewer outputs, in binary, or raise serving.request_bytes_max",
    )


def binary_form(array: Array, datatype: Datatype) -> memoryview:
    """Return the bytes that stand for a tensor in a body."""
    if datatype.kind == "bytes":
        pieces: list[bytes] = []
        for element in array.ravel():
            encoded = element if isinstance(element, bytes) else str(element).encode()
            pieces += (_LENGTH.pack(len(encoded)), encoded)
        return memoryview(b"".join(pieces))
    return np.ascontiguousarray(as_declared(array, datatype)).reshape(-1).view(np.uint8).data


def _json_form(array: Array, wanted: WantedOutput) -> Any:
    """Return the values as a flat list, row-major."""
    datatype = wanted.datatype
    if not datatype.has_json_form:
        raise UsageError(
            f"output {wanted.spec.name!r} is {datatype.name}, which has no JSON form",
            mend="ask for it with binary_data: true",
        )
    flat = array.ravel()  # contiguous, as orjson needs it
    if datatype.kind == "bytes":  # the code of a model may return ``bytes``
        return [str(element, "utf-8") if isinstance(element, bytes) else element for element in flat.tolist()]
    rounded = as_declared(flat, datatype)
    if rounded is not flat:
        flat = _keep_large_values(flat, rounded)
    if datatype.kind == "float" and not _are_finite(flat):
        return _with_names(flat, flat[~np.isfinite(flat)])
    return flat


def _keep_large_values(exact: Array, rounded: Array) -> Array:
    """JSON has room for all digits, and a client that reads them as float32 gets the rounded value anyway."""
    is_large = (np.abs(rounded) >= LARGE_VALUE) & np.isfinite(rounded)
    if not is_large.any():
        return rounded
    kept = exact.copy()
    kept[~is_large] = rounded[~is_large].astype(str)  # the shortest text of each, whatever the other rows are
    return kept


def _are_finite(flat: Array) -> bool:
    if len(flat) <= _FEW_NUMBERS:
        return all(map(isfinite, flat.tolist()))
    return bool(np.isfinite(flat).all())


def _with_names(flat: Array, not_finite: Array) -> orjson.Fragment:
    """Encode ``flat`` as a JSON list; orjson writes null for numbers that are not finite."""
    pieces = orjson.dumps(flat, option=orjson.OPT_SERIALIZE_NUMPY).split(b"null")
    names = [*map(_NAMES.__getitem__, map(str, not_finite.tolist())), b""]
    return orjson.Fragment(b"".join(chain.from_iterable(zip(pieces, names, strict=True))))
