"""Counts a classifier's answers for a job with DP-SGD, so that one held-out row moves at most one count.

The model gets one row at a time, because it might mix them. Nothing about a row may decide whether this fails or gives counts:
the aggregator chooses the parameters, and could make them overflow for a single person. A row that fails is in no count.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from agent.bundles.code_bundle import CLASSES_MAX
from agent.wire.mesh_calls import MetricCounts
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.samples import is_dataset
from agent.workers.training.answers.model_call import calling
from agent.workers.training.answers.predict_evaluation import Predictor
from agent.workers.training.default_loop import count_of, device_of, pairs_of, scaled
from agent.workers.training.metric_counting import count_classes
from agent.workers.training.metrics_validation import as_logits
from agent.workers.training.model_outputs import prediction

Answer = tuple[Tensor, str, Tensor]
"""The scores of one row, whether they are ``logits`` or ``probabilities``, and its target."""


def count_rows(
    model: nn.Module, data: object, own: Callable[..., Any] | None
) -> MetricCounts | None:
    """Return the counts; None unless the model gives one class for a row. ``own``: the job's ``evaluate``.

    Raises:
        AttemptFailed: the data are not ``(inputs, targets)``.
    """

    def answer(inputs: Tensor, targets: Tensor) -> Answer:
        if own is None:
            kind = "values" if targets.is_floating_point() else "logits"
            return prediction(model(scaled(inputs.to(device_of(model))))).cpu(), kind, targets
        found = own(
            model, TensorDataset(inputs, targets) if is_dataset(data) else (inputs, targets)
        )
        kind = next(one for one in ("logits", "probabilities", "values") if one in found)
        return torch.as_tensor(found[kind]).cpu(), kind, torch.as_tensor(found["targets"]).cpu()

    if not (count := count_of(data)):
        return None
    blank, classes = [torch.zeros_like(one) for one in pairs_of(data, slice(1))], 0
    with suppress(Exception):
        scores, kind, target = answer(*blank)
        classes = max(2, scores.numel()) if kind != "values" and target.numel() == 1 else 0
    return _counted(lambda row: answer(*pairs_of(data, slice(row, row + 1))), count, classes)


def count_predicted_rows(
    model: nn.Module, predictor: Predictor, table: ColumnTable
) -> MetricCounts | None:
    """As ``count_rows``, for the first answer of ``predict`` that is a class; ``predictor`` was tried on made-up rows."""
    entry = next((one for one in predictor.entries if one.classes), None)

    def answer(row: int) -> Answer:
        returned = predictor.returned(calling(model), table, [row])
        ((logits, target),) = predictor.scored(returned, table, [row], [entry] if entry else [])
        return logits, "logits", target

    return _counted(answer, table.count, len(entry.classes)) if entry and table.count else None


def _counted(answer: Callable[[int], Answer], count: int, classes: int) -> MetricCounts | None:
    if not classes:
        return None
    rows = []
    for row in range(count):
        with suppress(Exception):
            scores, kind, target = answer(row)
            logits = as_logits(scores.reshape(1, -1), kind).view(1, classes).float()
            if (
                logits.isfinite().all()
                and (wanted := int(target)) == target
                and 0 <= wanted < classes
            ):
                rows.append((logits, torch.tensor([wanted])))
    if not rows:
        zeros = (0,) * (classes if classes <= CLASSES_MAX else 1)
        return MetricCounts(0, 0.0, 0.0, zeros, zeros, zeros)
    return count_classes(
        [(torch.cat([one for one, _ in rows]), torch.cat([one for _, one in rows]))]
    )[1]
