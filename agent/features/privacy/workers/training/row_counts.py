"""Counts a classifier's answers for a job with DP-SGD, so that one held-out row moves at most one count.

The model gets one row at a time, and what the code remembers of it is undone. Nothing about a row may decide whether
this fails or gives counts: the aggregator chooses the parameters, and could make them overflow for a single person. A
row that fails is in no count. If the job protects persons, one random row of each is counted.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from agent.features.privacy.workers.training.clipped_gradients import unchanged
from agent.features.privacy.workers.training.dp_sgd import ROWS_AT_ONCE
from agent.features.privacy.workers.training.row_samples import ROW_ERRORS, RowSamples
from agent.features.privacy.workers.training.saved_state import SavedState
from agent.logic.bundles.code_bundle import CLASSES_MAX
from agent.wire.mesh_calls import MetricCounts
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.persons import counted_rows
from agent.workers.training.answers.model_call import calling
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.default_loop import device_of, scaled
from agent.workers.training.metric_counting import count_classes
from agent.workers.training.metrics_validation import as_logits
from agent.workers.training.model_outputs import prediction

Answer = tuple[Tensor, str, Tensor]
"""The scores of one row, whether they are ``logits`` or ``probabilities``, and its target."""


def count_rows(
    model: nn.Module, samples: RowSamples, own: Callable[..., Any] | None, example: Callable[[], Any] | None = None
) -> MetricCounts | None:
    """Return the counts; None unless the model gives one class for a made-up row.

    ``own``: the job's ``evaluate``. ``example``: the job's, which stands in if ``load`` keeps no made-up row.

    Raises:
        AttemptFailed: the made-up row changes a buffer or a parameter.
    """

    def answer(inputs: Tensor, targets: Tensor) -> Answer:
        if own is None:
            kind = "values" if targets.is_floating_point() else "logits"
            return prediction(model(scaled(inputs.to(device_of(model))))).cpu(), kind, targets
        found = own(model, TensorDataset(inputs, targets) if samples.is_dataset else (inputs, targets))
        kind = next(name for name in ("logits", "probabilities", "values") if name in found)
        return torch.as_tensor(found[kind]).cpu(), kind, torch.as_tensor(found["targets"]).cpu()

    state, classes = SavedState(model, own), 0
    with unchanged(model), suppress(*ROW_ERRORS):
        inputs, targets = samples.trial or (example()[:1], torch.zeros(1, dtype=torch.int64))  # type: ignore[misc]
        scores, kind, target = answer(inputs.clone(), torch.zeros_like(targets))
        classes = max(2, scores.numel()) if kind != "values" and target.numel() == 1 else 0
    state.restore()
    if not (classes and samples.count):
        return None
    rows = counted_rows(samples.table)
    pairs = (pair for at in range(0, len(rows), ROWS_AT_ONCE) for pair in samples.of(rows[at : at + ROWS_AT_ONCE]))
    return _count_answers((partial(answer, *pair) for pair in pairs), classes, state)


def count_predicted_rows(
    model: nn.Module, predictor: Predictor, table: ColumnTable, made_up: ColumnTable
) -> MetricCounts | None:
    """Like ``count_rows``, for the first answer of ``predict`` that is a class.

    ``predictor`` has been tried on ``made_up``.
    """
    entry = next((candidate for candidate in predictor.entries if candidate.classes), None)
    if entry is None or not table.count:
        return None

    def answer(row: ColumnTable) -> Answer:
        returned = predictor.returned(calling(model), row, [0])
        ((logits, target),) = predictor.scored(returned, row, [0], [entry])
        return logits, "logits", target

    state, first = SavedState(model), made_up.row(0)
    first.reads = table.reads  # other sites are told which columns the code reads
    with suppress(*ROW_ERRORS):
        answer(first)
    state.restore()
    answers = (partial(answer, table.row(row)) for row in table.usable(counted_rows(table)))
    return _count_answers(answers, len(entry.classes), state)


def _count_answers(answers: Iterable[Callable[[], Answer]], classes: int, state: SavedState) -> MetricCounts | None:
    rows = []
    for answer in answers:
        with suppress(*ROW_ERRORS):
            scores, kind, target = answer()
            logits = as_logits(scores.reshape(1, -1), kind).view(1, classes).float()
            if logits.isfinite().all() and (wanted := int(target)) == target and 0 <= wanted < classes:
                rows.append((logits.clone(), torch.tensor([wanted])))
        state.restore()
    if not rows:
        zeros = (0,) * (classes if classes <= CLASSES_MAX else 1)
        return MetricCounts(0, 0.0, 0.0, zeros, zeros, zeros)
    return count_classes([(torch.cat([tensor for tensor, _ in rows]), torch.cat([tensor for _, tensor in rows]))])[1]
