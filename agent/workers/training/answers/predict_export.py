"""Exports a model whose job has ``predict``.

The function goes inside the file if it can be traced, and otherwise runs beside the file.
"""

import io
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from typing import Any, Final

import orjson
import torch
from torch import Tensor, nn

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.serving.named.model_names import CLASS, DATE, NUMBER, Column, ModelNames, Term, fits
from agent.logic.training.code_report_filter import NOT_SERVED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.model_call import calling, layout_of
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.answers.predict_function import returned_by
from agent.workers.training.export import Exported, Inputs, export_checked
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.row_tables import Sample, Unproven, filler, table_of

INPUT: Final = "table_rows"
"""The only input of a file with ``predict`` inside: a row of cells, where a class is its number."""


def describe_predict(
    model: nn.Module, predict: Callable[..., Any], bundle: CodeBundle, sample: Sample, digest: bytes
) -> tuple[ModelNames, Inputs]:
    """Return the note for a ``predict`` that runs as code, and what it gives the model. Raises what the code does.

    Raises:
        AttemptFailed: it cannot be served.
    """
    table, calls = table_of(sample.columns, sample.rows), list[tuple[Inputs, Any]]()

    def seen(inputs: Inputs, output: object, tensors: list[Tensor]) -> list[Tensor]:
        calls.append((inputs, layout_of(output)))
        return tensors

    predictor = Predictor(predict, bundle, model.eval(), table)
    table.reads.clear()
    predictor.returned(calling(model, seen), table, range(table.count))
    try:
        columns = sample.read(table.reads)
    except Unproven as error:
        raise _not_served(str(error)) from None
    if not columns or not calls:
        raise _not_served("it does not call the model" if columns else "it reads no column")
    names = ModelNames(
        tuple(replace(column, may_be_missing=_may_be_missing(predictor, model, sample, column)) for column in columns),
        code=digest.hex(),
        unused=tuple((Column(name, NUMBER), 0) for name in predictor.targets),
        entries=predictor.entries,
        layout=orjson.dumps(calls[0][1]).decode(),
    )
    if not fits(names.written()):
        raise _not_served("the names of its columns and classes take more than 36 kB")
    return names, calls[0][0]


def export_with_predict(
    model: nn.Module, names: ModelNames, inputs: Inputs, imported_anew: Callable[[], AbstractContextManager[JobCode]]
) -> tuple[Exported, ModelNames]:
    """Return the file and its note; ``names`` and ``inputs``: as ``describe_predict``.

    The function is traced from a new import, which has seen no row, so that the file holds nothing that was fitted to a
    site's data.

    Raises:
        AttemptFailed, MemoryError: as ``to_onnx``.
    """
    terms = tuple(Term(column.name, by_class=tuple(range(len(column.classes)))) for column in names.columns)
    inside = replace(names, code="", layout="", terms={INPUT: terms})
    is_numbers = all(column.type in (NUMBER, DATE, CLASS) and not column.form for column in names.columns)
    if is_numbers and fits(inside.written()):
        # The exporter prints pages about a function that it cannot trace, which is no error here.
        with (
            suppress(AttemptFailed),
            redirect_stdout(io.StringIO()),
            redirect_stderr(io.StringIO()),
            imported_anew() as code,
        ):
            traced = _Traced(model, code.function("predict"), names)
            return export_checked(traced, {INPUT: torch.zeros(1, len(terms))}, "answer"), inside
    return export_checked(model, inputs, "output"), names


class _Traced(nn.Module):
    """``predict`` as a model that takes rows of cells."""

    def __init__(self, model: nn.Module, predict: Any, names: ModelNames) -> None:
        super().__init__()
        self.model, self._call = model, calling(model)
        self._predict, self._names = predict, names

    def forward(self, table_rows: Tensor) -> dict[str, Tensor]:
        """Return a tensor for each entry."""
        columns = {
            column.name: table_rows[:, at].long() if column.classes else table_rows[:, at].clone()
            for at, column in enumerate(self._names.columns)
        }
        returned = returned_by(self._predict, self._call, ColumnTable(columns, table_rows.shape[0]))
        values = {".".join(entry.path): returned[entry.path] for entry in self._names.entries}
        tensors = {name: output for name, output in values.items() if isinstance(output, Tensor)}
        if len(tensors) < len(returned):
            raise TypeError("predict returns a list")
        return tensors


def _may_be_missing(predictor: Predictor, model: nn.Module, sample: Sample, column: Column) -> bool:
    """Whether ``predict`` or the model replaces a missing cell. ONNX Runtime may turn a NaN into any answer."""
    if column.type not in (NUMBER, DATE):
        return False
    row = sample.rows[0] | {missing.name: filler(missing) for missing in _missing(sample)} | {column.name: math.nan}
    tensors: list[Any] = []

    def seen(_inputs: Inputs, _output: object, found: list[Tensor]) -> list[Tensor]:
        tensors.extend(found)
        return found

    with suppress(Exception):  # of the job's code
        returned = predictor.returned(calling(model, seen), table_of(sample.columns, [row]), [0])
        tensors += [output for output in returned.values() if isinstance(output, Tensor)]
        return not any(tensor.isnan().any() for tensor in tensors)
    return False


def _missing(sample: Sample) -> Sequence[Column]:
    """The columns without a cell in the first row."""
    row = sample.rows[0]
    return [column for column in sample.columns if column.type in (NUMBER, DATE) and math.isnan(row[column.name])]


def _not_served(why: str) -> AttemptFailed:
    return AttemptFailed(NOT_SERVED, why=why, summary=NOT_SERVED)
