"""Asks a model about one row, in the form that its signature calls for."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from agent.foundation.errors import AtollError
from agent.logic.serving.form_data import FormField
from agent.logic.serving.language_interface import REQUEST
from agent.logic.serving.language_tasks import GENERATE
from agent.logic.serving.model_signature import FREE, LANGUAGE, PLATFORM, TensorSpec
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.named.model_names import CLASS, TEXT, names_of
from agent.logic.serving.plain_input_conversion import form_request, is_binary
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.workers.accuracy.answers import CLASS_KEYS
from agent.workers.accuracy.errors import RowFailed, Unmeasurable
from agent.workers.accuracy.held_out_rows import HeldOutRows
from agent.workers.accuracy.model_link import ModelLink

TOKENS_MAX = 256
"""The most tokens of a generated answer. An answer is compared as a whole, so longer answers are hardly ever right."""
FILE = "application/octet-stream"
_NUMPY = {"FP16": "<f2", "FP32": "<f4", "FP64": "<f8", "UINT8": "u1"}

Question = Callable[[int], Any]
"""Returns the answer for the row with that number; raises ``RowFailed`` or ``Unmeasurable``."""


def text_columns(model: ModelLink, inputs: Sequence[str]) -> list[str]:
    """The columns that the model takes as texts, even if they look like numbers."""
    if (names := names_of(model.signature)) is not None and names.columns:
        return [column.name for column in names.columns if column.type in (TEXT, CLASS)]
    kinds, specs = model.kinds.inputs, model.signature.inputs
    found = [spec.name for spec in specs if spec.datatype.kind == "bytes" and kinds[spec.name] != "json"]
    is_only = len(inputs) == 1 and (specs[0].name in found or model.signature.platform == LANGUAGE)
    return [*found, *inputs] if is_only else found


def answer_keys(model: ModelLink, target: str) -> list[str]:
    """The keys under which the model's answer may have the class, by priority."""
    names, outputs = names_of(model.signature), model.signature.outputs
    if names is not None and names.entries:
        return [target, *CLASS_KEYS]
    if names is not None and names.columns and names.prediction:
        return [*CLASS_KEYS]
    return [*CLASS_KEYS, target, *([outputs[0].name] if outputs[1:] else [])]


def question_for(models: Sequence[ModelLink], rows: HeldOutRows, inputs: Sequence[str]) -> Question:
    """Return how to ask a model.

    Args:
        models: the model and, if it is a job's and needs it, the version that runs the job's ``load``.
        rows: the data.
        inputs: the columns that the rollout names for it, in order.

    Raises:
        Unmeasurable: it is not clear which column goes where.
    """
    model = models[0]
    _check_inputs(rows, inputs)
    if (trained := names_of(model.signature)) is not None and trained.columns:
        return _for_trained(models, rows, [column.name for column in trained.columns])
    if model.signature.platform == LANGUAGE:
        if GENERATE not in dict(model.signature.notes).get("tasks", ""):
            raise Unmeasurable("it generates no text, so no response of it is right or wrong")
        return partial(_generated, model, rows, _only(inputs or rows.others))
    needed = [spec for spec in model.signature.inputs if spec.name not in model.kinds.optional]
    columns = [*inputs] or rows.others
    known = {name.casefold() for name in columns}
    if len(needed) == 1 and (needed[0].name.casefold() not in known or len(columns) == 1):
        return _for_one_input(model, needed[0], rows, columns, is_ordered=bool(inputs))
    if missing := [spec.name for spec in needed if spec.name.casefold() not in known]:
        raise Unmeasurable(
            f"it takes {', '.join(missing[:3])}, and the data have no such column",
            mend="give the model's inputs the names of the columns",
        )
    names = [spec.name for spec in model.signature.inputs if spec.name.casefold() in known]
    return partial(_by_names, model, rows, {name: name for name in names})


def _check_inputs(rows: HeldOutRows, columns: Sequence[str]) -> None:
    for name in columns:
        rows.require(name)
        if name.casefold() == rows.target.casefold():
            raise Unmeasurable(f"it takes the target, {name}")


def _for_trained(models: Sequence[ModelLink], rows: HeldOutRows, columns: list[str]) -> Question:
    _check_inputs(rows, columns)
    model = models[0]

    def ask_code(fields: list[FormField]) -> bytes:
        load = models[1]
        (answer,) = load.infer(*form_request(fields, load.signature))
        return plain_response(*answer, load.signature).body

    def ask(row: int) -> Any:
        if len(columns) == 1 and rows.is_image(columns[0]):
            body, content_type = rows.file(columns[0], row), FILE
        else:
            # In a list, because a row's only key may be the name of a tensor.
            cells = [{column: rows.cell(column, row) for column in columns}]
            body, content_type = json.dumps(cells).encode(), JSON
        try:
            question = read_question(body, content_type, model.signature)
            assert question is not None, "a row by names is no tensor"
            return question.answer(ask_code, lambda request: Message(*model.infer(*request)[0]))
        except Unmeasurable:
            raise
        except AtollError as error:
            raise RowFailed(str(error)) from None

    return ask


def _only(columns: Sequence[str]) -> str:
    if len(columns) != 1:
        raise Unmeasurable(
            f"it takes one column, and there are {len(columns)}", mend='name it in the rollout table: inputs = ["text"]'
        )
    return columns[0]


