"""Asks a model about one row, in the form that its signature calls for."""

import json
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from agent.serving.language.model_interface import REQUEST
from agent.serving.language.tasks import GENERATE
from agent.serving.model_signature import FREE, LANGUAGE, PLATFORM, TensorSpec
from agent.serving.named.model_names import DATE, Column, names_of
from agent.serving.plain_input_conversion import is_binary
from agent.workers.accuracy.answers import CLASS_KEYS, Prediction, prediction_in
from agent.workers.accuracy.errors import RowFailed, Unmeasurable
from agent.workers.accuracy.held_out_rows import HeldOutRows
from agent.workers.accuracy.model_link import ModelLink

TOKENS_MAX = 256
"""Of a generated answer. It is compared as a whole, so longer ones are hardly ever right."""
FILE = "application/octet-stream"
_NUMPY = {"FP16": "<f2", "FP32": "<f4", "FP64": "<f8", "UINT8": "u1"}

Question = Callable[[int], Prediction]
"""Asks about the row with that number; raises ``RowFailed`` or ``Unmeasurable``."""


def question_for(model: ModelLink, rows: HeldOutRows, inputs: Sequence[str]) -> Question:
    """Return how to ask ``model``; ``inputs``: the columns that the rollout names for it, in order.

    Raises:
        Unmeasurable: it is not clear which column goes where.
    """
    for name in inputs:
        rows.require(name)
    if model.signature.platform == LANGUAGE:
        if GENERATE not in dict(model.signature.notes).get("tasks", ""):
            raise Unmeasurable("it generates no text, so no answer of it is right or wrong")
        return partial(_generated, model, rows, _only(inputs or rows.others))
    if (named := names_of(model.signature)) is not None and named.terms and not inputs:
        for one in named.columns:
            rows.require(one.name)
        return partial(_of_named_columns, model, rows, named.columns)
    needed = [one for one in model.signature.inputs if one.name not in model.kinds.optional]
    columns = [*inputs] or rows.others
    known = {name.casefold() for name in columns}
    if len(needed) == 1 and (needed[0].name.casefold() not in known or len(columns) == 1):
        return _for_one_input(model, needed[0], rows, columns, is_ordered=bool(inputs))
    if missing := [one.name for one in needed if one.name.casefold() not in known]:
        raise Unmeasurable(
            f"it takes {', '.join(missing[:3])}, and the data have no such column",
            mend="give the model's inputs the names of the columns",
        )
    names = [one.name for one in model.signature.inputs if one.name.casefold() in known]
    return partial(_by_names, model, rows, {name: name for name in names})


def _of_named_columns(
    model: ModelLink, rows: HeldOutRows, columns: Sequence[Column], row: int
) -> Prediction:
    """Ask a model that a job has trained; in a list, because a row's only key may be the name of its tensor."""
    values = {one.name: rows.cell(one.name, row) for one in columns}
    values |= {one.name: rows.date(one.name, row) for one in columns if one.type == DATE}
    return _class_in(model, model.ask(json.dumps([values]).encode()))


def _only(columns: Sequence[str]) -> str:
    if len(columns) != 1:
        raise Unmeasurable(
            f"it takes one column, and there are {len(columns)}",
            mend='name it in the rollout table: inputs = ["text"]',
        )
    return columns[0]


def _for_one_input(
    model: ModelLink, spec: TensorSpec, rows: HeldOutRows, columns: list[str], *, is_ordered: bool
) -> Question:
    kind = model.kinds.inputs[spec.name]
    is_file = spec.datatype.name == "UINT8" and spec.shape[-1:] == (FREE,) and not spec.shape[2:]
    if kind == "json" and len(columns) > 1:
        return lambda row: _ask(model, {spec.name: {one: rows.cell(one, row) for one in columns}})
    if kind in ("image", "audio", "file") or is_file:
        column = _only(columns)
        return lambda row: _class_in(model, model.ask(rows.file(column, row), FILE))
    if kind == "tensor" and len(columns) > 1:
        if not is_ordered:
            raise Unmeasurable(
                f"it takes one tensor, {spec.name}, and the order of its columns is not known",
                mend='list them in the rollout table: inputs = ["age", "bmi"]',
            )
        return lambda row: _ask(
            model, {spec.name: _batch(spec, [_or_nan(rows.cell(one, row)) for one in columns])}
        )
    column = _only(columns)
    if kind == "tensor" and rows.is_image(column):
        return lambda row: _of_pixels(model, spec, rows.pixels(row))
    return partial(_by_names, model, rows, {spec.name: column})


