"""Proposes which column a model without ``predict`` predicts.

It also proposes how the model's output leads to that column's classes or values.

The job's ``evaluate`` runs with made-up outputs of the model, and shows what it takes them for. Code that returns only
metrics of its own shows nothing, and gets no proposal.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from agent.logic.serving.named.model_names import INTEGER, NUMBER, Column, Prediction
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.default_loop import device_of
from agent.workers.training.metrics_validation import OUTPUTS, as_logits
from agent.workers.training.model_outputs import named_tensors, prediction
from agent.workers.training.naming.linear_terms import STEP, confirms, fit_terms, inverted, is_close
from agent.workers.training.naming.preprocessing import Preprocessing, replaced_forward
from agent.workers.training.naming.row_tables import Row, made_up_numbers

TRIALS = 12


class Targets:
    """The targets of single rows, and the output that is compared with them."""

    def __init__(
        self, code: Preprocessing, table: Callable[[Row], ColumnTable], model: nn.Module, output: object, row: Row
    ) -> None:
        """``table`` makes a table out of a row. ``output``: what ``model`` returns for ``row``."""
        self._code, self._table, self._model, self._output, self._row = (code, table, model, output, row)
        self._place = -1
        """The position of the prediction among the outputs; -1: it is not clear."""
        self._scores = torch.zeros(1, 0)
        with suppress(AttemptFailed):
            self._scores = prediction(output).clone()
            tensors = [tensor for _, tensor in named_tensors(output)]
            self._place = [tensor is prediction(output) for tensor in tensors].index(True)
        for _, tensor in named_tensors(output):  # nothing of that row may reach the note
            tensor.data = torch.zeros_like(tensor)
        found = self._evaluated(row, self._scores)
        self._kind = next((name for name in OUTPUTS if name in found and "targets" in found), "")
        """What the code's own ``evaluate`` returns for the built-in metrics; empty: nothing."""

    def of(self, row: Row) -> Tensor | None:
        """Return the targets of a row as a list of float64; None if the code has none for it."""
        found = self._raw(row)
        return None if found is None else found.detach().cpu().double().flatten()

    def prediction(self, targets: Sequence[Column]) -> Prediction | None:
        """Return what the output seems to mean; ``targets``: the columns that they come from."""
        raw, kind = self._raw(self._row), self._kind
        if raw is None or self._place < 0 or len(self._scores) != 1 or not targets:
            return None
        if self._code.evaluate is None:
            kind = "values" if raw.is_floating_point() else "logits"
        if kind == "values":
            return self._values(targets)
        if not kind or len(targets) > 1:
            return None
        classes = class_order(targets[0], max(2, self._scores.numel()), self._row, self.of)
        return Prediction(self._place, classes, self._is_logits(), target=targets[0].name) if classes else None

    def _is_logits(self) -> bool:
        """Whether the model's scores are logits, and not probabilities."""
        if not self._kind:
            return not are_probabilities(self._scores)
        shares = torch.full_like(self._scores, 0.2 / self._scores.numel())
        shares.view(-1)[0] += 0.8 * (self._scores.numel() > 1)
        found = self._returned(shares)
        wanted = as_logits(shares.reshape(1, -1), "probabilities").softmax(1)
        with suppress(AttemptFailed, RuntimeError):
            return found is None or not is_close(as_logits(found[None], self._kind).softmax(1), wanted)
        return True

    def _values(self, targets: Sequence[Column]) -> Prediction | None:
        if any(target.type not in (NUMBER, INTEGER) for target in targets):
            return None
        terms, random = fit_terms(targets, self._row, self.of), Random(1)  # noqa: S311 - not a secret
        trials = [self._row | made_up_numbers(targets, random) for _ in range(TRIALS)]
        if terms is None or not confirms(terms, trials, self.of):
            return None
        names = {term.column for term in terms if term.column and term.scale}
        if not len(names) == len(terms) == self._scores.numel():
            return None
        zeros = torch.zeros_like(self._scores)
        start, far = map(self._returned, (zeros, zeros + STEP))
        if start is None or far is None or len(start) != len(terms) or not (far - start).isfinite().all():
            return None
        values = map(inverted, terms, ((far - start) / STEP).tolist(), start.tolist())
        units = (inverted(term, 1, 0) for term in terms)
        return Prediction(self._place, values=tuple(values), units=tuple(units))

    def _returned(self, scores: Tensor) -> Tensor | None:
        """Return what the built-in metrics get if the model gives these scores."""
        found = self._evaluated(self._row, scores).get(self._kind) if self._kind else scores
        return None if found is None else torch.as_tensor(found).detach().cpu().double().flatten()

    def _raw(self, row: Row) -> Tensor | None:
        with suppress(Exception):  # of the job's code, which need not take made-up rows
            if self._kind:
                return torch.as_tensor(self._evaluated(row, self._scores)["targets"])
            return torch.as_tensor(_targets_in(self._code.load(self._table(row))))
        return None

    def _evaluated(self, row: Row, scores: Tensor) -> Mapping[str, Any]:
        def answer(*_args: object, **_kwargs: object) -> object:
            if self._place >= 0:
                prediction(self._output).data = scores.clone()
            for _, tensor in named_tensors(self._output):  # ``evaluate`` may have moved the model and its targets
                tensor.data = tensor.data.to(device_of(self._model))
            return self._output

        if self._code.evaluate is not None:
            # Metrics of the code's own may need more than one row.
            with suppress(Exception), replaced_forward(self._model, answer):
                return dict(self._code.evaluate(self._model, self._code.load(self._table(row))))
        return {}


def _targets_in(loaded: Any) -> Any:
    """Return the targets in what ``load`` has made of one row; raises if it has none in the usual places."""
    if isinstance(loaded, Dataset):
        loaded = loaded[0]
    return loaded["labels"] if isinstance(loaded, Mapping) else loaded[1:][-1]


def class_order(column: Column, count: int, row: Row, targets_of: Callable[[Row], Tensor | None]) -> tuple[str, ...]:
    """Return the class for each of the ``count`` numbers that targets have; empty unless each has exactly one class."""
    cells = dict(enumerate(column.classes))
    if column.type in (NUMBER, INTEGER):  # classes that the data has as numbers
        cells = {number: str(number) for number in range(-1, count + 2)}
    found: list[list[str]] = [[] for _ in range(count)]
    for cell, name in cells.items():
        target = targets_of(row | {column.name: cell})
        if target is not None and target.numel() == 1 and float(target) in range(count):
            found[int(target)].append(name)
    return tuple(columns[0] for columns in found) if all(len(columns) == 1 for columns in found) else ()


def are_probabilities(scores: Tensor) -> bool:
    """Whether each row of scores is what a softmax gives."""
    return bool((scores >= 0).all()) and is_close(scores.sum(-1), torch.ones(()))
