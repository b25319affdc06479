"""Finds the class in a model's answer, and compares it with the expected one."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from agent.workers.accuracy.errors import Unmeasurable

CLASS_KEYS = ("class", "label")
_AROUND = re.compile(r"""^[\s"'`*]+|[\s"'`*.!]+$""")
"""Quotes, emphasis and a full stop, which people would not count as part of an answer."""
_TRUTH = {"true": 1.0, "false": 0.0}


@dataclass(frozen=True, slots=True)
class Score:
    """A single score, for the second of two classes."""

    value: float


Prediction = str | int | Score | None
"""A class by its name or number; None: the answer names none."""


def prediction_in(answer: Any) -> Prediction:  # noqa: PLR0911 - one case a form
    """Return the class that an answer of ``/ask`` names for one row.

    Raises:
        Unmeasurable: an answer of this form never names a class.
    """
    match answer:
        case str() | int() | None:
            return answer
        case float():
            return Score(answer) if math.isfinite(answer) else None
        case dict() if key := next((one for one in CLASS_KEYS if one in answer), ""):
            return prediction_in(answer[key])
        case dict() if len(answer) > 1 and all(map(_is_number, answer.values())):
            return str(max(answer, key=answer.__getitem__))
        case [only]:
            return prediction_in(only)
        case [_, *_] if all(map(_is_number, answer)):
            is_finite = not any(map(math.isnan, answer))
            return max(range(len(answer)), key=answer.__getitem__) if is_finite else None
        case [_, *_] if all(isinstance(one, dict) and _is_number(one.get("score")) for one in answer):
            return prediction_in(max(answer, key=lambda one: one["score"]))
    raise Unmeasurable(
        "its answer names no class",
        mend='answer with a text, a class number, one score for each class, or {"label": ...}',
    )


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


def count_right(predictions: Sequence[Prediction], expected: Sequence[str], classes: Sequence[str]) -> int:
    """Count the predictions that are the expected class; ``classes``: the names of the class numbers, if they have any.

    Raises:
        Unmeasurable: the model gives numbers, the data have names, and nothing connects them.
    """
    scores = [one.value for one in predictions if isinstance(one, Score)]
    # Single scores are class numbers, probabilities or logits; only all of them together tell which.
    are_whole = all(one.is_integer() for one in scores)
    threshold = 0.5 if all(0 <= one <= 1 for one in scores) else 0.0
    found = [
        (int(one.value) if are_whole else int(one.value > threshold)) if isinstance(one, Score) else one
        for one in predictions
    ]
    wanted = [*map(_comparable, expected)]
    has_numbers = any(isinstance(one, int) for one in found)
    if has_numbers and not classes and all(isinstance(one, str) for one in wanted):
        raise Unmeasurable(
            "it answers with class numbers, and the data have names",
            mend='list the names in the rollout table, in the order of the numbers: classes = ["no", "yes"]',
        )
    names = dict(enumerate(classes))
    return sum(
        one is not None and _comparable(str(names.get(one, one) if isinstance(one, int) else one)) == want
        for one, want in zip(found, wanted, strict=True)
    )


def _comparable(text: str) -> str | float:
    """Normalize an answer for comparison.

    ``Yes.`` equals ``yes``, and ``1`` equals ``1.0`` and ``true``; ``038.9`` is a code and stays a text.
    """
    plain = " ".join(_AROUND.sub("", text).casefold().split()) or text.strip()
    if re.fullmatch(r"-?(\d{1,15}|(0|[1-9]\d{0,14})\.\d+)", plain):
        return float(plain)
    return _TRUTH.get(plain, plain)
