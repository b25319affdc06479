"""Runs a job's ``predict`` on the held-out rows, and computes the built-in metrics.

The metrics come from its answers and the raw columns.
"""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from agent.logic.bundles import column_kinds
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import Entry
from agent.logic.training.built_in_metrics import NAMES
from agent.logic.training.trainer_messages import AttemptFailed, Metrics
from agent.wire.mesh_calls import MetricCounts
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.answers.model_call import ModelCall, calling
from agent.workers.training.answers.predict_function import Returned, entries_of, refused, returned_by, targets_in
from agent.workers.training.default_loop import EVALUATION_BATCH, evaluate
from agent.workers.training.job_code import JobCode
from agent.workers.training.metric_counting import Counted, count_classes, count_values
from agent.workers.training.metrics_validation import as_logits, results

ANSWERS = "answers"
"""The optional parameter of ``evaluate`` in which the site passes what ``predict`` returns for all held-out rows."""
FIRST_ROWS = 2
"""The rows on which ``predict`` is tried, to learn the names of its answers and the columns that it reads."""
WITHHELD = "predict does not get the columns that it predicts, because a request has none of them"

Block = tuple[Tensor, Tensor]
"""Logits of shape (rows, classes) or values of shape (rows,), and their targets."""


class Predictor:
    """A job's ``predict`` for tables with the same columns."""

    def __init__(self, predict: Callable[..., Any], bundle: CodeBundle, model: nn.Module, table: ColumnTable) -> None:
        """Try it on the first rows of ``table``. Raises what the code does."""
        self._predict, self._targets = predict, targets_in(table)
        first = range(min(FIRST_ROWS, table.count))
        self.entries = entries_of(self.returned(calling(model), table, first), bundle)
        self._targets = targets_in(table, self.entries)
        inputs = table.take(first, self._targets)
        with _withheld(self._targets):
            returned_by(predict, calling(model), inputs)
        self.reads = [*inputs.reads]
        """The columns that it has read."""

    @property
    def targets(self) -> Sequence[str]:
        """The columns that it does not get."""
        return self._targets

    def returned(self, model: ModelCall, table: ColumnTable, rows: Sequence[int]) -> Returned:
        """Return the answers for some rows."""
        inputs = table.take(rows, self._targets)
        inputs.reads = table.reads
        with _withheld(self._targets):
            return returned_by(self._predict, model, inputs)

    def batches(self, table: ColumnTable, batch: int) -> list[range]:
        """Divide the rows; ``batch``: of images and texts, which may be large."""
        in_memory = table.names_in_memory()
        is_small = all(name in in_memory and isinstance(table[name], Tensor) for name in self.reads)
        size = EVALUATION_BATCH if is_small else batch
        return [range(at, min(at + size, table.count)) for at in range(0, table.count, size)]

    def evaluate(
        self, model: nn.Module, table: ColumnTable, batch: int, answers: dict[str, Any] | None = None
    ) -> Counted | None:
        """Return the built-in metrics; None if no answer is named like a column of numbers or classes.

        ``answers`` is filled with those of all rows.

        Raises:
            AttemptFailed: the answers do not fit their columns.
        """
        blocks: list[Block] = []
        parts: list[Returned] = []
        for rows in self.batches(table, batch):
            returned = self.returned(calling(model), table, rows)
            blocks += self.scored(returned, table, rows, self.entries)
            if answers is not None:
                parts.append(returned)
        for entry in self.entries if answers is not None else ():
            inner: Any = answers
            for name in entry.path[:-1]:
                inner = inner.setdefault(name, {})
            inner[entry.path[-1]] = _joined([part[entry.path] for part in parts])
        if not blocks:
            return None
        return count_values(blocks) if blocks[0][0].dim() == 1 else count_classes(blocks)

    def scored(
        self, returned: Returned, table: ColumnTable, rows: Sequence[int], entries: Sequence[Entry]
    ) -> list[Block]:
        """Pair each of ``entries`` with its column of targets, keeping the pairs that have the shape of the first pair.

        Rows without a target are left out, and so are those that get no number because an input is missing.
        """
        some = table.take(rows)
        some.reads = table.reads
        is_incomplete = torch.zeros(len(rows), dtype=torch.bool)
        for name in {*self.reads} & {*some.names_in_memory()}:
            if isinstance(cells := some[name], Tensor) and cells.dim() == 1:
                is_incomplete |= cells.isnan()
        pairs = (_block(entry, returned[entry.path], some, is_incomplete) for entry in entries)
        blocks = [block for block in pairs if block is not None]
        return [block for block in blocks if block[0].shape[1:] == blocks[0][0].shape[1:]]


