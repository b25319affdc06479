"""Counts what ``agent.logic.training.built_in_metrics`` are computed from, on one site's hold-out."""

import math
from collections import Counter
from collections.abc import Iterable

import torch
from torch import Tensor

from agent.logic.bundles.code_bundle import CLASSES_MAX
from agent.logic.training.built_in_metrics import BIN_BITS, with_histogram
from agent.logic.training.code_report_filter import NO_LOSS, NOT_SCORES
from agent.logic.training.trainer_messages import AttemptFailed, Metrics
from agent.wire.mesh_calls import AUC_CLASSES_MAX, MetricCounts

IGNORED = -100
"""The target that PyTorch's cross-entropy skips, such as padding."""
BINS_PER_UNIT = 1024
"""Bins are equally wide in asinh(log-odds): 0.001 near a probability of 0.5, and 0.1 % of large log-odds."""
ELEMENTS_AT_ONCE = 1 << 20
"""Scores that are converted to float64 at a time."""

Blocks = Iterable[tuple[Tensor, Tensor]]
"""Outputs and targets, for some rows each."""
Counted = tuple[Metrics, MetricCounts]
"""The metrics whose mean over sites is that of all rows, for sites that read no counts; and the counts."""


def count_values(blocks: Blocks) -> Counted:
    """Sum the errors of a regression.

    Raises:
        AttemptFailed: there is not one output for each target, or an error is not finite.
    """
    rows, absolute, squared = 0, 0.0, 0.0
    for outputs, targets in blocks:
        if outputs.numel() != targets.numel():
            raise _unfit(outputs, targets, "one value for each target")
        errors = outputs.flatten().double() - targets.flatten()
        rows += len(errors)
        absolute += float(errors.abs().sum())
        squared += float(errors.square().sum())
    _check_finite(squared)
    metrics = (("mae", absolute / rows), ("mse", squared / rows)) if rows else ()
    return metrics, MetricCounts(rows, squared, absolute)


def count_classes(blocks: Blocks) -> Counted:
    """Count the answers of a classifier, whose outputs are logits with the classes in dimension 1.

    Returns:
        Among the metrics ``chance``, the accuracy of the same answers in random order (Cohen 1960, expected
        agreement), which an untrained model reaches however unbalanced the classes are.

    Raises:
        AttemptFailed: the shapes do not fit, a target is no class, or the loss is not finite.
    """
    loss, classes, counts = 0.0, 0, torch.zeros((), dtype=torch.int64)
    histogram: Counter[int] = Counter()
    for block in blocks:
        logits, targets = _rows(*block)
        classes = logits.shape[1]
        size = max(1, ELEMENTS_AT_ONCE // classes)
        for some, wanted in zip(torch.split(logits, size), torch.split(targets, size), strict=True):
            answered, logs = some.argmax(1), some.double().log_softmax(1)
            loss -= float(logs.gather(1, wanted[:, None]).sum())
            _check_finite(loss)
            kinds = (wanted, answered, wanted[answered == wanted])
            counts = counts + torch.stack([labels.bincount(minlength=classes) for labels in kinds])
            if classes <= AUC_CLASSES_MAX:
                keys, times = torch.unique(_keys(logs, wanted), return_counts=True)
                histogram.update(dict(zip(keys.tolist(), times.tolist(), strict=True)))
    if not classes or not (rows := int(counts[0].sum())):
        return (), MetricCounts(0, 0.0)
    actual, predicted, correct = map(tuple, counts.tolist())
    # With a single class every answer counts as equally likely.
    agreement = sum(count * other for count, other in zip(actual, predicted, strict=True)) / rows**2
    chance = 1 / classes if max(actual) == rows else agreement
    metrics = ("accuracy", sum(correct) / rows), ("loss", loss / rows), ("chance", chance)
    if classes > CLASSES_MAX:  # the words of a language model
        actual, predicted, correct = (rows,), (rows,), (sum(correct),)
    return metrics, with_histogram(MetricCounts(rows, loss, 0.0, actual, predicted, correct), histogram)


def _rows(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return logits of shape (rows, classes) and targets of shape (rows,), without ignored ones."""
    if logits.dim() <= 1 or targets.shape != logits.shape[:1] + logits.shape[2:]:
        needed = "scores of shape (rows, classes) and targets of shape (rows,)"
        if logits.numel() == targets.numel():
            needed += "; for several labels a row or for masks, return both flattened from evaluate"
        raise _unfit(logits, targets, needed)
    classes, wanted = logits.shape[1], targets.flatten().long()
    if classes == 1:
        raise _unfit(logits, targets, "a score for each class; return a single logit from your own evaluate")
    is_kept = wanted != IGNORED
    is_class = (wanted >= 0) & (wanted < classes) & (wanted == targets.flatten())
    if not is_class[is_kept].all():
        raise _unfit(logits, targets, f"targets that are whole numbers from 0 to {classes - 1}")
    logits = logits.movedim(1, -1).reshape(-1, classes)
    return (logits, wanted) if is_kept.all() else (logits[is_kept], wanted[is_kept])


def _keys(logs: Tensor, targets: Tensor) -> Tensor:
    """Return the histogram's key for each row and class; with two classes, only the second class has keys."""
    # log(1 - p) loses its digits for the most likely class, so there the others are summed.
    top = logs.argmax(1, keepdim=True)
    of_others = logs.scatter(1, top, -math.inf).logsumexp(1, keepdim=True)
    odds = logs - (-logs.exp()).log1p().scatter(1, top, of_others)
    middle = 1 << BIN_BITS - 1
    bins = (odds.asinh() * BINS_PER_UNIT).floor().clamp(-middle, middle - 1).long() + middle
    classes = torch.arange(logs.shape[1])
    keys: Tensor = ((2 * classes + (targets[:, None] == classes)) << BIN_BITS) + bins
    return keys[:, 1:] if len(classes) == 2 else keys  # noqa: PLR2004 - binary


def _check_finite(loss: float) -> None:
    if not math.isfinite(loss):
        raise AttemptFailed(NO_LOSS, summary=NO_LOSS)


def _unfit(outputs: Tensor, targets: Tensor, needed: str) -> AttemptFailed:
    return AttemptFailed(
        NOT_SCORES,
        why=f"the outputs have shape {list(outputs.shape)} and the targets {list(targets.shape)}",
        mend=f"the built-in metrics need {needed}",
        summary=NOT_SCORES,
    )
