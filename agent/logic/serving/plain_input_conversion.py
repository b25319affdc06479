"""Converts a file, a text, a form or a JSON object into a request of the Open Inference Protocol.

A body without names is the value of the model's only input, or of the only one that a request must have. ``curl -d``
says that every body is a form, and JavaScript's ``fetch`` that it is a text, so the body itself decides whether it is a
form, JSON or such a value. A text may look like anything, so it is never refused for resembling JSON.

The values are converted by the kinds of the model's inputs (``agent.logic.serving.python_function_signature``). The
worker checks the request against the model; this module refuses only what cannot be converted, or is certainly not what
the input takes.
"""

import codecs
import re
import struct
from array import array
from base64 import b64decode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Any

import orjson

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.cell_values import EXACT_MAX
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.datatypes import BFLOAT16_OVERFLOW
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.form_data import MULTIPART, URLENCODED, FormField, read_multipart, read_urlencoded
from agent.logic.serving.input_file_type_detection import WAV, describe, may_be_image, recognize, text_of
from agent.logic.serving.json_size_limits import bytes_outside_strings, check_tensor_json_size
from agent.logic.serving.json_tensor_validation import check_long_integers, flat_values
from agent.logic.serving.json_with_nan import has_named_numbers, read_json, refuse_repeated_keys, write_json
from agent.logic.serving.model_signature import FREE, Signature, TensorSpec
from agent.logic.serving.python_function_signature import Kind, at_index, kinds_of, list_length

JSON_BYTES_MAX = 4 << 20
"""The most JSON outside of strings that is converted. The gateway answers nobody else meanwhile, some 50 ms."""
_DEFAULT_TYPES = ("", URLENCODED, "text/plain;charset=UTF-8")
"""What curl and JavaScript's ``fetch`` send if nobody names a type."""
_OBJECT = re.compile(rb"(?:\xef\xbb\xbf)?\s*+\{")
_LIST = re.compile(rb'(?:\xef\xbb\xbf)?\s*+\[[\s\[]*+["{\]]')
"""The beginnings of an object, and of a list of texts or objects."""
_FROM_URL_SAFE = bytes.maketrans(b"-_", b"+/")
_LENGTH = struct.Struct("<I")
_EXPECTED: Mapping[Kind, str] = {
    "image": "an image file",
    "audio": f"a {WAV}",
    "text": "a text in UTF-8",
    "file": "a file",
    "json": "JSON or a text",
}
_NAMES_OF_JSON = {str: "a text", list: "a list", dict: "an object", bool: "true or false", type(None): "null"}


class _Json(Struct):
    """A value from a JSON body, as opposed to the bytes of a field or file."""

    value: Any


_Given = bytes | _Json


class _Input(Struct):
    spec: TensorSpec
    kind: Kind
    is_optional: bool
    takes_list: bool

    @property
    def name(self) -> str:
        return self.spec.name

    def wrong(self, given: str, mend: str = "") -> UsageError:
        """Return the error for a value that the input does not take."""
        expected = _EXPECTED.get(self.kind) or (f"{self.spec.datatype.name} {list(self.spec.shape)} as JSON lists")
        return UsageError(f"{self.name}: expected {expected}, given {given}", mend=mend)


class _Tensor(Struct):
    """One input of the request: JSON ``data``, or else the parts of its binary ``content``."""

    shape: Sequence[int]
    data: Any = None
    content: Sequence[bytes] | None = None


def infer_request(
    body: bytes, content_type: str, signature: Signature, ignored: Sequence[str] = ()
) -> tuple[bytes, int]:
    """Return the protocol's request with binary tensors, and the length of its JSON part.

    Args:
        body: as the client has sent it.
        content_type: its Content-Type; empty without one.
        signature: what the model takes.
        ignored: fields that are left out unless the model takes them.

    Raises:
        UsageError: the body does not fit the model; the text names the input, and what was expected and given.
    """
    inputs = _inputs(signature, allows_lists=True)
    read = _read(body, content_type, inputs, ignored)
    given = {name: values for name, values in read.items() if name in inputs or column_name(name) not in ignored}
    return _request(given, inputs, signature, body)


