"""Answers a trainer's requests for a job with trees, which has no PyTorch model."""

import mmap
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from agent.features.trees.workers.boosting.fine_binning import MOST
from agent.features.trees.workers.boosting.forest import SUMS, Forest
from agent.features.trees.workers.boosting.histograms import Rows
from agent.features.trees.workers.recipe.columns import bundle_of, dates_of, rows_of, separators_of
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.answer_checks import HELD_OUT, NAMES, SOME_HELD_OUT
from agent.logic.training.code_report_filter import NOT_EQUAL, NOT_RUN, START_DIFFERS
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    CheckReply,
    CheckRequest,
    EvaluateReply,
    EvaluateRequest,
    ExportRequest,
    InitialiseRequest,
    LoadReply,
    LoadRequest,
    TrainReply,
    TrainRequest,
    Written,
)
from agent.wire.boosted_trees import TREES, Trees
from agent.wire.catalog_documents import Job
from agent.wire.data_report import ColumnInfo
from agent.wire.internal.learning_messages import TaughtAlarm
from agent.workers.aggregation.parameter_files import Parameters, read, write
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.taught_alarms import with_alarms
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training.answers.answer_numbers import shortened, unpacked
from agent.workers.training.export import ERROR_MAX, OnnxModel
from agent.workers.training.metric_counting import count_classes, count_values
from agent.workers.training.metrics_validation import as_logits
from agent.workers.training.recipes.optional import RecipeTraining

TRIAL_ROWS = 2000
"""Made-up rows on which an export is compared with the trees."""


class TreesTrainer:
    """One job at one site."""

    def __init__(
        self,
        job: Job,
        tables: Sequence[ColumnTable],
        place: Callable[[str], Path],
        advanced: Callable[[float], object],
        alarms: Sequence[TaughtAlarm] = (),
    ) -> None:
        """``tables``: the rows to train on and those held out; none without data.

        ``place`` returns the path of a result. ``advanced`` is called with the progress of a round. ``alarms``: of
        the served version, which the trees are to keep.
        """
        self._job, self._trees, self._tables = job, _trees_of(job), tables
        self._place, self._advanced, self._alarms = place, advanced, alarms
        self._rows: Sequence[Rows] = ()

    def answer(self, message: object, descriptors: list[int]) -> object:
        """As ``Trainer.answer``, for the requests after ``PrepareRequest``."""
        match message, descriptors:
            case LoadRequest(), []:
                self._rows = self._load(*self._tables) if self._tables else ()
                return LoadReply()
            case InitialiseRequest(file=file, cycle=cycle), [*start]:
                # Else a site without new rows would repeat its updates, which an audit reports as counted twice.
                return self._write(self._first(start), file, f"{TREES}/{cycle}" if cycle else TREES)
            case TrainRequest(file=file), [base]:
                return self._train(read(base), file)
            case EvaluateRequest(), [parameters]:
                return self._evaluate(self._forest(parameters))
            case CheckRequest(), [parameters, exported]:
                return self._check(self._forest(parameters), exported)
            case ExportRequest(file=file, columns=columns), [parameters]:
                return self._export(self._forest(parameters), file, columns)
            case _:
                raise AssertionError(f"{type(message).__name__} for trees")

    def _load(self, trained: ColumnTable, held_out: ColumnTable) -> tuple[Rows, Rows]:
        trees = self._trees
        alarms = [alarm for alarm in self._alarms if alarm.label_column == trees.target]
        taught = with_alarms(trained, alarms, bundle_of(trees))
        rows = rows_of(taught, trees)
        if taught is not trained:
            rows.separators = separators_of(alarms, trees)
        return rows, rows_of(held_out, trees)

    def _forest(self, descriptor: int) -> Forest:
        return Forest(self._trees, read(descriptor).tensors)

    def _first(self, start: Sequence[int]) -> Forest:
        if not start:
            return Forest.empty(self._trees, self._job.rounds, is_fine=self._trees.has_fine_bins)
        try:
            return self._forest(start[0]).extended(self._job.rounds)
        except Malformed as error:
            raise AttemptFailed(
                "start does not fit the model",
                why=error.what,
                summary=START_DIFFERS,
                mend="name the result of a job with the same [trees] and classes",
            ) from None

    def _train(self, base: Parameters, file: str) -> TrainReply:
        forest = Forest(self._trees, base.tensors)
        is_first = forest.room - forest.count == self._job.rounds and (forest.count or not forest.rounds)
        # The metrics of a cycle's first parameters would be shown as those of the previous cycle's last round.
        found = EvaluateReply(()) if self._job.repeat and is_first else self._evaluate(forest)
        began = time.monotonic()
        if not self._job.evaluate_only:
            table = self._tables[0]
            dates = dates_of(table, self._trees)
            sums = self._rows[0].sums(forest, dates, table.count, self._advanced)
            forest = Forest(self._trees, {**forest.tensors, SUMS: sums})
        self._write(forest, file, base.label)
        return TrainReply(found.metrics, time.monotonic() - began, found.counts)

    def _evaluate(self, forest: Forest) -> EvaluateReply:
        rows = self._held_out()
        outputs, targets = torch.from_numpy(rows.outputs(forest).T), torch.from_numpy(rows.targets)
        if not self._trees.target_classes:
            return EvaluateReply(*count_values([(outputs, targets)]))
        if self._trees.outputs == 1:
            outputs = torch.nn.functional.pad(outputs, (1, 0))
        metrics, counts = count_classes([(outputs, targets.long())] if len(targets) else [])
        if self._trees.class_weights and counts.rows:  # ``best`` must judge by what the trees minimize
            weights = torch.tensor(self._trees.class_weights, dtype=torch.float64)
            loss = float(cross_entropy(outputs, targets.long(), weights, reduction="sum"))
            metrics = tuple((dict(metrics) | {"loss": loss / counts.rows}).items())
            counts = replace(counts, loss=loss)
        return EvaluateReply(metrics, counts)

    def _check(self, forest: Forest, exported: int) -> CheckReply:
        """Compare the file's outputs, and then the answers that the held-out rows get as requests.

        The job has no code that could have left anything behind.
        """
        from agent.workers.training.answers.served_rows import served_rows  # noqa: PLC0415 - it loads ONNX Runtime

        file = mmap.mmap(exported, 0, access=mmap.ACCESS_READ)
        if _error(bytes(file), forest, self._held_out()) > ERROR_MAX:
            return CheckReply(agrees=False)
        if not (table := self._tables[1]).count:
            return CheckReply(agrees=True)
        served = served_rows(file, table, bundle_of(self._trees), Path(), is_pipeline=False)
        cells = np.stack([np.asarray(table[name]) for name in self._trees.features], dtype=np.float64)
        outputs = torch.from_numpy(Rows(cells, np.zeros(table.count)).outputs(forest).T)
        wanted = as_logits(outputs, "logits").softmax(1) if self._trees.target_classes else outputs
        room = ERROR_MAX * max(1, float(outputs.abs().max()))
        is_infinite = np.isinf(cells).sum(0) > 0  # requests cannot have such a row
        answers = zip(unpacked(memoryview(served))[1][0], shortened(wanted), is_infinite, strict=True)
        agrees = all(
            is_left_out or (answer.numbers is not None and np.allclose(answer.numbers, right, 0, room))
            for answer, right, is_left_out in answers
        )
        rows = SOME_HELD_OUT if is_infinite.any() else HELD_OUT
        return CheckReply(agrees, rows=rows if agrees else "")

    def _held_out(self) -> Rows:
        if not self._rows:
            raise UsageError("this trainer was given no data")
        return self._rows[1]

    def _export(self, forest: Forest, file: str, columns: Sequence[ColumnInfo]) -> Written:
        from agent.features.trees.workers.recipe.export import to_onnx  # noqa: PLC0415 - it loads ONNX

        content = to_onnx(forest, self._job.contract, columns)
        if (error := _error(content, forest, _made_up_rows(forest))) > ERROR_MAX:
            what = f"the exported trees differ by {error:.3g} of their largest output"
            raise AttemptFailed(what, why=f"the limit is {ERROR_MAX}", summary=NOT_EQUAL)
        self._place(file).write_bytes(content)
        return Written(error, answers=NAMES)

    def _write(self, forest: Forest, file: str, label: str) -> Written:
        with self._place(file).open("wb") as out:
            write(Parameters(label, forest.tensors), out)
        return Written()


