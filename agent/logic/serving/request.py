"""Parses and validates an inference request against the model's signature, without a tensor library.

A request is accepted unchanged or refused with a message that names the tensor, the expected and the given
value.

The three forms of a body (Triton, ``docs/protocol/extension_binary_data.md``):

- no ``Inference-Header-Content-Length``: all JSON;
- a length n > 0: n bytes of JSON, then the binary tensors in the order of ``inputs``;
- length 0: the whole body is the model's only input, and every output is returned in binary. A BYTES input is
  the body itself, without a length prefix.
"""

from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from math import prod
from typing import Any

from agent.foundation.errors import UsageError
from agent.logic.serving.datatypes import DATATYPES, Datatype
from agent.logic.serving.fair_queue import read_priority
from agent.logic.serving.json_size_limits import check_tensor_json_size
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.logic.serving.onnx.ultralytics_signature import PICTURE, picture_signature

ID_CHARS_MAX = 1024
"""Limit for the request id, which is repeated in the answer and in logs."""
HEADER_NAME = "Inference-Header-Content-Length"
TIMEOUT_US_MAX = 3_600_000_000
"""One hour, the longest accepted timeout."""
REMEMBERED_MAX = 64
"""Parsed JSON parts cached for one model: clients send the same one repeatedly."""
REMEMBERED_BYTES_MAX = 2048
"""Longer JSON parts are not cached: they hold values, which change, or many tensors."""
_NO_SCORES = frozenset({"BOOL", "BF16", "BYTES"})
ELEMENTS_MAX = (1 << 31) - 1
"""Limit for the product of a shape's non-zero dimensions. An empty tensor may claim ``[0, 2**63]``, which no
tensor library can build."""


@dataclass(frozen=True)
class InputTensor:
    """One valid input: either ``data`` (JSON values) or ``size`` bytes at ``start`` of the body."""

    spec: TensorSpec
    shape: tuple[int, ...]
    data: list[Any] | None
    start: int = 0
    size: int = 0
    json_bytes: int = 0
    """Bytes of JSON from which ``data`` was parsed."""
    is_text: bool = False
    """True if the bytes are a single BYTES element without length prefix."""

    @cached_property
    def model_shape(self) -> tuple[int, ...]:
        """``shape`` without the trailing dimension of 1 that clients may add to scalars."""
        is_padded = not self.spec.is_any_shape and self.shape[len(self.spec.shape) :] == (1,)
        return self.shape[:-1] if is_padded else self.shape


@dataclass(frozen=True)
class WantedOutput:
    """One requested output, and whether it is returned in binary."""

    spec: TensorSpec
    is_binary: bool
    classes: int = 0
    """Number of top classes to return as text; 0 = return the tensor."""

    @cached_property
    def datatype(self) -> Datatype:
        """Datatype of the returned data."""
        return DATATYPES["BYTES"] if self.classes else self.spec.datatype


@dataclass(frozen=True)
class InferRequest:
    """A valid request for the model. ``RequestParser`` reuses it, so what follows from it is computed once."""

    inputs: tuple[InputTensor, ...]
    outputs: tuple[WantedOutput, ...]
    id: str | None = None
    timeout_us: int | None = None
    parameters: dict[str, Any] = field(default_factory=dict)

    @cached_property
    def rows(self) -> int:
        """The common number of rows of all inputs; 0 if they differ (such a request runs alone)."""
        rows = {tensor.model_shape[0] if tensor.model_shape else 0 for tensor in self.inputs}
        return rows.pop() if len(rows) == 1 else 0

    @cached_property
    def form(self) -> Hashable:
        """The input shapes without rows; requests with equal forms can be joined."""
        return frozenset((tensor.spec.name, tensor.model_shape[1:]) for tensor in self.inputs)

    @cached_property
    def input_names(self) -> list[str]:
        """The names of ``inputs``."""
        return [tensor.spec.name for tensor in self.inputs]

    @cached_property
    def output_names(self) -> list[str]:
        """The names of ``outputs``."""
        return [output.spec.name for output in self.outputs]

    @cached_property
    def wants_classes(self) -> bool:
        """Whether any output is to be returned as its top classes."""
        return any(output.classes for output in self.outputs)