def form_request(fields: Sequence[FormField], signature: Signature) -> tuple[bytes, int]:
    """Return what ``infer_request`` does, for a form that has been read and asks for a single answer.

    Raises:
        UsageError: as ``infer_request``.
    """
    return _request(_grouped(fields), _inputs(signature, allows_lists=False), signature)


def _inputs(signature: Signature, *, allows_lists: bool) -> dict[str, _Input]:
    kinds = kinds_of(signature)
    return {
        spec.name: _Input(
            spec, kinds.inputs[spec.name], spec.name in kinds.optional, allows_lists and spec.name in kinds.lists
        )
        for spec in signature.inputs
    }


def _request(
    given: Mapping[str, list[_Given]], inputs: Mapping[str, _Input], signature: Signature, body: bytes = b""
) -> tuple[bytes, int]:
    kinds = kinds_of(signature)
    taken = f"{signature.name} takes {', '.join(inputs) or 'nothing'}"
    for name in given:
        if name not in inputs:
            raise UsageError(f"unknown field {name!r:.80}", why=taken)
    for spec in inputs.values():
        if spec.name not in given and not spec.is_optional:
            raise spec.wrong("nothing", taken)
    named = b"NaN" if has_named_numbers(body) else b""  # so that the body is searched once
    tensors = {name: _converted(inputs[name], values, like=named) for name, values in given.items()}
    header = {
        "inputs": [_describe(inputs[name].spec, tensor, body, like=named) for name, tensor in tensors.items()],
        "outputs": [
            {"name": spec.name, "parameters": {"binary_data": is_binary(spec, kinds.outputs[spec.name])}}
            for spec in signature.outputs
        ],
    }
    text = orjson.dumps(header)
    contents = (part for tensor in tensors.values() for part in tensor.content or ())
    return b"".join((text, *contents)), len(text)


def is_binary(spec: TensorSpec, kind: Kind) -> bool:
    """Whether an output is asked for in binary: files, which may not be UTF-8, and numbers without a JSON form."""
    return kind != "tensor" or not spec.datatype.has_json_form


def _describe(spec: TensorSpec, tensor: _Tensor, body: bytes, *, like: bytes) -> dict[str, Any]:
    entry = {"name": spec.name, "datatype": spec.datatype.name, "shape": tensor.shape}
    if tensor.content is None:
        written = _json_of(tensor.data, like)
        if spec.datatype.high > EXACT_MAX:
            check_long_integers(written, body, spec.name)
        return entry | {"data": orjson.Fragment(written)}
    return entry | {"parameters": {"binary_data_size": sum(map(len, tensor.content))}}


# --- the body --------------------------------------------------------------------------------------
def _read(
    body: bytes, content_type: str, inputs: Mapping[str, _Input], ignored: Sequence[str]
) -> dict[str, list[_Given]]:
    """Return the values by name, several where a form repeats a field."""
    plain_type = content_type.partition(";")[0].strip().lower()
    if plain_type == MULTIPART:
        return _grouped(read_multipart(body, content_type))
    if not body:
        return {}
    only = _only(inputs)
    if plain_type == URLENCODED:
        fields = read_urlencoded(body)
        if fields and all(field.name in inputs or column_name(field.name) in ignored for field in fields):
            return _grouped(fields)
        if only and only.takes_list and any(field.name == only.name for field in fields):
            return _grouped(fields)  # a misspelt option is refused, and does not become part of the text
    return _read_whole(body, content_type, inputs, ignored)


def _read_whole(
    body: bytes, content_type: str, inputs: Mapping[str, _Input], ignored: Sequence[str]
) -> dict[str, list[_Given]]:
    """Return the values of a body that is no form."""
    only = _only(inputs)
    is_json = is_json_type(content_type)
    if only is not None and not is_json:
        if _is_document(body, only, inputs, ignored):
            return {only.name: [body]}
        is_json = _is_meant_as_json(body, content_type, only)
    found = _read_json(body, inputs, only, is_json=is_json)
    if found is not None:
        return found
    if only is None:
        raise UsageError(
            f"the body is one value, and the model takes {', '.join(inputs) or 'nothing'}",
            mend="send a form (curl -F NAME=VALUE) or a JSON object with these names",
        )
    return {only.name: [body]}


def is_json_type(content_type: str) -> bool:
    """Whether the sender has declared the body as JSON."""
    plain_type = content_type.partition(";")[0].strip().lower()
    return plain_type == "application/json" or plain_type.endswith("+json")


