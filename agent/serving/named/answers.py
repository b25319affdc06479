"""Names the numbers of a model's output: the probabilities of classes, or values in the units of their columns."""

import math
from collections.abc import Sequence
from typing import Any

from agent.foundation.errors import AtollError, UsageError
from agent.serving.named.model_names import Prediction

DIGITS = 7
"""Those of float32."""


def named_answer(prediction: Prediction, scores: Sequence[float]) -> dict[str, Any]:
    """Return the answer for one row.

    Raises:
        UsageError: the model has no answer for it.
        AtollError: the output is not what the note says.
    """
    # A logit of minus infinity rules out its class.
    if not all(one < math.inf for one in scores) or max(scores, default=0) == -math.inf:
        raise UsageError(
            "the model's answer is not a number",
            why="a value is probably far outside of what it was trained on",
        )
    classes = prediction.classes
    if classes and len(classes) == (2 if len(scores) == 1 else len(scores)):
        found = _probabilities(scores, is_logits=prediction.is_logits)
        return {
            "class": classes[found.index(max(found))],
            "probabilities": dict(zip(classes, map(_rounded, found), strict=True)),
        }
    if len(prediction.values) != len(scores):
        raise AtollError("the model's output does not fit the names in its file")
    pairs = zip(prediction.values, scores, strict=True)
    return {one.column: _rounded(one.scale * score + one.offset) for one, score in pairs}


def _probabilities(scores: Sequence[float], *, is_logits: bool) -> list[float]:
    if len(scores) == 1:
        scores = [0 if is_logits else 1 - scores[0], scores[0]]
    if not is_logits:
        return list(scores)
    most = max(scores)
    raised = [math.exp(one - most) for one in scores]
    total = sum(raised)
    return [one / total for one in raised]


def _rounded(number: float) -> float:
    return float(f"{number:.{DIGITS}g}")
