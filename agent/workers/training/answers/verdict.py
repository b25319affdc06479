"""Chooses the rows on which a model's answers are checked, and judges the answers."""

import mmap
from collections.abc import Callable, Sequence
from typing import Any, Final

from torch import nn

from agent.drivers.model_files.joined_files import split
from agent.logic.bundles.answer_checks import GENERATED, HELD_OUT, OUTPUTS, SOME_HELD_OUT, TENSORS
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.serving.named.model_names import NOTE, ModelNames, read_names
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.training.trainer_messages import CheckReply
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.answer_numbers import Served
from agent.workers.training.answers.comparison import Evaluated, predicted_difference, quietly
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.export import as_trained
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.row_tables import made_up_rows, table_of

CLASSIFIER_NOTE: Final = "atoll.trained"
"""The names of a text classifier of transformers. Its pipeline answers requests, so the gateway must not find them."""
LARGEST = (2, 100)
"""The largest number in each generated table. Code that takes only small whole numbers can still evaluate the first
table.
"""


def names_to_check(file: mmap.mmap, *, is_pipeline: bool) -> ModelNames | None:
    """Return the names in an exported file; None if it takes only tensors."""
    notes = read_notes(bytes(split(file)[0]) if is_pipeline else as_trained(file))
    names = read_names(notes.get(CLASSIFIER_NOTE if is_pipeline else NOTE, ""))
    return names if names is not None and names.columns else None


def generated_tables(names: ModelNames, shape: Sequence[int]) -> list[ColumnTable]:
    """Return rows that no site has; ``shape``: of the model's first input.

    They stand in for held-out rows where there are none, and otherwise reach values that these may lack.
    """
    unused = () if names.entries else names.unused
    predicted = {term.column for term in names.prediction.values} if names.prediction else set()
    varied = (*names.columns, *(column for column, _ in unused if column.name in predicted))
    columns = (*names.columns, *(column for column, _ in unused))
    fillers = {column.name: cell for column, cell in unused}
    return [table_of(columns, [fillers | row for row in made_up_rows(varied, shape, largest)]) for largest in LARGEST]


def checked_rows(held_out: Sequence[Served]) -> str:
    """Return ``CheckedRows``. A row that is refused as a request confirms nothing."""
    refused = sum(bool(row.refusal) for row in held_out)
    return GENERATED if refused == len(held_out) else SOME_HELD_OUT if refused else HELD_OUT


class Judge:
    """Judges the answers of one model at one site."""

    def __init__(
        self,
        model: nn.Module,
        code: JobCode,
        names: ModelNames,
        shape: Sequence[int],
        served: Sequence[Sequence[Served]],
        batch: int,
    ) -> None:
        """``served``: for the held-out rows, which may be none, and then for ``generated_tables`` of this ``shape``."""
        self._model, self._code, self._names, self._batch = model.eval().cpu(), code, names, batch
        self._held_out, self._shape = served[0], shape
        self._generated = [*zip(generated_tables(names, shape), served[1:], strict=True)]
        self._rows = checked_rows(served[0])
        self._load: Callable[[ColumnTable], Any] = code.function("load") or (lambda table: table)

    def load_as_in_training(self) -> None:
        """Run ``load`` on generated training rows, in a process without data.

        Code that keeps something of its training rows then shows that.
        """
        table = generated_tables(self._names, self._shape)[-1]
        table.is_training = True
        with quietly():
            self._load(table)

    def with_predict(self, bundle: CodeBundle, table: ColumnTable | None) -> CheckReply:
        """Judge the answers of ``predict``; ``table``: the held-out rows. Raises what the code does with these."""

        def difference(rows: ColumnTable, served: Sequence[Served], *, may_refuse: bool) -> str:
            predictor = Predictor(self._code.predict, bundle, self._model, rows)
            return predicted_difference(
                predictor, self._model, self._names, rows, served, self._batch, may_refuse=may_refuse
            )

        found = {}
        if table is not None and table.count:
            found[HELD_OUT] = difference(table, self._held_out, may_refuse=False)
        for rows, served in self._generated:
            is_any_answered = self._rows != GENERATED or any(answer.numbers is not None for answer in served)
            with quietly():
                found[GENERATED] = found.get(GENERATED) or difference(rows, served, may_refuse=is_any_answered)
        for kind, text in found.items():
            if text:
                print(f"the exported model is not what was evaluated: of the {kind} rows, {text}")  # noqa: T201 - into the job's log
                return CheckReply(agrees=False, rows=kind)
        return CheckReply(agrees=True, rows=self._rows if found else "")

    def without_predict(self, data: object) -> CheckReply:
        """Judge the names that were proposed.

        ``data`` is what ``load`` has made of the held-out rows. Raises the same errors as ``with_predict``.
        """
        evaluate, prediction = self._code.function("evaluate"), self._names.prediction
        pairs = []
        if self._held_out:
            pairs.append((Evaluated(self._model, evaluate, data, self._batch), self._held_out))
        for table, served in self._generated:
            with quietly():
                pairs.append((Evaluated(self._model, evaluate, self._load(table), self._batch), served))
        # An aggregator of an earlier version writes no units.
        if prediction is not None and not (prediction.classes or prediction.units):
            return CheckReply(agrees=True)
        if prediction is not None:
            is_named = bool(prediction.target or prediction.units)
            answers = [
                evaluated.has_answers(prediction, served, has_targets=is_named and served is self._held_out)
                for evaluated, served in pairs
            ]
            if True in answers and False not in answers:
                return CheckReply(agrees=True, rows=self._rows)
        outputs = [evaluated.has_outputs(served) for evaluated, served in pairs]
        if True not in outputs or False in outputs:
            return CheckReply(agrees=False, fallback=TENSORS, rows=self._rows)
        if prediction is not None:
            return CheckReply(agrees=False, fallback=OUTPUTS, rows=self._rows)
        return CheckReply(agrees=True, rows=self._rows)
