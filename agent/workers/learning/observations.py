"""Reads a tapped request as pictures or rows, each with the model's answer."""

import math
import struct
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import cycle
from typing import Any, Final, TypeAlias

import numpy as np

from agent.foundation.errors import UsageError
from agent.serving.json_with_nan import read_json
from agent.serving.model_signature import Signature
from agent.serving.named.model_names import CLASS, DATE, IMAGE, Column, names_of
from agent.serving.named.questions import read_question
from agent.serving.named.rows import EPOCH, Row
from agent.serving.onnx.class_labels import labels_in
from agent.serving.onnx.ultralytics_signature import picture_signature
from agent.serving.python_function_signature import kinds_of, list_length, with_lists
from agent.serving.request import InputTensor, parse_request
from agent.streams.answers import Result, read_answer, read_response
from agent.wire.internal.learning_messages import TappedRequest
from agent.workers.learning.pictures import Picture
from agent.workers.runtime.code_values import read_base64, read_value
from agent.workers.runtime.tensors import all_elements, array_of

Input: TypeAlias = Picture | dict[str, Any]
"""A picture, or the cells of a row by their columns. A text is a row with one cell."""

COLUMNS_MAX: Final = 1024
"""An input with more numbers is a prepared picture or recording, and no row of a table."""
ROWS_MAX: Final = 10_000
"""As many as ``ask`` takes."""
_SEND: Final = "send pictures, texts or rows to /ask, or collect the model that gets them first"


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

    @property
    def digest(self) -> str:
        """Identifies the body of the whole request."""
        return self.request.digest


def read_observations(request: TappedRequest, signature: Signature, at: float) -> list[Observation]:
    """Return an observation for each picture or row.

    Raises:
        AtollError: the request has neither. The text holds none of its values.
    """
    try:
        inputs, results, body_id = (_of_tensors if request.content_type is None else _of_question)(request, signature)
        pairs = enumerate(zip(inputs, results, strict=True))
        return [Observation(request, row, one, result, len(inputs), body_id, at) for row, (one, result) in pairs]
    except (ArithmeticError, LookupError, TypeError, ValueError, struct.error):
        raise UsageError("a request is neither pictures nor rows with one answer each", mend=_SEND) from None


def _of_question(request: TappedRequest, signature: Signature) -> tuple[list[Input], list[Result], str]:
    if (question := read_question(request.body, request.content_type or "", signature)) is None:
        raise ValueError
    inputs = [_named_row(row, question.names.columns) for row in question.rows]
    answers = read_json(request.answer)
    is_picture = isinstance(inputs[0], Picture)
    return (
        inputs,
        [read_answer(one, may_have_boxes=is_picture) for one in (answers if question.is_list else [answers])],
        "",
    )


def _named_row(row: Row, columns: tuple[Column, ...]) -> Input:
    """Write the cells as a data set has them: classes by name, and dates as text."""
    cells: dict[str, Any] = {}
    for column in columns:
        cell: Any = row[column.name]
        if column.type == IMAGE:
            (_,) = columns
            return Picture(cell)
        if isinstance(cell, float) and math.isnan(cell):
            cell = None
        elif column.type == CLASS:
            cell = column.classes[cell]
        elif column.type == DATE:
            cell = (EPOCH + timedelta(milliseconds=round(cell * 86_400_000))).isoformat()
        cells[column.name] = cell
    return cells


def _of_tensors(request: TappedRequest, signature: Signature) -> tuple[list[Input], list[Result], str]:
    if (names := names_of(signature)) is not None and names.columns:
        raise UsageError("a request has prepared tensors, from which its rows cannot be recovered", mend=_SEND)
    parsed = parse_request(request.body, request.header_bytes, with_lists(signature))
    kinds = kinds_of(picture_signature(signature) or signature)
    given = [one for one in parsed.inputs if one.spec.name not in kinds.optional] or parsed.inputs[:1]
    if any(one.spec.name in kinds.lists and list_length(one.spec.name, one.shape) is not None for one in parsed.inputs):
        return *_of_lists(request, given, signature), parsed.id or ""
    parts = [_rows(one, kinds.inputs.get(one.spec.name, "tensor"), request.body, signature) for one in given]
    inputs: list[Input] = parts[0]
    if len(parts) > 1:
        inputs = [{name: part[name] for part in row for name in part} for row in zip(*parts, strict=True)]
    is_picture = isinstance(inputs[0], Picture)
    result = read_response(request.answer, request.answer_header_bytes, signature, may_have_boxes=is_picture)
    if len(inputs) == 1:
        return inputs, [result], parsed.id or ""
    labels = labels_in(dict(signature.notes))
    answers = _answers_by_row(result.value)
    return inputs, [read_answer(one, labels, may_have_boxes=is_picture) for one in answers], parsed.id or ""


def _of_lists(
    request: TappedRequest, given: Sequence[InputTensor], signature: Signature
) -> tuple[list[Input], list[Result]]:
    """Return the items of a request with lists, and their answers. A single value belongs to every item."""
    answers = read_response(request.answer, request.answer_header_bytes, signature, may_have_boxes=False).value
    kinds, rows = kinds_of(signature).inputs, [dict[str, Any]() for _ in answers]
    for tensor in given:
        name, elements = tensor.spec.name, all_elements(tensor, memoryview(request.body))
        if kinds[name] in ("image", "file"):
            pictures: list[Input] = [
                Picture(read_base64(one, name) if isinstance(one, str) else one) for one in elements
            ]
            return pictures, [read_answer(one, may_have_boxes=True) for one in answers]
        for row, value in zip(rows, cycle(read_value(kinds[name], one, name) for one in elements)):
            row[name] = value
    return [*rows], [read_answer(one, may_have_boxes=False) for one in answers]


def _answers_by_row(value: Any) -> list[Any]:
    """Divide the answer for a batch into answers for batches of one."""
    if isinstance(value, dict):
        return [
            {name: [one] for name, one in zip(value, row, strict=True)} for row in zip(*value.values(), strict=True)
        ]
    return [one if isinstance(one, dict | str) else [one] for one in value]


def _rows(tensor: InputTensor, kind: str, body: bytes, signature: Signature) -> list[Any]:
    """Return what one input adds to each row: a picture, or cells."""
    name, content = tensor.spec.name, memoryview(body)[tensor.start : tensor.start + tensor.size]
    if kind in ("image", "file"):
        return [
            Picture(content[0 if tensor.is_text else 4 :] if tensor.data is None else read_base64(tensor.data[0], name))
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
            return [Picture(one) for one in batch]
    table = values.reshape(len(values) if signature.takes_batches else 1, -1)
    if table.shape[1] > COLUMNS_MAX or len(table) > ROWS_MAX:
        raise UsageError(f"input {name!r} has more than {COLUMNS_MAX} columns or {ROWS_MAX} rows", mend=_SEND)
    columns = [f"{name}_{at}" for at in range(table.shape[1])] if table.shape[1] > 1 else [name]
    return [dict(zip(columns, row, strict=True)) for row in table.tolist()]
