"""Reads an answer as one prediction that a label can confirm. The accuracy gate and learning both use this.

A stream passes an answer of unknown form on as it is. Here it is unwrapped, or else refused with advice.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS, ClassNumbers
from agent.logic.serving.model_answers import NAME_THE_FIELD, Result, field_of, read_answer

DEPTH_MAX: Final = 16
"""Lists and objects around a prediction. Real answers have two or three."""
_LIST_CLASSES: Final = "list the `classes` in the model's order"


def read_prediction(
    value: Any,
    labels: Mapping[int, str] | None = None,
    *,
    may_have_boxes: bool = False,
    field: str = "",
    classes: Sequence[str] = (),
) -> Result:
    """Return boxes, a class by its name, a number or nothing as ``value``, or else a ``problem``.

    ``labels`` are the model's own names for its class numbers. Without them, the user's ``classes`` name these.
    """
    classes = [name for name in classes if name not in (OTHERS, "")]
    names = labels or dict(enumerate(classes))
    try:
        found = find_prediction(
            field_of(value, field), names, lambda key: key in names.values(), may_have_boxes=may_have_boxes
        )
    except UsageError as error:
        return Result(problem=str(error))
    if isinstance(found.value, list):
        # A new class is listed before the served version has a score for it.
        if len(found.value) <= len(names):
            return found
        return Result(problem=f"the response has {len(found.value)} numbers; {_LIST_CLASSES}, or {NAME_THE_FIELD}")
    number = found.value if found.number is None else found.number
    if not isinstance(number, int | float):
        return found
    # With the classes 1 to 5, the answer 2 means that class, and not the third.
    if not labels and (place := ClassNumbers(classes).number(str(number))) >= 0:
        return replace(found, label=classes[place], number=None)
    return found if found.label is not None else _of_number(number, names)


def _of_number(number: float, names: Mapping[int, str]) -> Result:
    if not names:
        return Result(label=str(number) if isinstance(number, bool) else None, value=number)
    if not isinstance(number, int) and names.keys() == {0, 1} and 0 <= number <= 1:
        return replace(_of_scores([1 - number, number], names), value=number)
    if number in names:
        return Result(label=names[int(number)], value=number, number=int(number))
    return Result(problem=f"the response is neither a class's number nor a probability; {_LIST_CLASSES}")


def find_prediction(
    value: Any, labels: Mapping[int, str], is_class: Callable[[str], bool], *, may_have_boxes: bool = False
) -> Result:
    """Return the boxes, the class or the single value in an answer. ``value`` is a list only for bare scores.

    Raises:
        UsageError: it has none, or several. The text has no part of the answer.
    """
    for _ in range(DEPTH_MAX):
        found = Result()
        with suppress(UsageError):  # scores with NaN
            found = read_answer(value, labels, may_have_boxes=may_have_boxes)
        match value:
            case _ if found.detections is not None:
                return found
            case [only]:
                value = only
            case {"class": str(first), "label": str(second)} if first != second:
                break
            case _ if found.label is not None:
                return replace(found, value=None)
            case None | int() | float():
                return found if not isinstance(value, float) or math.isfinite(value) else Result()
            case [_, *_] if all(isinstance(score, int | float) for score in value):
                return _of_scores(value, labels)
            case _:
                value = _inner(value, labels, is_class)
    raise _unclear()


def _inner(value: Any, labels: Mapping[int, str], is_class: Callable[[str], bool]) -> Any:
    """Return the only part of an answer that can hold the prediction."""
    with suppress(LookupError, TypeError, ValueError):
        match value:
            case {"class": inner} | {"label": inner}:
                return inner
            case {"labels": [str(), *_] as names, "scores": list(scores)}:  # zero-shot classification
                return [{"label": name, "score": score} for name, score in zip(names, scores, strict=True)]
            case [{"class": _}, *_]:
                return max(value, key=lambda entry: entry["score"])
            case dict() if len(value) == 1:
                ((key, inner),) = value.items()
                if key not in labels.values() or not isinstance(inner, int | float):
                    return inner
                (other,) = {*labels.values()} - {key}  # {"fraud": 0.1} rates that class, wherever it is listed
                if 0 <= inner <= 1:
                    return {other: 1.0 - inner, key: float(inner)}
            case dict() if any(map(is_class, value)) and all(
                type(field) in (int, float, bool) for field in value.values()
            ):
                return max(value, key=value.__getitem__)
    raise _unclear()


def _unclear() -> UsageError:
    return UsageError("the response is not one class, number or list of boxes", mend=NAME_THE_FIELD)


def _of_scores(scores: list[float], labels: Mapping[int, str]) -> Result:
    if any(map(math.isnan, scores)):
        return Result()
    best = scores.index(max(scores))
    confidence = None
    with suppress(UsageError):  # an infinite score
        confidence = read_answer([scores], labels, may_have_boxes=False).confidence
    return Result(None, labels.get(best, str(best)), confidence, scores, number=best)
