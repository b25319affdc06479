"""Proposes the names of a model without ``predict``, or finds the reason why it has none."""

import io
import math
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import torch
from torch import Tensor, nn

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.serving.named.model_names import (
    CLASS,
    DATE,
    IMAGE,
    INTEGER,
    NUMBER,
    TEXT,
    Cell,
    Column,
    ModelNames,
    Prediction,
    Term,
    fits,
)
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.export import Inputs, as_float32, call
from agent.workers.training.job_code import JobCode, as_served
from agent.workers.training.model_outputs import named_tensors
from agent.workers.training.naming.column_watch import ColumnWatch
from agent.workers.training.naming.linear_terms import confirms, fit_terms, is_close
from agent.workers.training.naming.predictions import TRIALS, Targets
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Row, Sample, Unproven, filler, made_up_numbers, table_of
from agent.workers.training.seeding import seed_everything

CPU_S_MAX = 60.0
"""A fifth of the time for an export; a table of 500 columns needs a few seconds."""
TERMS_MAX = 2000
"""More do not fit into the note."""

FAILED = "load or evaluate fails on a few rows, or when the code is imported a second time"
NOT_CALLED = "evaluate does not call the model with the inputs of the exported file"
NOT_ALONE = "load or evaluate does not work on a single row, or evaluate needs attributes of the model"
OTHER_SHAPE = "the size of the model's input depends on the rows; resize or pad to a fixed size in load"
OTHER_VALUES = "what the model gets for a row depends on other rows, or on random numbers"
TEXT_TARGET = "the target is a column of text; list it under classes in the job file"
NO_BASE = "serving sites lack the vocabulary and weights of the base, so put a tokenizer into the directory of the code"
DIFFERS = "a site's rows got other outputs as requests than in the evaluation"
TOO_MANY = "it has too many columns or classes"
TOO_SLOW = f"trying load on single rows takes more than {CPU_S_MAX:g} s"


class _TimeIsUp(BaseException):
    """Ends the search. It is not an ``Exception``, because exceptions of the job's code are ignored."""


def find_names(
    model: nn.Module,
    example: Inputs,
    trained: JobCode,
    bundle: CodeBundle,
    source: Path,
    sample: Callable[[], Sample],
    digest: bytes,
) -> ModelNames:
    """Return the note of an exported model.

    Nothing that the code raises or prints here gets into it, or fails the export.

    Args:
        model: as it was exported, with ``example``.
        example: its inputs.
        trained: the code as it has loaded the data.
        bundle: its files.
        source: the folder that it runs in.
        sample: returns the rows to try.
        digest: of the code.
    """
    seed_everything("names")
    try:
        with (
            redirect_stdout(io.StringIO()),
            redirect_stderr(io.StringIO()),
            warnings.catch_warnings(),
            torch.no_grad(),
            ExitStack() as stack,
        ):
            warnings.simplefilter("ignore")

            def anew() -> JobCode:
                return stack.enter_context(as_served(bundle, source))

            return _Search(model, example, sample(), trained, anew).names(digest.hex())
    except Unproven as error:
        reason = str(error)
    except _TimeIsUp:
        reason = TOO_SLOW
    except (Exception, SystemExit):  # noqa: BLE001 - of the job's code; its text may hold a cell
        reason = FAILED
    may_need_base = bundle.has_base_folder and reason in (FAILED, NOT_ALONE, OTHER_VALUES)
    return ModelNames(tensors_only=f"{reason}; {NO_BASE}" if may_need_base else reason)


