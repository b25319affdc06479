"""Sends raw rows along the way of a request, in a process that has never trained.

The rows become JSON or a picture's file, as an application sends them. The gateway's conversion, the job's code as
serving sites import it, and a model worker's session then answer them one at a time.
"""

import math
import mmap
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import orjson
from torch import Tensor

from agent.foundation.errors import AtollError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.form_data import FormField
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.named.model_names import CLASS, DATE, IMAGE, Column, ModelNames, Prediction
from agent.logic.serving.named.rows import EPOCH
from agent.logic.serving.plain_output_conversion import JSON
from agent.logic.serving.request import parse_request
from agent.workers.data.column_table import ColumnTable
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import array_of, write_answer
from agent.workers.training.answers import served_code
from agent.workers.training.answers.answer_numbers import Numbers, Served, flattened, outputs_by_row, packed, shortened
from agent.workers.training.answers.verdict import generated_tables, names_to_check
from agent.workers.training.export import as_trained
from agent.workers.training.hugging_face.publishing import load_publisher
from agent.workers.training.job_code import JobCode, as_served

JSON_BYTES_A_NUMBER = 32
"""More than the longest float takes."""
HEAD_BYTES = 1 << 16
REFUSAL_CHARS_MAX = 300


def served_rows(
    file: mmap.mmap, held_out: ColumnTable | None, bundle: CodeBundle, source: Path, *, is_pipeline: bool
) -> bytes:
    """Return the answers to the held-out and the generated rows, in the form of ``packed``.

    ``source`` is the trainer's folder for the code.

    Raises:
        AtollError: the file cannot be loaded.
    """
    if (names := names_to_check(file, is_pipeline=is_pipeline)) is None:
        return packed((), ())
    with ExitStack() as stack:
        model: _Classifier | _Model
        if is_pipeline:
            model = _Classifier(file)
        else:
            model = _Model(file, names, lambda: stack.enter_context(as_served(bundle, source)))
        tables = (ColumnTable({}, 0) if held_out is None else held_out, *generated_tables(names, model.shape))
        return packed(model.shape, [[*_answers(model.ask, names, table, bundle)] for table in tables])


def _answers(
    ask: Callable[[dict[str, Any]], Served], names: ModelNames, table: ColumnTable, bundle: CodeBundle
) -> Iterator[Served]:
    for row in range(table.count):
        try:
            served = ask({column.name: _sent(column, table, row) for column in names.columns})
        except (AtollError, KeyError, OSError, OverflowError) as error:  # it may lack a column
            served = Served(refusal=str(error)[:REFUSAL_CHARS_MAX])
        if names.prediction is not None:
            with suppress(LookupError):
                served = served._replace(target=_target(names.prediction, table, row, bundle))
        yield served


def _sent(column: Column, table: ColumnTable, row: int) -> Any:
    """Return a cell as an application sends it."""
    if column.type == IMAGE:
        return _picture(column, table, row)
    cell = table[column.name][row]
    if not isinstance(cell, Tensor):
        return cell
    number = cell.item()
    if column.type == CLASS:
        return column.classes[int(number)]
    if math.isnan(number):
        return None
    return column.spelling.write_time(EPOCH + timedelta(days=number)) if column.type == DATE else number


def _picture(column: Column, table: ColumnTable, row: int) -> bytes:
    from PIL import Image  # noqa: PLC0415 - only pictures need Pillow

    from agent.workers.data.images.image_files import ImageFiles  # noqa: PLC0415

    if isinstance(files := table.lazy_images, ImageFiles):
        return (files.folder / files.files[row]).read_bytes()
    pixels, content = np.asarray(table[column.name][row]), BytesIO()
    planes = pixels.reshape(-1, *pixels.shape[-2:])
    is_grey = len(planes) == 1 or pixels.dtype != np.uint8
    Image.fromarray(planes[0] if is_grey else planes.transpose(1, 2, 0)).save(content, "PNG")
    return content.getvalue()