def evaluate_with_predict(
    model: nn.Module, code: JobCode, bundle: CodeBundle, table: ColumnTable, data: object, batch: int
) -> tuple[Metrics, MetricCounts | None]:
    """Return the built-in metrics of the answers, and the numbers of the code's ``evaluate``.

    Raises what the code does.

    ``table``: the held-out rows. ``data``: what ``load`` has made of them.
    """
    if not table.count:
        return (), None
    own, answers = code.function("evaluate"), dict[str, Any]()
    more = {ANSWERS: answers} if own and ANSWERS in inspect.signature(own).parameters else {}
    predictor = Predictor(code.predict, bundle, model, table)
    counted = predictor.evaluate(model, table, batch, answers if more else None)
    if own is None:
        return counted or evaluate(model, data, batch)
    metrics, counts = results(own(model.cpu(), data, **more))
    if counted is None:
        return metrics, counts
    others = (metric for metric in metrics if metric[0] not in (*NAMES, "chance"))
    return (*counted[0], *others), counted[1]


@contextmanager
def _withheld(targets: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        if any(name in str(error).casefold() for name in targets):
            error.add_note(WITHHELD)
        raise


def _joined(parts: list[Tensor | list[Any]]) -> Tensor | list[Any]:
    tensors = [part for part in parts if isinstance(part, Tensor)]
    if len(tensors) == len(parts) and len({tensor.shape[1:] for tensor in tensors}) == 1:
        return torch.cat(tensors)
    return [row for part in parts for row in part]


def _block(entry: Entry, values: Tensor | list[Any], table: ColumnTable, is_incomplete: Tensor) -> Block | None:
    name = column_name(entry.path[0])
    if len(entry.path) > 1 or name not in table.names_in_memory():
        return None
    if not isinstance(targets := table[name], Tensor) or targets.dim() != 1:
        return None
    if isinstance(values, list):
        if not entry.classes or not all(label in entry.classes for label in values):
            raise refused(f"predict returns {name!r} with values that this column cannot have")
        values = torch.tensor([entry.classes.index(label) for label in values])
    has_classes = any(info.name == name and info.kind == column_kinds.CLASSES for info in table.infos)
    if not entry.is_probabilities and (values.dim() > 1 or (has_classes and not entry.classes)):
        raise refused(
            f"predict returns {name!r} with the shape {list(values.shape)}, which does not fit that column",
            "if the column has classes, list them under classes in the job file",
        )
    is_kept = ~targets.isnan() & ~(is_incomplete & values.isnan().reshape(len(values), -1).any(1))
    values, targets = values[is_kept], targets[is_kept]
    if not entry.classes and values.dtype != torch.bool:
        return values, targets
    if not entry.is_probabilities:
        count = len(entry.classes) or 2
        if ((values.long() < 0) | (values.long() >= count)).any():
            raise refused(f"predict returns {name!r} with a number that none of its {count} classes has")
        values = nn.functional.one_hot(values.long(), count)
    try:
        return as_logits(values, "probabilities"), targets
    except AttemptFailed:
        raise refused(
            f"predict returns {name!r} with floats that are not from 0 to 1, or do not add up to 1",
            "return probabilities: apply softmax(1), or sigmoid() to a single score",
        ) from None