class _Search:
    """One model and the rows that are tried."""

    def __init__(
        self, model: nn.Module, example: Inputs, sample: Sample, trained: JobCode, imported_anew: Callable[[], JobCode]
    ) -> None:
        self._model, self._example = model, example
        self._until = time.thread_time() + CPU_S_MAX
        whole = table_of(sample.columns, sample.rows)
        code = Preprocessing(trained.function, tuple(example))
        batch = code.of_table(whole, model)
        if batch is None:
            raise Unproven(NOT_CALLED)
        self._batch = [self._flat(batch, at) for at in range(min(map(len, batch.values())))]
        self._reads = dict(whole.reads)
        """The columns that the code reads before it calls the model; True if by name."""
        if code.evaluate is not None:
            with suppress(Exception):  # it may read the targets last; its metrics may need more rows
                code.evaluate(model, code.load(whole))
        self._columns = sample.read(whole.reads)
        self._code = Preprocessing(imported_anew().function, tuple(example))
        # Backwards, so that code that numbers what it sees gets other numbers than for the whole table.
        tried = [(row, self._values(row)) for row in reversed(sample.rows)]
        self._known = [(row, found) for row, found in tried if found is not None]
        """The rows that the code takes, with the model's inputs."""
        self._check(batch)
        self._row = self._known[0][0]
        self._targets = Targets(self._code, self._table, model, self._output(self._row), self._row)
        self._unfitted = Preprocessing(imported_anew().function, tuple(example))
        """A second import of the code. It never gets a site's row, so no number that it gives depends on real data."""

    def names(self, digest: str) -> ModelNames:
        """Return the note, with terms if they can be proven and are few enough."""
        watch, reached = self._watched()
        targets = [column for column in self._columns if self._is_needless(column) and self._is_target(column)]
        needed = [column for column in self._columns if column not in targets and self._is_needed(column, reached)]
        fillers = {column.name: filler(column) for column in self._columns if column not in needed}
        if not needed or not all(self._gives(row | fillers, found) for row, found in self._known):
            raise Unproven(NOT_ALONE)
        base = {column.name: self._made_up(column) for column in self._columns}
        columns = tuple(replace(column, may_be_missing=self._may_be_missing(column)) for column in needed)
        unused = self._unused_columns(fillers)
        with_code = ModelNames(columns, self._prediction(targets, base), code=digest, unused=unused)
        terms = self._terms(columns, base | fillers) if _may_be_linear(columns, watch) else {}
        return _first_that_fits(with_code, terms)

    def _unused_columns(self, fillers: Mapping[str, Cell]) -> tuple[tuple[Column, Cell], ...]:
        """Return the columns that a request need not give, each with the cell that stands in for it."""
        return tuple(
            (replace(column, type=INTEGER, classes=()) if column.classes else column, fillers[column.name])
            for column in self._columns
            if column.name in fillers
        )

    def _prediction(self, targets: Sequence[Column], base: Row) -> Prediction | None:
        prediction = self._targets.prediction(targets)
        if prediction is not None and prediction.values:  # these have numbers
            output = self._output(self._row)
            return Targets(self._unfitted, self._table, self._model, output, base).prediction(targets)
        return prediction

    # --- single rows -----------------------------------------------------------------------------
    def _table(self, row: Row) -> ColumnTable:
        if time.thread_time() > self._until:
            raise _TimeIsUp
        return table_of(self._columns, [row])

    def _made_up(self, column: Column) -> object:
        if column.type == IMAGE:
            return torch.zeros_like(self._row[column.name])
        return "a good day 7" if column.type == TEXT else filler(column)

    def _inputs(self, row: Row, code: Preprocessing | None = None) -> dict[str, Tensor] | None:
        with suppress(Exception):  # of the job's code, which need not take made-up rows
            return (code or self._code).of_row(self._table(row))
        return None

    def _values(self, row: Row, code: Preprocessing | None = None) -> Tensor | None:
        found = self._inputs(row, code)
        return None if found is None else self._flat(found, 0)

    def _flat(self, batch: Inputs, at: int) -> Tensor:
        return torch.cat([batch[name][at].cpu().double().flatten() for name in self._example])

    def _gives(self, row: Row, wanted: Tensor) -> bool:
        found = self._values(row)
        return found is not None and found.shape == wanted.shape and is_close(found, wanted)

    def _output(self, row: Row) -> object:
        inputs = self._inputs(row) or {}
        return call(self._model.cpu(), {name: as_float32(tensor).cpu() for name, tensor in inputs.items()})

    def _check(self, batch: Inputs) -> None:
        """Check that single rows give what the model has got for the whole table, each time."""
        if not self._known:
            raise Unproven(NOT_ALONE)
        size = sum(tensor[0].numel() for tensor in self._example.values())
        shapes = (batch[name].shape[1:] == tensor.shape[1:] for name, tensor in self._example.items())
        if not all(shapes) or any(len(found) != size for _, found in self._known):
            raise Unproven(OTHER_SHAPE)
        is_found = (any(is_close(found, tensor) for _, found in self._known) for tensor in self._batch)
        if not all(is_found) or not all(self._gives(row, found) for row, found in self._known * 2):
            raise Unproven(OTHER_VALUES)

    # --- columns ---------------------------------------------------------------------------------
    def _watched(self) -> tuple[ColumnWatch, frozenset[str]]:
        """Watch one row; also return the columns that may have reached the model."""
        table = self._table(self._row)
        numbers = [column.name for column in self._columns if column.type not in (TEXT, IMAGE)]
        watch = ColumnWatch(
            {name: one for name in numbers if isinstance(one := table[name], Tensor)},
            frozenset(column.name for column in self._columns if column.type == CLASS),
        )
        with watch:
            inputs = self._code.of_row(table)
        return watch, watch.sources(inputs) | watch.escaped

    def _is_needless(self, column: Column) -> bool:
        """Whether the model gets the same for other cells of a column.

        Rows may not show it, so this is never enough.
        """
        if column.type == IMAGE:
            return False
        cells = [self._known[-1][0][column.name], *(() if column.type == TEXT else (filler(column), 0))]
        found = ((self._values(row | {column.name: cell}), wanted) for row, wanted in self._known for cell in cells)
        return all(
            result is None or (result.shape == wanted.shape and _is_same(result, wanted)) for result, wanted in found
        )

    def _is_target(self, column: Column) -> bool:
        cells = [row[column.name] for row, _ in self._known]
        cells += [] if column.type == TEXT else range(len(column.classes) or 3)[:TRIALS]
        first = self._targets.of(self._row)
        others = (self._targets.of(self._row | {column.name: cell}) for cell in cells)
        is_target = first is not None and any(result is not None and not _is_same(result, first) for result in others)
        if is_target and self._values(self._row | {column.name: filler(column)}) is None:
            raise Unproven(TEXT_TARGET if column.type == TEXT else NOT_ALONE)
        return is_target

    def _is_needed(self, column: Column, reached: frozenset[str]) -> bool:
        if column.name not in self._reads:
            return False
        if column.type == TEXT and not self._reads[column.name]:
            # A loop over the table may only have looked at its type.
            return not all(self._gives(row | {column.name: ""}, found) for row, found in self._known)
        return column.type in (TEXT, IMAGE) or column.name in reached

    def _may_be_missing(self, column: Column) -> bool:
        """Whether ``load`` or the model replaces a missing cell. ONNX Runtime may turn a NaN into any answer."""
        row = self._row | {column.name: math.nan}
        if column.type not in (NUMBER, DATE) or (found := self._values(row)) is None:
            return False
        if found.isfinite().all():
            return True
        with suppress(Exception):
            return all(tensor.isfinite().all() for _, tensor in named_tensors(self._output(row)))
        return False

    def _terms(self, columns: Sequence[Column], base: Row) -> dict[str, tuple[Term, ...]]:
        """Return the terms of each input; none if they do not give what the code does."""
        if (
            len(self._batch[0]) > TERMS_MAX
            or (terms := fit_terms(columns, base, partial(self._values, code=self._unfitted))) is None
        ):
            return {}
        random = Random(1)  # noqa: S311 - not a secret
        rows = [base | made_up_numbers(columns, random) for _ in range(TRIALS)]
        rows += [rows[0] | {column.name: math.nan} for column in columns if column.may_be_missing]
        # Where a term is 0, the rounding of a large offset shows.
        zeros = {term.column: round(-term.offset / term.scale) for term in terms if term.offset and term.scale}
        rows.append(base | {column.name: zeros.get(column.name, 0) for column in columns})
        if not confirms(terms, [*rows, *(row for row, _ in self._known)], self._values):
            return {}
        rest = iter(terms)
        return {name: tuple(next(rest) for _ in range(tensor[0].numel())) for name, tensor in self._example.items()}


def _may_be_linear(columns: Sequence[Column], watch: ColumnWatch) -> bool:
    not_linear = watch.not_linear | watch.escaped
    return not any(column.type in (TEXT, IMAGE) or column.name in not_linear for column in columns)


def _first_that_fits(with_code: ModelNames, terms: dict[str, tuple[Term, ...]]) -> ModelNames:
    """Return the note with terms, or else that with code, or else one that says that both are too large."""
    if terms:
        with_terms = replace(with_code, code="", terms=terms)
        if fits(with_terms.written()):
            return with_terms
    return with_code if fits(with_code.written()) else ModelNames(tensors_only=TOO_MANY)


def _is_same(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and torch.allclose(one, other, 0, 0, equal_nan=True)
