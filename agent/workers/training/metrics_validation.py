"""Checks what a job's ``evaluate`` returns, so that its author is told what is wrong."""

import math
from collections.abc import Mapping

import torch
from torch import Tensor, nn

from agent.logic.bundles.code_bundle import WORD_CHARS_MAX
from agent.logic.training.built_in_metrics import NAMES
from agent.logic.training.code_report_filter import METRICS_MAX, NO_METRICS
from agent.logic.training.trainer_messages import AttemptFailed, CheckReply, Metrics
from agent.wire.mesh_calls import MetricCounts
from agent.workers.training.metric_counting import count_classes, count_values

EXAMPLE = 'return a dict from evaluate, such as {"logits": model(inputs), "targets": labels} or {"dice": 0.9}'
OUTPUTS = ("logits", "probabilities", "values")
OWN_MAX = METRICS_MAX - 3
"""Metrics that the code may report beside the built-in metrics, three of which are sent as numbers too."""
DIFFERENCE_MAX = 0.02
"""Share by which a metric of the same model may differ: other hardware rounds differently, and so turns some answers.
"""
SUM_ERROR_MAX = 0.02
"""Probabilities in bfloat16 have 8 bits."""
PROBABILITY_LEAST = 1e-45
"""The smallest float32 stands for 0, whose loss would be infinite."""


def results(found: object) -> tuple[Metrics, MetricCounts | None]:
    """Return the metrics, and counts if ``found`` has targets and the model's outputs for them.

    Raises:
        AttemptFailed: see ``numbers``; or the outputs do not fit the targets.
    """
    if not isinstance(found, Mapping) or not _has_rows(found.get("targets")):
        return numbers(found), None
    kinds = [kind for kind in OUTPUTS if kind in found]
    if len(kinds) != 1:
        raise _refused(f"evaluate returns targets, but not exactly one of {', '.join(OUTPUTS)}")
    (kind,) = kinds
    own = {name: figure for name, figure in found.items() if name not in (kind, "targets")}
    if taken := [name for name in own if name in (*NAMES, "chance")]:
        raise _refused(f"evaluate returns targets and {taken[0]!r}, which is the name of a built-in metric")
    if len(own) > OWN_MAX:
        raise _refused(f"evaluate returns targets and {len(own)} metrics; {OWN_MAX} are allowed")
    outputs, targets = (torch.as_tensor(found[key]).detach().cpu() for key in (kind, "targets"))
    if kind == "values":
        metrics, counts = count_values([(outputs, targets)])
    else:
        is_column = targets.shape[1:] == (1,) and outputs.dim() <= targets.dim()
        metrics, counts = count_classes([(as_logits(outputs, kind), targets[:, 0] if is_column else targets)])
    return (*metrics, *numbers(own)), counts


def differing(figures: Metrics, others: Metrics) -> str | None:
    """Return the name of the first figure that ``others`` lacks or does not reach within ``DIFFERENCE_MAX``."""
    known = dict(others)
    for name, value in figures:
        if name != "chance" and not math.isclose(value, known.get(name, math.nan), rel_tol=DIFFERENCE_MAX):
            return name
    return None


def compared(figures: Metrics, of_file: Metrics) -> CheckReply:
    """Judge an exported file by its metrics, beside those of the model."""
    if (name := differing(figures, of_file)) is None:
        return CheckReply(bool(figures))
    own, other = (tuple(metric for metric in some if metric[0] == name) for some in (figures, of_file))
    return CheckReply(False, own, other)


def _has_rows(value: object) -> bool:
    return isinstance(value, list | tuple) or getattr(value, "ndim", 0) > 0


def as_logits(scores: Tensor, kind: str) -> Tensor:
    """Return a logit for each class; a single score is that of the second of two classes."""
    is_single = scores.shape[1:] in ((), (1,))
    if kind == "logits":
        return nn.functional.pad(scores.reshape(-1, 1).double(), (1, 0)) if is_single else scores
    scores = scores.double()
    if is_single:
        scores = torch.stack([1 - scores.flatten(), scores.flatten()], 1)
    if (scores < 0).any() or ((scores.sum(1) - 1).abs() > SUM_ERROR_MAX).any():
        raise _refused("evaluate returns probabilities that are not from 0 to 1, or do not add up to 1")
    return scores.clamp(min=PROBABILITY_LEAST).log()


def numbers(found: object) -> Metrics:
    """Return names and numbers; those that are not finite, as the AUC of a single class, are left out.

    Raises:
        AttemptFailed: ``found`` is not a dict of a few names and numbers.
    """
    if not isinstance(found, Mapping):
        raise _refused(f"evaluate returns {_kind(found)}")
    if len(found) > METRICS_MAX:
        raise _refused(f"evaluate returns {len(found)} metrics; {METRICS_MAX} are allowed")
    metrics = []
    for name, value in found.items():
        if not isinstance(name, str) or not 0 < len(name) <= WORD_CHARS_MAX:
            raise _refused(f"{name!r} is not a valid name for a metric: it needs 1 to {WORD_CHARS_MAX} letters")
        try:
            number = float(value)
        except (TypeError, ValueError, RuntimeError, OverflowError):
            raise _refused(f"evaluate returns {_kind(value)} as {name!r}, and not a number") from None
        if math.isfinite(number):
            metrics.append((name, number))
    return tuple(metrics)


def _kind(value: object) -> str:
    return "nothing" if value is None else f"a value of type {type(value).__name__}"


def _refused(what: str) -> AttemptFailed:
    return AttemptFailed(what, mend=EXAMPLE, summary=NO_METRICS)