@lru_cache(REMEMBERED_MAX)  # asked three times for a request
def header_length(text: str | None, body_bytes: int) -> int | None:
    """Parse the header with the length of the JSON part; None without a header.

    Raises:
        UsageError: not a number, negative, or longer than the body.
    """
    if text is None:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(1 << 63))):
        raise UsageError(f"{HEADER_NAME} is not a length", why=f"given {text[:40]!r}")
    length = int(text)
    if length > body_bytes:
        raise UsageError(f"{HEADER_NAME} is longer than the body", why=f"{length} of {body_bytes} bytes")
    return length


def parse_request(body: bytes | memoryview, header_bytes: int | None, signature: Signature) -> InferRequest:
    """Parse a request body and check it against the model.

    Raises:
        UsageError: the request is invalid; the text names the tensor.
    """
    if header_bytes == 0:
        return _parse_raw(len(body), signature)
    json_bytes = len(body) if header_bytes is None else header_bytes
    return _checked(memoryview(body)[:json_bytes], len(body) - json_bytes, signature)


class RequestParser:
    """``parse_request`` for one model, with a cache of parsed JSON parts.

    The result depends only on the JSON part and the length of the binary part.
    """

    def __init__(self, signature: Signature) -> None:
        self._signature = signature
        self._remembered = lru_cache(REMEMBERED_MAX)(lambda text, binary_bytes: _checked(text, binary_bytes, signature))

    def parse(self, body: memoryview, header_bytes: int | None) -> InferRequest:
        """As ``parse_request``."""
        if header_bytes and header_bytes <= REMEMBERED_BYTES_MAX:
            return self._remembered(bytes(body[:header_bytes]), len(body) - header_bytes)
        return parse_request(body, header_bytes, self._signature)


def _checked(text: bytes | memoryview, binary_bytes: int, signature: Signature) -> InferRequest:
    content = _object(text)
    try:
        parameters = _parameters(content, "request")
        _refuse_unsupported(parameters)
        items = content.get("inputs")
        if isinstance(items, list) and any(
            isinstance(entry, dict) and entry.get("name") == PICTURE.name for entry in items
        ):
            signature = picture_signature(signature) or signature
        inputs = _inputs(items, signature, len(text), binary_bytes)
        return InferRequest(
            inputs=inputs,
            outputs=_outputs(content.get("outputs"), parameters, signature),
            id=_id(content.get("id")),
            timeout_us=_timeout(parameters.get("timeout")),
            parameters=parameters,
        )
    except RecursionError:  # orjson reads deeper nesting than an error message can quote
        raise UsageError("the request is nested too deep") from None


def _object(text: bytes | memoryview) -> dict[str, Any]:
    if not text:
        raise UsageError("the request is empty", mend='send {"inputs": [...]}')
    check_tensor_json_size(text)
    try:
        content = read_json(text)
    except ValueError as error:
        raise UsageError("the request is not JSON", why=str(error)) from None
    if not isinstance(content, dict):
        raise UsageError("the request is not a JSON object", mend='send {"inputs": [...]}')
    return content


def _parameters(item: dict[str, Any], owner: str) -> dict[str, Any]:
    parameters = item.get("parameters", {})
    if not isinstance(parameters, dict):
        raise UsageError(f"parameters of {owner} are not a JSON object")
    return parameters


def _refuse_unsupported(parameters: dict[str, Any]) -> None:
    if parameters.get("sequence_id"):
        raise UsageError("sequence_id is not supported", why="models here keep no state")
    read_priority(parameters.get("priority", 0))  # only validated: the gateway has used it


def _id(value: Any) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str) or len(value) > ID_CHARS_MAX:
        raise UsageError(f"id is not a string of at most {ID_CHARS_MAX} characters")
    return value


def _timeout(value: Any) -> int | None:
    if value is None or value == 0:
        return None
    if type(value) is not int or value < 0:
        raise UsageError("timeout is not a number of microseconds", why=f"given {value!r:.40}")
    return min(value, TIMEOUT_US_MAX)


def _inputs(items: Any, signature: Signature, start: int, binary_bytes: int) -> tuple[InputTensor, ...]:
    if not isinstance(items, list):
        raise UsageError("the request has no list of inputs", mend='send {"inputs": [...]}')
    specs = {spec.name: spec for spec in signature.inputs}
    found: dict[str, InputTensor] = {}
    json_bytes, end = start, start + binary_bytes
    for item in items:
        tensor = _input(item, specs, start, json_bytes)
        if tensor.spec.name in found:
            raise UsageError(f"input {tensor.spec.name!r} is given twice")
        found[tensor.spec.name] = tensor
        start += tensor.size
        if start > end:
            raise UsageError(
                f"input {tensor.spec.name!r} is cut off",
                why=f"its binary_data_size {tensor.size} goes {start - end} bytes beyond the body",
            )
    if missing := [name for name, spec in specs.items() if name not in found and not spec.is_optional]:
        raise UsageError(f"input {missing[0]!r} is missing", why=f"the model takes {', '.join(specs)}")
    if start < end:
        last = f" {next(reversed(found))!r}" if found else ""
        raise UsageError(
            f"{end - start} bytes follow the last tensor{last}",
            why="the sizes in binary_data_size do not add up to the body",
        )
    return tuple(found.values())