def json_if_any(body: bytes) -> Any:
    """Return the value of a body that may be JSON; None if it is not, or is too much to be converted."""
    try:
        return parsed_json(body)
    except (ValueError, UsageError):
        return None


def _is_document(body: bytes, only: _Input, inputs: Mapping[str, _Input], ignored: Sequence[str]) -> bool:
    """Whether a long or marked JSON file is the only input's value, although one of its keys may name an input."""
    is_like_a_file = len(body) > JSON_BYTES_MAX or body.startswith(codecs.BOM_UTF8)
    takes_documents = only.spec.datatype.kind == "bytes" and only.kind not in ("image", "audio")
    if not is_like_a_file or not takes_documents or not _OBJECT.match(body):
        return False
    value = json_if_any(body)
    if value is None:
        return True
    if _as_list(value) is not value:
        return False
    return any(name not in inputs and column_name(name) not in ignored for name in value)


def _is_meant_as_json(body: bytes, content_type: str, only: _Input) -> bool:
    """Whether a body of another type is JSON, which the model would otherwise take for a single text or file."""
    if _LIST.match(body):
        if not only.takes_list:
            return False
        if only.kind != "text":
            return True
        items = json_if_any(body)
        return items is not None and all(isinstance(item, str) for item in items)
    # No picture or recording begins with a brace. A text may, and so may a file that a Python model parses itself.
    takes_media = only.kind in ("image", "audio") or (only.kind == "file" and only.takes_list)
    return takes_media and content_type in _DEFAULT_TYPES and bool(_OBJECT.match(body))


def _read_json(
    body: bytes, inputs: Mapping[str, _Input], only: _Input | None, *, is_json: bool
) -> dict[str, list[_Given]] | None:
    """Return the values of a JSON object or, if the body ``is_json``, its only value; None for something else."""
    if not is_json and (not _OBJECT.match(body) or (only is not None and is_too_much_json(body))):
        return None
    try:
        value = parsed_json(body)
        refuse_repeated_keys(body, value)
    except ValueError as error:
        if is_json:
            raise UsageError("the body is not JSON", why=str(error)) from None
        return None
    if isinstance(value, dict) and _has_names(value, inputs, only, is_json=is_json):
        unset = {name for name, spec in inputs.items() if spec.is_optional and spec.kind != "json"}
        return {name: [_Json(item)] for name, item in value.items() if item is not None or name not in unset}
    return {only.name: [_Json(value)]} if only and (is_json or only.kind == "tensor") else None


def _grouped(fields: Sequence[FormField]) -> dict[str, list[_Given]]:
    found: dict[str, list[_Given]] = {}
    for field in fields:
        found.setdefault(field.name, []).append(field.content)
    return found


def _only(inputs: Mapping[str, _Input]) -> _Input | None:
    """Return the input that a body without names is for."""
    required = [spec for spec in inputs.values() if not spec.is_optional]
    candidates = required or list(inputs.values())
    return candidates[0] if len(candidates) == 1 else None


def _has_names(value: dict[str, Any], inputs: Mapping[str, _Input], only: _Input | None, *, is_json: bool) -> bool:
    """Whether the object has inputs by name, and is not itself the value of the only one."""
    if only is None or not inputs.keys().isdisjoint(value):
        return True
    if _as_list(value) is not value:
        return False
    return only.kind == "tensor" or (is_json and only.kind != "json")


def only_input(signature: Signature) -> str:
    """Return the name of the input that a value without a name is for; empty if there are several."""
    only = _only(_inputs(signature, allows_lists=False))
    return only.name if only else ""


def is_too_much_json(text: bytes) -> bool:
    """Whether converting it would keep other requests waiting."""
    return len(text) > JSON_BYTES_MAX and bytes_outside_strings(text) > JSON_BYTES_MAX


def parsed_json(text: bytes) -> Any:
    """Read JSON that is short enough to be converted.

    Raises:
        TooLarge, UsageError: it is not.
        ValueError: it is no JSON.
    """
    if is_too_much_json(text):
        raise TooLarge(
            f"{len(text)} bytes of JSON are too much to be converted",
            why=f"the limit is {JSON_BYTES_MAX} outside of strings",
            mend="send files as form fields or in base64, and large tensors in binary to infer",
        )
    check_tensor_json_size(text)
    return read_json(text)


