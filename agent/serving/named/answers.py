"""Makes the answer for a row: from what the job's ``predict`` returns, or from the scores of a model without one."""

import math
from collections.abc import Sequence
from functools import reduce
from operator import getitem
from typing import Any

from agent.bundles.cell_values import TRUTH
from agent.foundation.errors import AtollError, UsageError
from agent.serving.named.model_names import Entry, ModelNames, Prediction

DIGITS = 7
"""The significant digits of float32."""
UNFIT = "the model's output does not fit the names in its file"
# The conversions of ``ModelNames.template``.
AS_BOOLEAN, AS_INTEGER = "class as boolean", "class as integer"
CONFIDENCE = "confidence"
"""The probability of the answered class."""


def inherited_answer(names: ModelNames, own: Any) -> Any:
    """Return a row's answer in the form of the version that the model replaces.

    Raises:
        AtollError: the answer is not what the note says.
    """
    whole: dict[str, Any] = {}
    try:
        for path, how, source in names.fields:
            value = reduce(getitem, source, own)
            if how == CONFIDENCE:
                value = max(value.values())
            elif how in (AS_BOOLEAN, AS_INTEGER):
                value = whole_number(value) if how == AS_INTEGER else bool(whole_number(value))
            *outer, key = "", *path
            reduce(lambda inner, name: inner.setdefault(name, {}), outer, whole)[key] = value
    except (AttributeError, LookupError, TypeError, ValueError):
        raise AtollError(UNFIT) from None
    return whole.get("", own)


def with_own_keys(names: ModelNames, own: Any) -> Any:
    """Return ``inherited_answer``, followed by those of the model's own keys that fit beside it."""
    answer = inherited_answer(names, own)
    if not names.has_room_for_own_keys or not isinstance(own, dict):
        return answer
    return answer | {key: value for key, value in own.items() if key not in answer}


def whole_number(name: str) -> int | None:
    """Return the number that a class such as ``7`` or ``true`` stands for; None for other classes."""
    try:
        return int(TRUTH.get(name.lower(), name))
    except ValueError:
        return None


def flat(value: Any) -> list[Any]:
    """Return the elements of nested lists."""
    return [element for part in value for element in flat(part)] if isinstance(value, list) else [value]


def predicted_answer(entries: Sequence[Entry], values: Sequence[Any]) -> dict[str, Any]:
    """Return the answer for one row; ``values``: its part of each entry, as in JSON.

    Raises:
        UsageError: the model has no answer for it.
        AtollError: the values are not what the entries say.
    """
    answer: dict[str, Any] = {}
    try:
        for entry, value in zip(entries, values, strict=True):
            inner = answer
            for name in entry.path[:-1]:
                inner = inner.setdefault(name, {})
            inner[entry.path[-1]] = _named(entry, _finite(value))
    except (AttributeError, LookupError, TypeError, ValueError):
        raise AtollError(UNFIT) from None
    # A classifier answers in one form, with or without ``predict``.
    is_classifier = len(entries) == 1 and entries[0].is_probabilities
    return answer.popitem()[1] if is_classifier else answer


def _named(entry: Entry, value: Any) -> Any:
    if not entry.classes:
        return value
    if entry.is_probabilities:
        scores = value if isinstance(value, list) else [value]
        return named_answer(Prediction(0, entry.classes), scores)
    if isinstance(value, list):
        return [_named(entry, one) for one in value]
    number = entry.classes.index(value) if isinstance(value, str) else value
    if number < 0:
        raise IndexError(number)
    return entry.classes[number]


def _finite(value: Any) -> Any:
    """Return the value with its floats rounded; raises ``UsageError`` if one is not finite."""
    if isinstance(value, list) and {*map(type, value)} <= {bool, int}:
        return value  # a mask may have a million values
    if isinstance(value, list):
        return [_finite(one) for one in value]
    if isinstance(value, dict):
        return {name: _finite(one) for name, one in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        raise _not_a_number()
    return _rounded(value) if isinstance(value, float) else value


def _not_a_number() -> UsageError:
    return UsageError(
        "the model's answer is not a number", why="a value is probably far outside of what it was trained on"
    )


def named_answer(prediction: Prediction, scores: Sequence[float]) -> dict[str, Any]:
    """Return the answer for one row.

    Raises:
        UsageError: the model has no answer for it.
        AtollError: the output is not what the note says.
    """
    # A logit of minus infinity rules out its class.
    if not all(one < math.inf for one in scores) or max(scores, default=0) == -math.inf:
        raise _not_a_number()
    classes = prediction.classes
    if classes and len(classes) == (2 if len(scores) == 1 else len(scores)):
        found = _probabilities(scores, is_logits=prediction.is_logits)
        return {
            "class": classes[found.index(max(found))],
            "probabilities": dict(zip(classes, map(_rounded, found), strict=True)),
        }
    if len(prediction.values) != len(scores):
        raise AtollError(UNFIT)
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