def _target(prediction: Prediction, table: ColumnTable, row: int, bundle: CodeBundle) -> list[float]:
    if not prediction.classes:
        return [float(table[term.column][row]) for term in prediction.values]
    declared = {column_name(class_list.column): class_list.names for class_list in bundle.classes}
    number = float(table[prediction.target][row])
    name = declared[prediction.target][int(number)] if prediction.target in declared else f"{number:g}"
    return [prediction.classes.index(name) if name in prediction.classes else -1]


class _OnlyOutputs(Exception):
    """Ends a request whose answer is the model's outputs as they are, which need not be converted."""


class _Model:
    """An ONNX model with its note, and the job's code if that needs it."""

    def __init__(self, file: mmap.mmap, names: ModelNames, imported: Callable[[], JobCode]) -> None:
        self._session, self._names = ModelSession(bytes(as_trained(file)), "new", "1", ()), names
        self._trained = names.as_trained()
        self.shape = self._session.signature.inputs[0].shape
        self._code, self._import_error = None, ""
        self._outputs: Numbers | None = None
        try:
            self._code = imported() if names.code else None
        except AtollError as error:
            self._import_error = str(error)

    def ask(self, cells: dict[str, Any]) -> Served:
        """Send one row."""
        self._outputs, prediction = None, self._names.prediction
        question = read_question(*_body(cells), self._session.signature)
        if question is None:
            return Served(refusal="the row was taken for tensors")
        try:
            answer = replace(question, names=self._trained).answer(self._ask_code, self._ask_model)
        except _OnlyOutputs:
            return Served(outputs=self._outputs)
        except AtollError as error:
            return Served(outputs=self._outputs, refusal=str(error)[:REFUSAL_CHARS_MAX])
        answer = answer[0] if question.is_list else answer
        if prediction is None:
            return Served(*flattened(answer))
        if prediction.classes:
            numbers = [answer["probabilities"][label] for label in prediction.classes]
        else:
            numbers = [answer[term.column] for term in prediction.values]
        return Served(b"", shortened(numbers), self._outputs)

    def _ask_code(self, fields: list[FormField]) -> bytes:
        if (code := self._code) is None:
            raise AtollError(self._import_error)
        given = {field.name: field.content for field in fields}
        task = orjson.loads(given.pop("task"))
        return served_code.reply(code.function, partial(_reported, code), task, **given)

    def _ask_model(self, message: Message) -> Message:
        request = parse_request(*message, self._session.signature)
        feeds = {tensor.spec.name: array_of(tensor, memoryview(message.body)) for tensor in request.inputs}
        names = [output.name for output in self._session.signature.outputs]
        found = dict(zip(names, self._session.run_named(names, feeds, run_options()), strict=True))
        if not self._names.entries:
            self._outputs = outputs_by_row(found.values(), 1)[0]
            if self._names.prediction is None:
                raise _OnlyOutputs
        outputs = [found[output.spec.name] for output in request.outputs]
        sizes = zip(request.outputs, outputs, strict=True)
        room = sum(array.nbytes if wanted.is_binary else array.size * JSON_BYTES_A_NUMBER for wanted, array in sizes)
        slot = memoryview(bytearray(HEAD_BYTES + room))
        length = write_answer(slot, request, outputs, model="new", version="1", served_by="")
        return Message(bytes(slot[: length.body_bytes]), length.json_bytes)


def _reported(code: JobCode, step: Callable[[], Any]) -> Any:
    with code.reported(is_logged=False):
        return step()


def _body(cells: dict[str, Any]) -> tuple[bytes, str]:
    """Return the body with a row, and its type. In a list, a row is never taken for tensors."""
    row = {name: b64encode(cell).decode() if isinstance(cell, bytes) else cell for name, cell in cells.items()}
    only = next(iter(cells.values()))
    return (only, "") if len(cells) == 1 and isinstance(only, bytes) else (orjson.dumps([row]), JSON)


class _Classifier:
    """A text classifier of transformers, as its pipeline serves it."""

    shape = ()

    def __init__(self, file: mmap.mmap) -> None:
        self._classify = load_publisher("pipeline").open_classifier(file)

    def ask(self, cells: dict[str, Any]) -> Served:
        """Send one text, or a pair."""
        text, *pair = cells.values()
        probabilities, logits = self._classify(text, next(iter(pair), None))
        return Served(b"", shortened(probabilities), shortened(logits))