def _json_of(value: Any, like: bytes = b"") -> bytes:
    try:
        return write_json(value, like=like)
    except (TypeError, RecursionError):  # it was parsed from JSON, so only its depth can be wrong
        raise UsageError("the JSON is nested too deep") from None


# --- values ----------------------------------------------------------------------------------------
def _converted(one: _Input, given: list[_Given], *, like: bytes) -> _Tensor:
    """Return the tensor for the values of one input."""
    if one.kind == "tensor":
        return _tensor(one, given)
    if one.kind == "json":
        values = [_json_text(one, value, like=like) for value in given]
        return _element(values[0] if len(values) == 1 else b"[%b]" % b",".join(values))
    if one.takes_list and len(given) > 1:
        return _list(one, given)
    if one.takes_list and isinstance(given[0], _Json) and isinstance(given[0].value, list):
        return _list(one, given[0].value)
    if len(given) > 1:
        raise one.wrong(f"{len(given)} fields of this name")
    return _element(_file(one, given[0]))


def _list(one: _Input, items: Sequence[Any]) -> _Tensor:
    """Return the tensor for the bytes of repeated fields, or for the values of a JSON list."""
    shape, parts = (len(items), 1, 1), list[bytes]()
    list_length(one.name, shape)
    for at, item in enumerate(items):
        try:
            content = _file(one, item if isinstance(item, bytes) else _Json(item))
        except UsageError as error:
            raise at_index(at, error) from None
        parts += _LENGTH.pack(len(content)), content
    return _Tensor(shape, content=parts)


def _element(content: bytes) -> _Tensor:
    return _Tensor((1,), content=(_LENGTH.pack(len(content)), content))


def _json_text(one: _Input, given: _Given, *, like: bytes) -> bytes:
    """Return a value as JSON; a field that is not JSON is a text. The model finds out whether a long field is JSON."""
    if isinstance(given, _Json):
        written = _json_of(given.value)  # NaN becomes null, a missing value; infinity is not missing
        has_lost_infinity = like and b"null" in written and _has_infinity(given.value)
        return _json_of(given.value, like) if has_lost_infinity else written
    if is_too_much_json(given):
        return given
    if (text := text_of(given)) is None:
        raise one.wrong(describe(given))
    try:
        parsed_json(given)
    except ValueError:
        return orjson.dumps(text)
    return given


def _has_infinity(value: Any) -> bool:
    if isinstance(value, list | dict):
        return any(map(_has_infinity, value.values() if isinstance(value, dict) else value))
    return value in (inf, -inf)


def _file(one: _Input, given: _Given) -> bytes:
    """Return the content of a text or file, which JSON has in base64."""
    if not isinstance(given, _Json):
        return _checked(one, given)
    value = given.value
    if one.kind == "text" and isinstance(value, str):
        return value.encode()
    if one.kind != "text" and (content := file_in_json(value)) is not None:
        return _checked(one, content)
    if isinstance(value, str):
        raise one.wrong(describe(value.encode()), "send it as a form field (curl -F NAME=@FILE), or in base64")
    raise one.wrong(_named(value))


def file_in_json(value: Any) -> bytes | None:
    """Return the bytes of base64 in either alphabet, a ``data:`` URL or a JavaScript buffer; None for other values."""
    with suppress(TypeError, ValueError):
        if isinstance(value, str):
            text = value.encode().rpartition(b";base64,")[2].translate(_FROM_URL_SAFE, b"\r\n")
            content = b64decode(text + b"=" * (-len(text) % 4), validate=True)
            # Almost every word is base64url without padding, so that form must hold a known kind of file.
            is_standard = len(text) % 4 == 0 and not any(mark in value.rpartition(",")[2] for mark in "-_")
            return content if is_standard or recognize(content) else None
        if (numbers := _as_list(value)) is not value:
            return bytes(numbers)
    return None


def _as_list(value: Any) -> Any:
    """Return the numbers of a typed array or of Node's Buffer, which JavaScript writes as objects; else the value."""
    match value:
        case {"type": "Buffer", "data": list() as numbers}:
            return numbers
        case {"0": int() | float()} if _has_indices(value):
            return [*value.values()]
        case {"0": None} if _has_indices(value) and all(
            isinstance(item, int | float | None) for item in value.values()
        ):
            return [*value.values()]  # it begins with NaN
        case _:
            return value