def _input(item: Any, specs: dict[str, TensorSpec], start: int, json_bytes: int) -> InputTensor:
    if not isinstance(item, dict):
        raise UsageError("an input is not a JSON object")
    name = item.get("name")
    if not isinstance(name, str) or name not in specs:
        raise UsageError(f"unknown input {name!r:.80}", why=f"the model takes {', '.join(specs) or 'none'}")
    spec = specs[name]
    _check_datatype(item.get("datatype"), spec)
    shape = _shape(item.get("shape"), spec)
    parameters = _parameters(item, f"input {name!r}")
    if "shared_memory_region" in parameters:
        raise UsageError(f"input {name!r}: shared memory of the client is not supported")
    size = parameters.get("binary_data_size")
    if (size is None) == ("data" not in item):
        raise UsageError(
            f"input {name!r} needs either data or parameters.binary_data_size",
            why="both are given" if size is not None else "neither is given",
        )
    if size is None:
        return InputTensor(spec, shape, _json_data(item["data"], spec), json_bytes=json_bytes)
    if type(size) is not int or size < 0:
        raise UsageError(f"binary_data_size of input {name!r} is not a size", why=f"given {size!r:.40}")
    _check_size(spec, shape, size)
    return InputTensor(spec, shape, None, start, size)


def _check_datatype(given: Any, spec: TensorSpec) -> None:
    if not isinstance(given, str) or given not in DATATYPES:
        raise UsageError(f"unknown datatype {given!r:.40} of input {spec.name!r}", why=f"expected {spec.datatype.name}")
    if given != spec.datatype.name:
        raise UsageError(f"wrong datatype of input {spec.name!r}", why=f"expected {spec.datatype.name}, given {given}")


def _shape(given: Any, spec: TensorSpec) -> tuple[int, ...]:
    expected = list(spec.shape)
    if not isinstance(given, list) or any(type(dimension) is not int for dimension in given):
        raise UsageError(
            f"shape of input {spec.name!r} is not a list of integers", why=f"expected {expected}, given {given!r:.200}"
        )
    if any(dimension < 0 for dimension in given):
        raise UsageError(
            f"negative dimension in the shape of input {spec.name!r}", why=f"expected {expected}, given {given!r:.200}"
        )
    # Triton's configuration gives scalars a dimension of 1 (``Signature.configuration``).
    is_padded = len(expected) <= 1 and given == [*given[: len(expected)], 1]
    fits = (is_padded or len(given) == len(expected)) and all(
        want in (FREE, got) for want, got in zip(expected, given, strict=False)
    )
    if not fits and not spec.is_any_shape:
        raise UsageError(f"wrong shape of input {spec.name!r}", why=f"expected {expected}, given {given!r:.200}")
    if prod(dimension or 1 for dimension in given) > ELEMENTS_MAX:
        raise UsageError(
            f"shape of input {spec.name!r} is too large",
            why=f"given {given!r:.200}, its dimensions may multiply to {ELEMENTS_MAX}",
        )
    return tuple(given)


def _json_data(data: Any, spec: TensorSpec) -> list[Any]:
    if not spec.datatype.has_json_form:
        raise UsageError(
            f"input {spec.name!r} is {spec.datatype.name}, which has no JSON form",
            mend=f"send it in binary with {HEADER_NAME}",
        )
    if not isinstance(data, list):
        raise UsageError(f"data of input {spec.name!r} is not a list", why=f"given {data!r:.40}")
    return data


def _check_size(spec: TensorSpec, shape: tuple[int, ...], size: int) -> None:
    datatype: Datatype = spec.datatype
    elements = prod(shape)
    if datatype.element_bytes:
        expected = elements * datatype.element_bytes
        if size != expected:
            raise UsageError(
                f"wrong size of input {spec.name!r}",
                why=f"{datatype.name} {list(shape)} takes {expected} bytes, given {size}",
            )
    elif size < 4 * elements:
        raise UsageError(
            f"wrong size of input {spec.name!r}",
            why=f"{elements} BYTES elements take at least {4 * elements} bytes, given {size}",
        )