def _for_one_input(
    model: ModelLink, spec: TensorSpec, rows: HeldOutRows, columns: list[str], *, is_ordered: bool
) -> Question:
    kind = model.kinds.inputs[spec.name]
    is_file = spec.datatype.name == "UINT8" and spec.shape[-1:] == (FREE,) and not spec.shape[2:]
    if kind == "json" and len(columns) > 1:
        return lambda row: _ask(model, {spec.name: {name: rows.cell(name, row) for name in columns}})
    if kind in ("image", "audio", "file") or is_file:
        column = _only(columns)
        return lambda row: _whole_answer(model, model.ask(rows.file(column, row), FILE))
    if kind == "tensor" and len(columns) > 1:
        if not is_ordered:
            raise Unmeasurable(
                f"it takes one tensor, {spec.name}, and the order of its columns is not known",
                mend='list them in the rollout table: inputs = ["age", "bmi"]',
            )
        return lambda row: _ask(model, {spec.name: _batch(spec, [rows.element(name, row) for name in columns])})
    column = _only(columns)
    if kind == "tensor" and rows.is_image(column):
        return lambda row: _of_pixels(model, spec, rows.pixels(row))
    return partial(_by_names, model, rows, {spec.name: column})


def _batch(spec: TensorSpec, cells: list[Any]) -> list[Any]:
    """One row; repeated for a model whose batches have a fixed size."""
    return [cells] * spec.shape[0] if spec.shape[1:] and spec.shape[0] > 1 else cells


def _by_names(model: ModelLink, rows: HeldOutRows, columns: dict[str, str], row: int) -> Any:
    """``columns``: the column for each input."""
    values: dict[str, Any] = {}
    for name, column in columns.items():
        kind = model.kinds.inputs[name]
        values[name] = cell = (rows.element if kind == "tensor" else rows.cell)(column, row)
        if kind == "text":
            values[name] = "" if cell is None else str(cell)
    if "truncation" in model.kinds.optional and "truncation" not in values:
        values["truncation"] = True  # a classifier would refuse long texts
    return _ask(model, values)


def _ask(model: ModelLink, values: dict[str, Any]) -> Any:
    return _whole_answer(model, model.ask(json.dumps(values).encode()))


def _of_pixels(model: ModelLink, spec: TensorSpec, pixels: NDArray[np.uint8 | np.uint16]) -> Any:
    """Send a picture as a binary tensor, from 0 to 1 unless the model takes bytes."""
    batch, *shape = spec.shape or (FREE,)
    last = pixels.transpose(1, 2, 0)
    layouts = (pixels, last, pixels.reshape(-1), *(pixels[:1] if len(pixels) == 1 else ()))
    fitting = (
        layout
        for layout in layouts
        if layout.ndim == len(shape) and all(a in (FREE, b) for a, b in zip(shape, layout.shape, strict=True))
    )
    found, dtype = next(fitting, None), _NUMPY.get(spec.datatype.name)
    if found is None or dtype is None:
        raise RowFailed(f"it takes {spec.datatype.name} {[*spec.shape]}, and an image has {[*pixels.shape]}")
    white = 255 if dtype == "u1" else 1
    given = np.stack([found * float(white) / np.iinfo(found.dtype).max] * max(1, batch)).astype(dtype)
    tensor = {
        "name": spec.name,
        "datatype": spec.datatype.name,
        "shape": given.shape,
        "parameters": {"binary_data_size": given.nbytes},
    }
    outputs = [
        {"name": output.name, "parameters": {"binary_data": is_binary(output, model.kinds.outputs[output.name])}}
        for output in model.signature.outputs
    ]
    header = json.dumps({"inputs": [tensor], "outputs": outputs}).encode()
    return _whole_answer(model, model.values(model.infer(header + given.tobytes(), len(header))))


def _whole_answer(model: ModelLink, answers: list[Any]) -> Any:
    if model.kinds.is_stream and all(isinstance(text, str) for text in answers):
        return "".join(answers)
    answer, size = answers[-1] if answers else None, model.signature.inputs[0].shape
    is_repeated = model.signature.platform == PLATFORM and size[1:] and size[0] > 1
    return _first_row(answer) if is_repeated else answer


def _first_row(answer: Any) -> Any:
    if isinstance(answer, dict):
        return {name: _first_row(output) for name, output in answer.items()}
    return answer[:1] if isinstance(answer, list) else answer


def _generated(model: ModelLink, rows: HeldOutRows, column: str, row: int) -> Any:
    """Return the text that a language model answers with, without its thoughts."""
    cell = str(rows.cell(column, row))
    messages: Any = [{"role": "user", "content": cell}]
    try:
        if column.casefold() == "messages":
            messages = json.loads(cell)
        content = {"messages": messages, "temperature": 0, "max_tokens": TOKENS_MAX, "stream": False}
        last = model.ask(json.dumps({REQUEST: content}).encode())[-1]
        if "written" in last:  # by a model server
            return str(json.loads(last["written"])["choices"][0]["message"]["content"] or "")
        return str(last["text"])
    except (ValueError, LookupError, TypeError) as error:
        raise RowFailed(f"{type(error).__name__}: {error}") from None