def _has_indices(value: Mapping[str, Any]) -> bool:
    return all(key == str(at) for at, key in enumerate(value))


def _checked(one: _Input, content: bytes) -> bytes:
    if one.kind == "audio" and recognize(content) != WAV:
        raise one.wrong(describe(content), "convert it first: ffmpeg -i FILE speech.wav")
    if (one.kind == "image" and not may_be_image(content)) or (one.kind == "text" and text_of(content) is None):
        raise one.wrong(describe(content))
    return content


def _named(value: Any) -> str:
    return _NAMES_OF_JSON.get(type(value), "a number")


# --- tensors ---------------------------------------------------------------------------------------
def _tensor(one: _Input, given: list[_Given]) -> _Tensor:
    """Return lists as JSON data; texts are the elements of a BYTES tensor, and a file is the bytes of a UINT8 one."""
    spec = one.spec
    is_text = spec.datatype.kind == "bytes"
    is_file = spec.datatype.name == "UINT8" and spec.shape[-1:] == (FREE,)
    values = [_list_or_number(value, is_list=is_text or is_file) for value in given]
    contents = [value for value in values if isinstance(value, bytes)]
    if contents and is_text and len(contents) == len(values):
        parts = [part for content in contents for part in (_LENGTH.pack(len(content)), content)]
        return _Tensor([len(contents), *_ones(spec)][: len(spec.shape)], content=parts)
    if contents and is_file and len(values) == 1:
        return _Tensor([*_ones(spec), len(contents[0])], content=contents)
    if contents:
        raise one.wrong(describe(contents[0]))
    return _nested(spec, values[0] if len(values) == 1 else values)


def _ones(spec: TensorSpec) -> list[int]:
    return [1] * (len(spec.shape) - 1)


def _list_or_number(given: _Given, *, is_list: bool) -> Any:
    """Return the parsed value of a field that is JSON, else its bytes. With ``is_list``, only a list is parsed."""
    if isinstance(given, _Json):
        value = given.value
        has_objects = isinstance(value, list) and value and isinstance(value[0], dict)
        return [*map(_as_list, value)] if has_objects else _as_list(value)
    if is_list and given.lstrip()[:1] != b"[":
        return given
    try:
        return parsed_json(given)
    except ValueError:
        return given


def _nested(spec: TensorSpec, data: Any) -> _Tensor:
    """Return a tensor of nested lists; a single row may lack the dimensions around it."""
    shape: list[int] = []
    inner = data
    while isinstance(inner, list):
        shape.append(len(inner))
        inner = inner[0] if inner else None
    around = spec.shape[: max(0, len(spec.shape) - len(shape))]
    if all(size in (1, FREE) for size in around):
        for _ in around:
            data = [data]
        shape = [1] * len(around) + shape
    if not isinstance(data, list):
        data = [data]  # as the protocol has it for tensors without dimensions
    if spec.datatype.has_json_form:
        return _Tensor(shape, data)
    values = flat_values(data, spec.name, spec.datatype, tuple(shape))
    return _Tensor(shape, content=(_half_floats(values, spec),))


def _half_floats(values: list[Any], spec: TensorSpec) -> bytes:
    """Return the bytes of a FP16 or BF16 tensor."""
    try:
        return struct.pack(f"<{len(values)}e", *values) if spec.datatype.name == "FP16" else _bfloat16(values)
    except (OverflowError, struct.error):
        raise UsageError(f"value of input {spec.name!r} is out of range", why=f"it is {spec.datatype.name}") from None


def _bfloat16(values: list[Any]) -> bytes:
    """BF16 is the upper half of FP32, rounded to the nearest, and to even in the middle."""
    floats = struct.pack(f"<{len(values)}f", *values)
    highest_bytes = floats[3::4]
    may_overflow = 0x7F in highest_bytes or 0xFF in highest_bytes  # noqa: PLR2004 - the largest exponents
    if may_overflow and any(BFLOAT16_OVERFLOW <= abs(number) < inf for number in array("f", floats)):
        raise OverflowError("a number would be rounded to infinity")
    return array("H", (word + 0x7FFF + (word >> 16 & 1) >> 16 for word in array("I", floats))).tobytes()