def _error(content: bytes, forest: Forest, rows: Rows) -> float:
    """Return the largest difference between an ONNX file and the trees, as a share of the largest output."""
    try:
        model = OnnxModel(content)
        inputs = torch.from_numpy(rows.inputs.T.clip(-MOST, MOST).astype(forest.input_type, "C"))
        given = [*model.run(dict.fromkeys(model.input_names, inputs)).values()]
    except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
        if is_out_of_memory(error):
            raise MemoryError(NOT_RUN) from None
        raise AttemptFailed(NOT_RUN, why=str(error), summary=NOT_RUN) from None
    return model.error(given, [torch.from_numpy(rows.outputs(forest).T)])


def _made_up_rows(forest: Forest) -> Rows:
    """Return rows with every class, missing values, and numbers on both sides of the cuts."""
    trees, random, columns = forest.trees, np.random.default_rng(1), []
    for name, cuts in zip(trees.features, forest.cuts, strict=True):
        numbers = cuts[np.abs(cuts) < MOST].astype(forest.input_type)
        beside = [np.nextafter(numbers, forest.input_type(end)) for end in (-np.inf, np.inf)]
        cells = np.concatenate([numbers, *beside, [0, np.inf, np.nan, np.nan]])
        classes = np.arange(len(trees.listed.get(name, ())))
        columns.append(random.choice(classes if len(classes) else cells, TRIAL_ROWS))
    return Rows(np.array(columns, np.float64), np.zeros(TRIAL_ROWS))


def _trees_of(job: Job) -> Trees:
    assert job.trees is not None, "the job has this recipe"
    return job.trees


TRAINING = RecipeTraining(
    bundle_of=lambda job: bundle_of(_trees_of(job)),
    count_rows=lambda job, table: len(rows_of(table, _trees_of(job)).targets),
    start=TreesTrainer,
)
