"""Converts a request to ``infer`` that has a tensor for each column, and its answer.

Rule: inputs that all have names of the model's own inputs are tensors, unless one has texts in place of numbers.
"""

import re
from collections.abc import Sequence
from itertools import chain, islice
from typing import Any, Final

import orjson

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.json_with_nan import refuse_repeated_keys
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.answer_columns import AnswerColumns, list_columns
from agent.logic.serving.named.column_tensors import (
    DATA_FRAME,
    read_length,
    read_parameters,
    read_tensors,
    write_tensor,
)
from agent.logic.serving.named.columns import to_columns
from agent.logic.serving.named.input_conversion import (
    VALUES_MAX,
    ByColumn,
    Message,
    NamedInput,
    check_count,
    check_rows,
    parse_cells,
)
from agent.logic.serving.named.model_names import ModelNames, names_of
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.plain_input_conversion import JSON_BYTES_MAX
from agent.logic.serving.request import ID_CHARS_MAX

CELLS_MAX: Final = 2 * VALUES_MAX
"""The gateway answers nobody else while it reads. This leaves room for columns that the model ignores."""
_NAME: Final = re.compile(rb'"name"\s*:\s*"([^"]*)"')


class ColumnRequest(Struct):
    """The checked rows, and the form in which the client wants their answers."""

    question: NamedInput
    id: str
    outputs: dict[str, bool]
    """For each output that the request names, whether it is wanted in binary."""
    is_binary: bool
    is_data_frame: bool

    def write_rows(self) -> bytes:
        """Return the same request as a body for ``ask``."""
        try:
            return orjson.dumps([*self.question.given])
        except orjson.JSONEncodeError as error:
            raise UsageError("a column cannot be read", why=str(error)) from None

    def split_answers(self, answers: Any) -> AnswerColumns:
        """Return the columns of what ``ask`` answers."""
        if isinstance(answers, dict):  # several outputs without a meaning
            return answers
        columns = _split_objects(answers)
        if isinstance(columns, dict):
            return columns
        return {self.question.signature.outputs[0].name: answers}

    def write_response(self, answers: AnswerColumns, count: int) -> Message:
        """Return the response for ``count`` rows; raise ``UsageError`` if they lack a wanted output."""
        columns = dict(list_columns(answers))
        known = _name_like_mlserver(answers) | answers | columns
        wanted = self.outputs or dict.fromkeys(columns if self.is_data_frame else answers, self.is_binary)
        tensors = []
        contents = []
        for name, is_binary in wanted.items():
            if name not in known:
                raise UsageError(f"unknown output {name!r:.80}", why=f"named columns get {', '.join(known):.400}")
            group = [values for _, values in list_columns({name: known[name]})]
            values = group[0] if len(group) == 1 else [*chain.from_iterable(zip(*group, strict=True))]
            tensor, content = write_tensor(values, is_binary=is_binary)
            tensors.append({"name": name, "shape": [count, len(group)], **tensor})
            contents.append(content)
        signature = self.question.signature
        response: dict[str, Any] = {"model_name": signature.name, "model_version": signature.version}
        if self.id:
            response["id"] = self.id
        if self.is_data_frame and wanted.keys() <= columns.keys():
            response["parameters"] = {"content_type": DATA_FRAME}
        header = orjson.dumps(response | {"outputs": tensors})
        return Message(b"".join([header, *contents]), len(header) if any(wanted.values()) else None)


def _split_objects(values: Sequence[Any]) -> AnswerColumns | list[Any]:
    columns = to_columns(values) if {*map(type, values)} == {dict} else None
    if not columns:
        return [*values]
    return {key: _split_objects(inner) for key, inner in columns.items()}


def _name_like_mlserver(answers: AnswerColumns) -> AnswerColumns:
    named = {"predict": answers.get("class", answers)}
    if "probabilities" in answers:
        named["predict_proba"] = answers["probabilities"]
    return named


