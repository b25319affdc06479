"""Reads a tapped request as pictures or rows, each with the model's answer."""

import math
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from itertools import cycle
from typing import Any, Final, TypeAlias

import numpy as np

from agent.features.learning.logic.learning_messages import PERSONS_MAX, TappedRequest
from agent.features.learning.logic.request_keys import keys_in
from agent.features.learning.workers.images import RequestImage
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.persons import written_key
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_answers import READABLE, Form, Result, answer_in, class_names, read_outputs
from agent.logic.serving.model_signature import FREE, LANGUAGE, PYTHON, Signature
from agent.logic.serving.named.input_conversion import NamedInput, read_question
from agent.logic.serving.named.model_names import CLASS, DATE, IMAGE, INTEGER, NUMBER, Column, names_of
from agent.logic.serving.named.rows import EPOCH, Row
from agent.logic.serving.onnx.ultralytics_signature import picture_signature, signature_for_body
from agent.logic.serving.plain_input_conversion import infer_request
from agent.logic.serving.predictions import read_prediction
from agent.logic.serving.python_function_signature import kinds_of, list_length, with_lists
from agent.logic.serving.request import InferRequest, InputTensor, parse_request
from agent.workers.runtime.code_values import read_base64, read_value
from agent.workers.runtime.tensors import all_elements, array_of

Input: TypeAlias = RequestImage | dict[str, Any]
"""A picture, or the cells of a row by their columns. A text is a row with one cell."""

COLUMNS_MAX: Final = 1024
"""An input with more numbers is a prepared picture or recording, and no row of a table."""
ROWS_MAX: Final = 10_000
"""As many as ``ask`` takes."""
_SEND: Final = "send images, texts or rows to /ask, or collect the model that gets them first"
_UNLABELLED_TASKS: Final = {
    "token-classification": "marks words in a text",
    "automatic-speech-recognition": "transcribes speech",
}
_Rows: TypeAlias = list[tuple[Input, Any, Form]]
"""Each row's input, its answer with the names that the model's file gives it, and its form."""


@dataclass(frozen=True, slots=True, eq=False)
class Observation:
    """One picture or row of a request, and what the model said."""

    request: TappedRequest
    row: int
    input: Input
    result: Result
    rows: int = 1
    body_id: str = ""
    at: float = 0.0
    """In seconds since 1970."""
    persons: tuple[tuple[str, str], ...] = ()
    """The fields and keys of those whom the row is about."""

    @property
    def digest(self) -> str:
        """Identifies the body of the whole request."""
        return self.request.digest


def read_observations(
    request: TappedRequest, signature: Signature, at: float, field: str = "", classes: Sequence[str] = ()
) -> list[Observation]:
    """Return an observation for each picture or row; ``field`` and ``classes`` are as for ``read_prediction``.

    Raises:
        AtollError: the request has neither, or no label fits such a model. The text holds none of its values.
    """
    _check_kind(request, signature)
    try:
        question = (
            None
            if request.content_type is None
            else read_question(request.body, request.content_type, signature, request.person_fields)
        )
        rows, body_id = (_of_question(request, question), "") if question else _of_tensors(request, signature)
    except (ArithmeticError, LookupError, TypeError, ValueError, RecursionError, struct.error):
        raise UsageError("a request is neither images nor rows with one prediction each", mend=_SEND) from None
    labels, seen = class_names(signature.notes), list[Observation]()
    order = tuple(labels[number] for number in sorted(labels)) or tuple(classes)
    body_id, persons = body_id or next(iter(request.ids), ""), _persons(request, rows)
    for given, answer, form in rows:
        result = read_prediction(
            answer, labels, may_have_boxes=isinstance(given, RequestImage), field=field, classes=classes
        )
        cells = "" if isinstance(given, RequestImage) else str([*given.values()]).casefold()
        scored = order[: len(result.value)] if isinstance(result.value, list) else order
        numbered = form.classes or (() if result.number is None else scored)
        result = replace(result, form=replace(form, cells=cells, classes=numbered))
        seen.append(Observation(request, len(seen), given, result, len(rows), body_id, at, persons[len(seen)]))
    return seen


def _persons(request: TappedRequest, rows: _Rows) -> list[tuple[tuple[str, str], ...]]:
    """A row's own key counts first. Without one, it may be about anybody whom the request names."""
    in_header = tuple((field, key) for field, key in request.persons if not field)
    persons: list[tuple[tuple[str, str], ...]] = [in_header] * len(rows)
    for field in request.person_fields:
        sent_keys = keys_in(request.body, request.content_type, request.header_bytes, field)
        row_keys = [_find_key(given, field) for given, _, _ in rows]
        if len(sent_keys) == len(rows):  # as it was sent: a version may round it, or make a class of it
            row_keys = sent_keys
        if any(row_keys):
            for row, key in enumerate(row_keys):
                if key:
                    persons[row] += ((field, key),)
        else:
            shared = _list_named_persons(request, field, sent_keys)
            persons = [of_row + shared for of_row in persons]
    return persons