def _batch(spec: TensorSpec, cells: list[Any]) -> list[Any]:
    """One row; repeated for a model whose batches have a fixed size."""
    return [cells] * spec.shape[0] if spec.shape[1:] and spec.shape[0] > 1 else cells


def _or_nan(cell: Any) -> Any:
    return math.nan if cell is None else cell


def _by_names(model: ModelLink, rows: HeldOutRows, columns: dict[str, str], row: int) -> Prediction:
    """``columns``: the column for each input."""
    values: dict[str, Any] = {}
    for name, column in columns.items():
        cell, kind = rows.cell(column, row), model.kinds.inputs[name]
        if kind == "text":
            cell = "" if cell is None else str(cell)
        values[name] = _or_nan(cell) if kind == "tensor" else cell
    if "truncation" in model.kinds.optional and "truncation" not in values:
        values["truncation"] = True  # a classifier would refuse long texts
    return _ask(model, values)


def _ask(model: ModelLink, values: dict[str, Any]) -> Prediction:
    return _class_in(model, model.ask(json.dumps(values).encode()))


def _of_pixels(
    model: ModelLink, spec: TensorSpec, pixels: NDArray[np.uint8 | np.uint16]
) -> Prediction:
    """Send a picture as a binary tensor, from 0 to 1 unless the model takes bytes."""
    batch, *shape = spec.shape or (FREE,)
    last = pixels.transpose(1, 2, 0)
    layouts = (pixels, last, pixels.reshape(-1), *(pixels[:1] if len(pixels) == 1 else ()))
    fitting = (
        one
        for one in layouts
        if one.ndim == len(shape)
        and all(a in (FREE, b) for a, b in zip(shape, one.shape, strict=True))
    )
    found, dtype = next(fitting, None), _NUMPY.get(spec.datatype.name)
    if found is None or dtype is None:
        raise RowFailed(
            f"it takes {spec.datatype.name} {[*spec.shape]}, and a picture has {[*pixels.shape]}"
        )
    white = 255 if dtype == "u1" else 1
    given = np.stack([found * float(white) / np.iinfo(found.dtype).max] * max(1, batch)).astype(
        dtype
    )
    tensor = {
        "name": spec.name, "datatype": spec.datatype.name, "shape": given.shape,
        "parameters": {"binary_data_size": given.nbytes},
    }  # fmt: skip
    outputs = [
        {"name": one.name, "parameters": {"binary_data": is_binary(one, model.kinds.outputs[one.name])}}
        for one in model.signature.outputs
    ]  # fmt: skip
    header = json.dumps({"inputs": [tensor], "outputs": outputs}).encode()
    return _class_in(model, model.values(model.infer(header + given.tobytes(), len(header))))


def _class_in(model: ModelLink, answers: list[Any]) -> Prediction:
    if model.kinds.is_stream and all(isinstance(one, str) for one in answers):
        return "".join(answers)
    answer, names = answers[-1] if answers else None, [one.name for one in model.signature.outputs]
    if len(names) > 1 and isinstance(answer, dict):
        answer = answer.get(next((one for one in CLASS_KEYS if one in names), names[0]))
    size = model.signature.inputs[0].shape
    if model.signature.platform == PLATFORM and size[1:] and size[0] > 1:
        answer = answer[:1] if isinstance(answer, list) else answer  # the row was repeated
    return prediction_in(answer)


def _generated(model: ModelLink, rows: HeldOutRows, column: str, row: int) -> Prediction:
    """Return the text that a language model answers with, without its thoughts."""
    cell = str(rows.cell(column, row))
    messages: Any = [{"role": "user", "content": cell}]
    try:
        if column.casefold() == "messages":
            messages = json.loads(cell)
        content = {
            "messages": messages,
            "temperature": 0,
            "max_tokens": TOKENS_MAX,
            "stream": False,
        }
        last = model.ask(json.dumps({REQUEST: content}).encode())[-1]
        if "written" in last:  # by a model server
            return str(json.loads(last["written"])["choices"][0]["message"]["content"] or "")
        return str(last["text"])
    except (ValueError, LookupError, TypeError) as error:
        raise RowFailed(f"{type(error).__name__}: {error}") from None