def read_column_request(message: Message, signature: Signature, ignored: Sequence[str] = ()) -> ColumnRequest | None:
    """Return None if the request has no named columns; the model's worker then judges it.

    Raises:
        UsageError: as ``read_question``, or a tensor is no column.
    """
    names = names_of(signature)
    if names is None or not names.columns:
        return None
    text = message.body[: message.json_bytes]
    if _has_own_inputs(text, signature):
        return None
    try:
        header = parse_cells(text, names)
        if not _are_columns(header["inputs"], names, signature):
            return None
    except (LookupError, TypeError, ValueError):
        return None
    refuse_repeated_keys(text, header)
    try:
        if ignored:  # a copy has to compute again what the names have cached
            names = names.with_person_fields(ignored)
        given = _read_columns(header, memoryview(message.body)[len(text) :], names, ignored)
    except RecursionError:  # orjson reads deeper nesting than an error message can quote
        raise UsageError("the request is nested too deep") from None
    request_id = header.get("id") or ""
    if not isinstance(request_id, str) or len(request_id) > ID_CHARS_MAX:
        raise UsageError(f"id is not a string of at most {ID_CHARS_MAX} characters")
    parameters = read_parameters(header)
    is_binary = parameters.get("binary_data_output") is True
    return ColumnRequest(
        check_rows(given, names, signature),
        request_id,
        _read_wanted(header.get("outputs") or [], is_binary=is_binary),
        is_binary,
        is_data_frame=parameters.get("content_type") == DATA_FRAME,
    )


def _has_own_inputs(text: bytes, signature: Signature) -> bool:
    """Recognize most tensors without parsing them, and all that are too long for that."""
    own = {spec.name.encode() for spec in signature.inputs}
    found = {match[1] for match in islice(_NAME.finditer(text), len(own) + len(signature.outputs))}
    if len(text) > JSON_BYTES_MAX:
        return own <= found or any(b"\\" in name for name in found)
    return own <= found and b'"BYTES"' not in text and text.count(b'"shape"') == len(own)


def _are_columns(tensors: Any, names: ModelNames, signature: Signature) -> bool:
    given = [tensor["name"] for tensor in tensors]
    if {*map(type, given)} != {str} or not any(map(RowReader(names).knows, given)):
        return False
    own = {spec.name: spec.datatype.name for spec in signature.inputs}
    if not own.keys() >= {*given}:
        return True
    return any(own[tensor["name"]] != "BYTES" for tensor in tensors if tensor["datatype"] == "BYTES")


def _read_columns(header: dict[str, Any], binary: memoryview, names: ModelNames, ignored: Sequence[str]) -> ByColumn:
    tensors = header["inputs"]
    count, *other_counts = {*map(read_length, tensors)}
    if other_counts:
        raise UsageError("the columns have different lengths", mend="send null or NaN for a value that is not known")
    check_count(count, names)
    if count * len(tensors) > CELLS_MAX:
        raise TooLarge("the columns have too many cells", why=f"the limit is {CELLS_MAX}", mend="send several requests")
    columns = read_tensors(tensors, binary)
    # As with tensors, a parameter may name the person whom the rows are about.
    for name, key in read_parameters(header).items():
        if column_name(name) in ignored and column_name(name) not in map(column_name, columns):
            columns[name] = _spread_key(key, count)
    return ByColumn(columns)


def _spread_key(key: object, count: int) -> list[Any]:
    keys = key if isinstance(key, list) else [key]
    if len(keys) not in (1, count) or len(str(keys[0])) > ID_CHARS_MAX:
        raise UsageError("the parameter with the person's key does not fit the rows", mend="send the keys as a column")
    return keys * (count // len(keys))


def _read_wanted(outputs: object, *, is_binary: bool) -> dict[str, bool]:
    if not isinstance(outputs, list):
        raise UsageError("outputs are not a list")
    wanted = {}
    for output in outputs:
        if not isinstance(output, dict) or not isinstance(output.get("name"), str):
            raise UsageError("an output has no name")
        parameters = read_parameters(output)
        if parameters.get("classification") or parameters.get("shared_memory_region"):
            raise UsageError(
                "named columns take neither classification nor shared memory", mend="read the output class"
            )
        wanted[output["name"]] = parameters.get("binary_data", is_binary) is True
    return wanted
