"""Makes the answers for rows: from what the job's ``predict`` returns, or from the scores of a model without one."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from itertools import chain
from operator import getitem, gt
from typing import Any

from agent.foundation.errors import AtollError, UsageError
from agent.logic.bundles.cell_values import TRUTH
from agent.logic.serving.datatypes import LARGE_VALUE
from agent.logic.serving.named.answer_columns import AnswerColumns, first_answer
from agent.logic.serving.named.model_names import BOOLEAN, INTEGER, NUMBER, Entry, ModelNames, Prediction

_WriteNumbers = Callable[[Sequence[float]], list[float]]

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


def type_class(name: str, class_type: str) -> Any:
    """Return a class in this ``ModelNames.class_type``; raise ``AtollError`` if it has another one."""
    try:
        if class_type == BOOLEAN:
            return bool(TRUTH[name.lower()])
        return {INTEGER: int, NUMBER: float}.get(class_type, str)(name)
    except (KeyError, ValueError):
        raise AtollError(UNFIT) from None


def name_class(label: object) -> str:
    """Return the key of a class in ``probabilities``; the inverse of ``type_class``."""
    if isinstance(label, float) and label.is_integer():
        return str(int(label))
    return str(label)


def type_classes(names: ModelNames, answers: AnswerColumns) -> AnswerColumns:
    """Give the answered classes the type that the note names."""
    for key in answers.keys() & names.class_keys if names.class_type else ():
        labels = {name: type_class(name, names.class_type) for name in {*answers[key]}}
        answers[key] = [*map(labels.__getitem__, answers[key])]
    return answers


def flat(value: Any) -> list[Any]:
    """Return the elements of nested lists."""
    return [element for part in value for element in flat(part)] if isinstance(value, list) else [value]


def predicted_answer(entries: Sequence[Entry], values: Sequence[Any]) -> dict[str, Any]:
    """Return the answer for one row; ``values``: its part of each entry, as in JSON.

    Raises:
        UsageError: the model has no answer for it.
        AtollError: the values are not what the entries say.
    """
    return first_answer(_name_entries(entries, [[value] for value in values]))


def predicted_answers(
    entries: Sequence[Entry], outputs: Sequence[list[Any]], *, keeps_digits: bool = False
) -> AnswerColumns:
    """As ``predicted_answer``, for all rows of each entry."""
    try:
        return _name_entries(entries, outputs, keeps_digits=keeps_digits)
    except AtollError:
        for values in zip(*outputs, strict=True):  # the first wrong row decides which error it is
            predicted_answer(entries, values)
        raise


def _name_entries(
    entries: Sequence[Entry], outputs: Sequence[list[Any]], *, keeps_digits: bool = False
) -> AnswerColumns:
    answers: AnswerColumns = {}
    try:
        for entry, values in zip(entries, outputs, strict=True):
            inner = answers
            for name in entry.path[:-1]:
                inner = inner.setdefault(name, {})
            if keeps_digits and not entry.classes:
                _check_scores(values, 1)
                inner[entry.path[-1]] = values
            else:
                inner[entry.path[-1]] = _name_entry(entry, values)
    except (AttributeError, LookupError, TypeError, ValueError):
        raise AtollError(UNFIT) from None
    # A classifier answers in one form, with or without ``predict``.
    is_classifier = len(entries) == 1 and entries[0].is_probabilities and entries[0].classes
    return answers.popitem()[1] if is_classifier else answers


def _name_entry(entry: Entry, values: list[Any]) -> Any:
    if not entry.classes:
        return _finite(values)
    if not entry.is_probabilities:
        return _named(entry, _finite(values))
    scores = [*chain.from_iterable(values)] if isinstance(values[0], list) else values
    return named_answers(Prediction(0, entry.classes), _finite(scores), len(values))


def _named(entry: Entry, value: Any) -> Any:
    if isinstance(value, list):
        return [_named(entry, child) for child in value]
    number = entry.classes.index(value) if isinstance(value, str) else value
    if number < 0:
        raise IndexError(number)
    return entry.classes[number]


def _finite(value: Any) -> Any:
    """Return the value with its floats rounded; raises ``UsageError`` if one is not finite."""
    if isinstance(value, list):
        types = {*map(type, value)}
        if types <= {bool, int}:
            return value  # a mask may have a million values
        if types == {float} and math.isfinite(sum(value)):
            return _round_all(value)
        return [_finite(child) for child in value]
    if isinstance(value, dict):
        return {name: _finite(child) for name, child in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        raise _not_a_number()
    return _round_all([value])[0] if isinstance(value, float) else value


def _not_a_number() -> UsageError:
    return UsageError(
        "the model's prediction is not a number", why="a value is probably far outside of what it was trained on"
    )


def named_answer(prediction: Prediction, scores: Sequence[float]) -> dict[str, Any]:
    """Return the answer for one row.

    Raises:
        UsageError: the model has no answer for it.
        AtollError: the output is not what the note says.
    """
    return first_answer(named_answers(prediction, scores, 1))


def named_answers(
    prediction: Prediction, scores: Sequence[float], count: int, *, keeps_digits: bool = False
) -> AnswerColumns:
    """As ``named_answer``; ``scores`` has those of ``count`` rows, one row after the other."""
    width = len(scores) // count
    classes = prediction.classes
    has_classes = bool(classes) and len(classes) == (2 if width == 1 else width)
    if not has_classes and len(prediction.values) != width:
        _check_scores(scores[:width], width)
        raise AtollError(UNFIT)
    _check_scores(scores, width)
    write: _WriteNumbers = _round_all if has_classes else _round_small
    if keeps_digits:
        write = list
    if has_classes:
        return _name_classes(classes, _probabilities(scores, width, is_logits=prediction.is_logits), write)
    return {
        term.column: write([term.scale * score + term.offset for score in scores[place::width]])
        for place, term in enumerate(prediction.values)
    }


def _check_scores(scores: Sequence[float], width: int) -> None:
    if math.isfinite(sum(scores)):
        return
    # A logit of minus infinity rules out its class.
    if not all(score < math.inf for score in scores) or -math.inf in map(max, _split_rows(scores, width)):
        raise _not_a_number()


def _name_classes(classes: Sequence[str], probabilities: Sequence[float], write: _WriteNumbers) -> AnswerColumns:
    width = len(classes)
    if width == 2:  # noqa: PLR2004 - the usual case needs only one comparison for a row
        best = [*map(gt, probabilities[1::2], probabilities[::2])]
    else:
        best = [row.index(max(row)) for row in _split_rows(probabilities, width)]
    written = write(probabilities)
    return {
        "class": [classes[number] for number in best],
        "probabilities": {name: written[place::width] for place, name in enumerate(classes)},
    }


def _split_rows(scores: Sequence[float], width: int) -> Iterator[tuple[float, ...]]:
    return zip(*[iter(scores)] * width, strict=True)


def _probabilities(scores: Sequence[float], width: int, *, is_logits: bool) -> Sequence[float]:
    if width == 1:
        scores = [each for score in scores for each in (0 if is_logits else 1 - score, score)]
        width = 2
    if not is_logits:
        return scores
    return [*chain.from_iterable(map(_softmax, _split_rows(scores, width)))]


def _softmax(logits: Sequence[float]) -> list[float]:
    most = max(logits)
    raised = [math.exp(logit - most) for logit in logits]
    total = sum(raised)
    return [power / total for power in raised]


def _round_all(numbers: Sequence[float]) -> list[float]:
    written = (f"%.{DIGITS}g " * len(numbers)) % tuple(numbers)
    return [*map(float, written.split())]


def _round_small(numbers: Sequence[float]) -> list[float]:
    """Seven digits would round a time in seconds since 1970 to a quarter of an hour."""
    rounded = _round_all(numbers)
    if min(rounded) > -LARGE_VALUE and max(rounded) < LARGE_VALUE:
        return rounded
    return [
        float(number) if abs(short) >= LARGE_VALUE else short for number, short in zip(numbers, rounded, strict=True)
    ]