def _outputs(items: Any, parameters: dict[str, Any], signature: Signature) -> tuple[WantedOutput, ...]:
    everything = parameters.get("binary_data_output", False)
    if not isinstance(everything, bool):
        raise UsageError("binary_data_output is not true or false")
    if items is None or items == []:
        return tuple(WantedOutput(spec, everything) for spec in signature.outputs)
    if not isinstance(items, list):
        raise UsageError("outputs are not a list")
    specs = {spec.name: spec for spec in signature.outputs}
    has_labels = signature.platform == PYTHON  # code may return scores by label as JSON
    wanted: dict[str, WantedOutput] = {}
    for item in items:
        output = _output(item, specs, is_binary=everything, has_labels=has_labels)
        if output.spec.name in wanted:
            raise UsageError(f"output {output.spec.name!r} is asked for twice")
        wanted[output.spec.name] = output
    return tuple(wanted.values())


def _output(item: Any, specs: dict[str, TensorSpec], *, is_binary: bool, has_labels: bool) -> WantedOutput:
    name = item.get("name") if isinstance(item, dict) else None
    if not isinstance(name, str) or name not in specs:
        raise UsageError(f"unknown output {name!r:.80}", why=f"the model gives {', '.join(specs)}")
    parameters = _parameters(item, f"output {name!r}")
    if parameters.get("shared_memory_region"):
        raise UsageError(f"output {name!r}: shared_memory_region is not supported")
    binary = parameters.get("binary_data", is_binary)
    if not isinstance(binary, bool):
        raise UsageError(f"binary_data of output {name!r} is not true or false")
    classes = parameters.get("classification", 0)
    if type(classes) is not int or classes < 0:
        raise UsageError(f"classification of output {name!r} is not a number of classes", why=f"given {classes!r:.40}")
    if classes and specs[name].datatype.name in _NO_SCORES and not has_labels:
        raise UsageError(f"output {name!r} has no classes", why=f"it is {specs[name].datatype.name}, not scores")
    return WantedOutput(specs[name], binary, classes)


def _parse_raw(size: int, signature: Signature) -> InferRequest:
    """Build the request from a raw body; the input's shape follows from its size.

    Source: triton-inference-server/server ``docs/protocol/extension_binary_data.md``, "Raw Binary Request".
    """
    if len(signature.inputs) != 1:
        raise UsageError(
            "a raw binary request needs a model with one input",
            why=f"{signature.name} has {len(signature.inputs)}",
            mend="send a JSON header",
        )
    spec = signature.inputs[0]
    is_text = spec.datatype.kind == "bytes"
    shape = _text_shape(spec) if is_text else _raw_shape(size, signature)
    tensor = InputTensor(spec, shape, None, 0, size, is_text=is_text)
    return InferRequest((tensor,), tuple(WantedOutput(output, True) for output in signature.outputs))


def _text_shape(spec: TensorSpec) -> tuple[int, ...]:
    """Return the shape of one element."""
    if any(dimension not in (1, FREE) for dimension in spec.shape):
        raise UsageError(
            f"a raw body is one text, and input {spec.name!r} takes several",
            why=f"its shape is {list(spec.shape)}",
            mend="send a JSON header",
        )
    return (1,) * len(spec.shape)


def _raw_shape(size: int, signature: Signature) -> tuple[int, ...]:
    """Compute the one free dimension from the size; a second one is the batch."""
    spec = signature.inputs[0]
    shape = list(spec.shape)
    if shape.count(FREE) > 1 and signature.takes_batches:
        shape[0] = 1
    free = [index for index, dimension in enumerate(shape) if dimension == FREE]
    row = prod(dimension for dimension in shape if dimension != FREE) * spec.datatype.element_bytes
    if len(free) > 1 or not row:
        raise UsageError(
            f"the shape of input {spec.name!r} does not follow from the body's size",
            why=f"the model takes {spec.datatype.name} {list(spec.shape)}",
            mend="send a JSON header",
        )
    if free:
        shape[free[0]] = size // row
    if size != row * (shape[free[0]] if free else 1) or not size:
        raise UsageError(
            f"wrong size of input {spec.name!r}",
            why=f"{spec.datatype.name} {list(spec.shape)} takes "
            f"{'a multiple of ' if free else ''}{row} bytes, given {size}",
        )
    return tuple(shape)