def _find_key(given: Input, field: str) -> str:
    """Return the key of a person in a row's cells; empty if it has none."""
    if isinstance(given, dict):
        for name, cell in given.items():
            if column_name(name) == field:
                return written_key(cell)
    return ""


def _list_named_persons(request: TappedRequest, field: str, sent_keys: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Return everybody whom the request names in this field; nobody if they are too many."""
    keys = set(sent_keys)
    if not keys:
        keys = {key for name, key in request.persons if name == field}
    keys.discard("")
    if len(keys) > PERSONS_MAX:
        return ()
    return tuple((field, key) for key in sorted(keys))


def _check_kind(request: TappedRequest, signature: Signature) -> None:
    does = _UNLABELLED_TASKS.get(dict(signature.notes).get("task", "")) if signature.platform == PYTHON else ""
    if signature.platform == LANGUAGE:
        does = "is a language model"
    elif "audio" in kinds_of(signature).inputs.values():
        does = "takes recordings"
    if does or not request.answer:
        raise UsageError(
            f"model {signature.name!r} {does or 'responds in pieces'}, so no label fits its requests",
            why="a label is a class, a number or boxes, for a row, a text or an image",
            mend="remove `collect`, or collect a Python model that calls it and returns one of these",
        )


def _of_question(request: TappedRequest, question: NamedInput) -> _Rows:
    answers = _by_row(read_json(request.answer), len(question.rows))
    inputs = [_named_row(row, question.names.columns) for row in question.rows]
    for given, unread in zip(inputs, question.unread, strict=False):
        if isinstance(given, dict):
            given.update(unread)
    body = "plain text" if question.names.answers_text and not question.is_list else "JSON"
    return [(given, answer, Form(answer, {"body": body})) for given, answer in zip(inputs, answers, strict=True)]


def _named_row(row: Row, columns: tuple[Column, ...]) -> Input:
    """Write the cells as a data set has them: classes by name, and dates as text."""
    cells: dict[str, Any] = {}
    for column in columns:
        cell: Any = row[column.name]
        if column.type == IMAGE:
            (_,) = columns
            return RequestImage(cell)
        if isinstance(cell, float) and math.isnan(cell):
            cell = None
        elif column.type == CLASS:
            cell = column.classes[cell]
        elif column.type == DATE:
            cell = column.spelling.write_time(EPOCH + timedelta(milliseconds=round(cell * 86_400_000)))
        cells[column.name] = cell
    return cells


def _of_tensors(request: TappedRequest, signature: Signature) -> tuple[_Rows, str]:
    body, header_bytes = request.body, request.header_bytes
    if request.content_type is not None:
        signature = signature_for_body(signature, body, request.content_type)
        body, header_bytes = infer_request(body, request.content_type, signature, request.person_fields)
    parsed = parse_request(body, header_bytes, _as_declared(signature))
    inputs, kinds = _inputs(parsed, body, signature), kinds_of(signature)
    if request.content_type is None:
        raw = outputs = read_outputs(request.answer, request.answer_header_bytes, signature)
        datatypes = {output.spec.name: output.datatype.name for output in parsed.outputs}
    else:
        raw = read_json(request.answer)
        outputs = raw if len(kinds.outputs) > 1 else dict.fromkeys(kinds.outputs, raw)
        outputs = {name: value for name, value in outputs.items() if kinds.outputs[name] in READABLE}
        datatypes = {"body": "plain text" if [*kinds.outputs.values()] == ["text"] else "JSON"}
    is_picture, are_tensors = isinstance(inputs[0], RequestImage), {*kinds.inputs.values()} == {"tensor"}
    columns = tuple(inputs[0]) if isinstance(inputs[0], dict) and are_tensors else ()
    form, rows = Form(None, datatypes, columns, *_meaning(signature)), []
    for given, part, got in zip(inputs, _by_row(outputs, len(inputs)), _by_row(raw, len(inputs)), strict=True):
        # Triton's classification extension answers with texts "score:number:name", the best first.
        best = {
            output.spec.name: {"class": int(np.ravel(part[output.spec.name])[0].split(":")[1])}
            for output in parsed.outputs
            if output.classes
        }
        answer = part | best if best else answer_in(part, signature, may_have_boxes=is_picture)
        rows.append((given, answer, replace(form, answer=got)))
    return rows, parsed.id or ""


def _as_declared(signature: Signature) -> Signature:
    """Restore what metadata leaves out of the inputs: which are optional, and which may have any shape."""
    optional, is_code = kinds_of(signature).optional, signature.platform == PYTHON
    inputs = (
        replace(spec, is_optional=spec.name in optional, is_any_shape=is_code and spec.shape == (FREE,))
        for spec in signature.inputs
    )
    return with_lists(replace(signature, inputs=tuple(inputs)))


def _meaning(signature: Signature) -> tuple[tuple[str, ...], tuple[Any, ...]]:
    """Return ``Form.classes`` and ``Form.units`` for the raw outputs of a trained model."""
    if (names := names_of(signature)) is None:
        return (), ()
    if (prediction := names.prediction) is None:
        return tuple(name for entry in names.entries for name in entry.classes), ()
    if prediction.is_logits and signature.outputs[prediction.output].shape[1:] in ((), (1,)):
        return prediction.classes, ("logit",)
    return prediction.classes, tuple(
        (term.scale, term.offset) for term in prediction.values if term.scale != 1 or term.offset
    )


def _inputs(parsed: InferRequest, body: bytes, signature: Signature) -> list[Input]:
    """Return the pictures or rows of a request. Options such as a threshold are no part of them."""
    kinds = kinds_of(picture_signature(signature) or signature)
    given = [tensor for tensor in parsed.inputs if tensor.spec.name not in kinds.optional - kinds.lists]
    if any(
        tensor.spec.name in kinds.lists and list_length(tensor.spec.name, tensor.shape) is not None for tensor in given
    ):
        return _of_lists(given, body, signature)
    parts = {
        tensor.spec.name: _rows(tensor, kinds.inputs.get(tensor.spec.name, "tensor"), body, signature)
        for tensor in (given if kinds.lists else parsed.inputs)
    }
    pictures = [name for name, rows in parts.items() if isinstance(rows[0], RequestImage)]
    needed = [tensor.spec.name for tensor in given] or pictures
    if len(needed) == 1 and needed[0] in pictures:
        return parts[needed[0]]
    tables = [rows for name, rows in parts.items() if name in needed or name not in pictures]
    return [{name: part[name] for part in row for name in part} for row in zip(*tables, strict=True)]


def _of_lists(given: Sequence[InputTensor], body: bytes, signature: Signature) -> list[Input]:
    """Return the items of a request with lists. A single value belongs to every item."""
    kinds, rows = (
        kinds_of(signature).inputs,
        [dict[str, Any]() for _ in range(max(given_tensor.shape[0] for given_tensor in given))],
    )
    for tensor in given:
        name, elements = tensor.spec.name, all_elements(tensor, memoryview(body))
        if kinds[name] in ("image", "file"):
            return [
                RequestImage(read_base64(element, name) if isinstance(element, str) else element)
                for element in elements
            ]
        for row, value in zip(rows, cycle(read_value(kinds[name], element, name) for element in elements)):
            row[name] = value
    return [*rows]


def _by_row(value: Any, rows: int) -> list[Any]:
    """Divide the answer for a batch into answers for batches of one."""
    if rows == 1:
        return [value]
    if isinstance(value, dict):
        parts = (_by_row(part, rows) for part in value.values())
        return [dict(zip(value, row, strict=True)) for row in zip(*parts, strict=True)]
    return [[cell] for cell in value]


def _columns(name: str, count: int, signature: Signature) -> list[str]:
    """Return the columns in a row of the tensor ``name``."""
    numbered = [f"{name}_{at}" for at in range(count)] if count > 1 else [name]
    if (names := names_of(signature)) is None or not names.columns:
        return numbered
    numeric, terms = (
        {"", *(column.name for column in names.columns if column.type in (NUMBER, INTEGER))},
        names.terms.get(name),
    )
    if not terms or any(term.column not in numeric or term.scale != 1 or term.offset for term in terms):
        raise UsageError("a request has prepared tensors, from which its rows cannot be recovered", mend=_SEND)
    return [term.column or unused for term, unused in zip(terms, numbered, strict=True)]


def _rows(tensor: InputTensor, kind: str, body: bytes, signature: Signature) -> list[Any]:
    """Return what one input adds to each row: a picture, or cells."""
    name, content = tensor.spec.name, memoryview(body)[tensor.start : tensor.start + tensor.size]
    if kind in ("image", "file"):
        return [
            RequestImage(
                content[0 if tensor.is_text else 4 :] if tensor.data is None else read_base64(tensor.data[0], name)
            )
        ]
    values = array_of(tensor, memoryview(body))
    if kind == "json":
        value = values.item()
        with suppress(ValueError):
            value = read_json(value.encode())
        return [value if isinstance(value, dict) else {name: value}]
    if values.dtype == np.uint8 and values.ndim in (3, 4):
        batch = values.reshape(-1, *values.shape[-3:])
        if batch.shape[3] in (1, 3) or (batch := batch.transpose(0, 2, 3, 1)).shape[3] in (1, 3):
            return [RequestImage(image) for image in batch]
    table = values.reshape(len(values) if signature.takes_batches else 1, -1)
    if table.shape[1] > COLUMNS_MAX or len(table) > ROWS_MAX:
        raise UsageError(f"input {name!r} has more than {COLUMNS_MAX} columns or {ROWS_MAX} rows", mend=_SEND)
    columns = _columns(name, table.shape[1], signature)
    return [dict(zip(columns, row, strict=True)) for row in table.tolist()]
