"""Runs a job's code at a site that serves the job's model.

That code is ``predict``, or else ``load`` and ``evaluate`` up to its call of the model.

Rows go through the code one by one, so that none changes the answer for another. ``predict`` is stopped at its first
call of the model that has no response yet, and begins again when the gateway brings it. So this process keeps nothing
between two steps, and the file runs wherever the model is served.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import orjson
import torch
from torch import Tensor

from agent.foundation.errors import UsageError
from agent.logic.serving.named.answers import predicted_answer
from agent.logic.serving.named.input_conversion import COUNT, LENGTHS
from agent.logic.serving.named.model_names import IMAGE, ModelNames, read_names
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.model_call import ModelCall, nested
from agent.workers.training.answers.predict_function import returned_by, rows_of
from agent.workers.training.export import Inputs
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import decoded, table_of

DTYPES = {
    "FP32": torch.float32,
    "FP64": torch.float64,
    "INT64": torch.int64,
    "INT32": torch.int32,
    "INT16": torch.int16,
    "INT8": torch.int8,
    "UINT8": torch.uint8,
    "BOOL": torch.bool,
}
NOT_A_TASK = "this version only prepares the input of a trained model; ask the model itself"


class _Unanswered(BaseException):
    """Stops ``predict`` at a call of the model; no ``Exception``, which the code might catch."""


def reply(
    function: Callable[[str], Any],
    run: Callable[[Callable[[], Any]], Any],
    task: Mapping[str, Any],
    image: bytes = b"",
    answered: bytes = b"",
) -> bytes:
    """Answer ``agent.logic.serving.named.input_conversion.NamedInput.for_code``.

    ``function`` returns what the code defines under a name. ``run`` calls what runs the code, and reports its errors.

    Raises:
        UsageError: the code makes nothing of a row, or something that the model does not take.
        AtollError: as ``run``.
    """
    try:
        names = read_names(task["names"])
        wanted = {name: (DTYPES[kind], list(shape)) for name, kind, shape in task["inputs"]}
        rows = [dict(cells) for cells in task["rows"]]
        responses = [*_responses(answered)]
    except (LookupError, TypeError, ValueError, RuntimeError):
        raise UsageError(NOT_A_TASK) from None
    if names is None or not rows:
        raise UsageError(NOT_A_TASK)
    step: Callable[[ColumnTable], Inputs | Sequence[Any] | None] = (
        partial(_predicted, function("predict"), names, [*wanted], responses)
        if names.entries
        else Preprocessing(function, tuple(wanted)).of_row
    )
    answers, calls = [], []
    for number, row in enumerate(rows, 1):
        where = f"row {number}" if len(rows) > 1 else "this input"
        found = run(partial(step, _table(names, row, image)))
        if found is None:
            raise UsageError(f"the model has no prediction for {where}", why="load leaves it out")
        if isinstance(found, Mapping):
            calls.append(_fitted(found, wanted, where))
        else:
            answers.append(predicted_answer(names.entries, found))
    if not calls:
        return COUNT.pack(0) + orjson.dumps(answers if task.get("is_list") else answers[0])
    inputs = [torch.cat(some) for some in zip(*calls, strict=True)]
    content = b"".join(tensor.numpy(force=True).tobytes() for tensor in inputs)
    return COUNT.pack(len(inputs[0])) + content if names.entries else content


def _table(names: ModelNames, row: Mapping[str, Any], image: bytes) -> ColumnTable:
    cells = {name: math.nan if cell is None else cell for name, cell in row.items()}
    cells |= {column.name: decoded(image, column) for column in names.columns if column.type == IMAGE}
    unused = () if names.entries else names.unused
    cells |= {column.name: cell for column, cell in unused}
    return table_of((*names.columns, *(column for column, _ in unused)), [cells])


def _fitted(inputs: Inputs, wanted: Mapping[str, tuple[torch.dtype, list[int]]], where: str) -> list[Tensor]:
    for name, (_, shape) in wanted.items():
        made = list(inputs[name].shape[1:]) if name in inputs else "nothing"
        if made != shape:
            raise UsageError(
                f"{where} does not have the size that the model was trained on",
                why=f"the job's code makes {made} of it, and the model takes {shape}",
            )
    return [inputs[name].to(dtype) for name, (dtype, _) in wanted.items()]


class _Response:
    """The model's outputs for one batch of calls, which are handed out a few rows at a time."""

    def __init__(self, outputs: list[Tensor]) -> None:
        self._outputs, self._taken = outputs, 0

    def take(self, count: int) -> list[Tensor]:
        """Return the next rows."""
        rows, self._taken = slice(self._taken, self._taken + count), self._taken + count
        return [(tensor[rows] if tensor.dim() else tensor).clone() for tensor in self._outputs]


def _responses(answered: bytes) -> Iterator[_Response]:
    rest = memoryview(answered)
    while len(rest) >= LENGTHS.size:
        at, end = LENGTHS.unpack_from(rest)
        body, rest = rest[LENGTHS.size :][:end], rest[LENGTHS.size + end :]
        outputs = []
        for output in orjson.loads(body[:at])["outputs"]:
            content = bytearray(body[at:][: output["parameters"]["binary_data_size"]])
            dtype, at = DTYPES[output["datatype"]], at + len(content)
            flat = torch.frombuffer(content, dtype=dtype) if content else torch.zeros(0, dtype=dtype)
            outputs.append(flat.reshape(output["shape"]))
        yield _Response(outputs)


def _predicted(
    predict: Callable[..., Any],
    names: ModelNames,
    inputs: Sequence[str],
    responses: Sequence[_Response],
    table: ColumnTable,
) -> Inputs | Sequence[Any]:
    """Return the values of a row's answer, or the inputs of its next call of the model."""
    layout, known = orjson.loads(names.layout), iter(responses)

    def call(given: Inputs) -> object:
        if (response := next(known, None)) is None:
            raise _Unanswered(given)
        return nested(layout, response.take(len(next(iter(given.values())))))

    try:
        return next(rows_of(returned_by(predict, ModelCall(inputs, call), table), names.entries))
    except _Unanswered as unanswered:
        given: Inputs = unanswered.args[0]
        return given
