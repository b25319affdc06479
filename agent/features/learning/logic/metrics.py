"""The measures of a model's quality. Each is a mean of ratios of totals, and the totals of samples can be added up."""

import math
from collections import defaultdict
from collections.abc import Iterable
from statistics import fmean
from typing import Final, TypeAlias

from agent.features.learning.logic.disagreements import unmatched
from agent.features.learning.logic.labels import Label, Task
from agent.logic.catalog.rollout_metrics import METRICS

Totals: TypeAlias = dict[str, float]
"""``labels``, ``answers`` and ``hits``, also as ``hits:CLASS`` and so on; ``pictures``; ``error`` and ``squared``."""
Ratio: TypeAlias = tuple[str, tuple[str, ...]]
"""The key of a total, and those by whose mean it is divided."""

ERROR_MAX: Final = 1e50
"""Keeps the variance of squared errors finite."""


def metric_for(task: Task, named: str = "") -> str | None:
    """Return the metric that the user has named, or the default; None if it does not fit this kind of labels."""
    if not named:
        return METRICS[task][0]
    if named in METRICS[task]:
        return named
    return None


def is_error(metric: str) -> bool:
    """Whether lower values are better."""
    return metric in METRICS["value"]


def totals_of(answer: Label | None, label: Label, weight: float = 1.0) -> Totals:
    """Return what one sample adds. An answer of another kind misses a class or box, and adds nothing for a number."""
    totals: Totals = defaultdict(float)
    if isinstance(label, str):
        labels = [label]
        answers = [answer] if isinstance(answer, str) else []
        missed = [label] * (answer != label)
    elif isinstance(label, list):
        boxes = answer if isinstance(answer, list) else []
        _, missed_boxes = unmatched(boxes, label)
        labels = [box["label"] for box in label]
        answers = [box["label"] for box in boxes]
        missed = [box["label"] for box in missed_boxes]
        totals["pictures"] = weight
    elif isinstance(answer, int | float):
        error = min(abs(answer - label), ERROR_MAX)
        return {"labels": weight, "error": weight * error, "squared": weight * error**2}
    else:
        return {}
    hits = labels.copy()
    for name in missed:
        hits.remove(name)
    for kind, names in (("labels", labels), ("answers", answers), ("hits", hits)):
        for name in names:
            totals[kind] += weight
            totals[f"{kind}:{name}"] += weight
    return dict(totals)


def added(parts: Iterable[Totals]) -> Totals:
    """Return the sum of totals."""
    totals: Totals = defaultdict(float)
    for part in parts:
        for key, amount in part.items():
            totals[key] += amount
    return dict(totals)


def by_class(totals: Totals, kind: str = "labels") -> dict[str, float]:
    """Return the ``labels``, ``answers`` or ``hits`` of each class that has any."""
    return {key[len(kind) + 1 :]: amount for key, amount in totals.items() if amount and key.startswith(f"{kind}:")}


def recalls(totals: Totals) -> dict[str, float]:
    """Return the recall of each class that is among the labels."""
    return {name: totals.get(f"hits:{name}", 0) / count for name, count in by_class(totals).items()}


def precisions(totals: Totals) -> dict[str, float]:
    """Return the precision of each class that is among the answers."""
    return {name: totals.get(f"hits:{name}", 0) / count for name, count in by_class(totals, "answers").items()}


def ratios(metric: str, totals: Totals) -> list[Ratio]:
    """Return the ratios whose mean is the metric, or its square for ``rmse``. Classes without a label are left out."""
    if "pictures" in totals:
        return [("hits", ("labels", "answers"))]
    if metric == "balanced_accuracy":
        return [(f"hits:{name}", (f"labels:{name}",)) for name in by_class(totals)]
    if metric == "f1":
        return [(f"hits:{name}", (f"labels:{name}", f"answers:{name}")) for name in by_class(totals)]
    return [({"accuracy": "hits", "mae": "error", "rmse": "squared"}[metric], ("labels",))]


def value(metric: str, totals: Totals) -> float | None:
    """Return the metric; None if there is nothing to compute it from."""
    shares = []
    for numerator_key, divisor_keys in ratios(metric, totals):
        divisor = fmean(totals.get(key, 0) for key in divisor_keys)
        if divisor:
            shares.append(totals.get(numerator_key, 0) / divisor)
    if not shares:
        return None
    mean = fmean(shares)
    if metric == "rmse":
        return math.sqrt(mean)
    return mean
