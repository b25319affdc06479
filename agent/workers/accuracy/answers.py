"""Finds the class in a model's answer, and compares it with the expected one."""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import NAME_THE_FIELD, field_of
from agent.logic.serving.predictions import find_prediction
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


def prediction_reader(
    expected: Sequence[str], field: str = "", keys: Sequence[str] = CLASS_KEYS
) -> Callable[[Any], Prediction]:
    """Return a function that finds the class in an answer of ``/ask`` for one row, or raises ``Unmeasurable``.

    Of an object, ``field`` counts, or else the first of ``keys`` that it has.
    """
    classes = {*map(_comparable, expected)}

    # In {"spam": 0.1, "ham": 0.9}, a target named "spam" is one class among several.
    keys = [key for key in keys if key in CLASS_KEYS or _comparable(key) not in classes]

    def read(answer: Any) -> Prediction:
        try:
            part = None if answer is None else _preferred(field_of(answer, field), keys)
            found = find_prediction(part, {}, lambda key: _comparable(key) in classes)
        except UsageError as error:
            raise Unmeasurable("its prediction names no class", why=error.what, mend=error.mend) from None
        if found.label is not None:
            return found.label if found.number is None else found.number
        if isinstance(part, dict) and isinstance(found.value, float):
            raise Unmeasurable("its prediction names no class", why="its number may be no score", mend=NAME_THE_FIELD)
        return Score(found.value) if isinstance(found.value, float) else found.value

    return read


def _preferred(answer: Any, keys: Sequence[str]) -> Any:
    match answer:
        case [only]:
            return _preferred(only, keys)
        case dict() if found := [name for key in keys for name in answer if name.casefold() == key.casefold()]:
            return _preferred(answer[found[0]], CLASS_KEYS)
    return answer


def count_right(predictions: Sequence[Prediction], expected: Sequence[str], classes: Sequence[str]) -> int:
    """Count the predictions that are the expected class; ``classes``: the names of the class numbers, if they have any.

    Raises:
        Unmeasurable: the model gives numbers, the data have names, and nothing connects them.
    """
    scores = [prediction.value for prediction in predictions if isinstance(prediction, Score)]
    # Single scores are class numbers, probabilities or logits; only all of them together tell which.
    are_whole = all(score.is_integer() for score in scores)
    threshold = 0.5 if all(0 <= score <= 1 for score in scores) else 0.0
    found = [
        (int(prediction.value) if are_whole else int(prediction.value > threshold))
        if isinstance(prediction, Score)
        else prediction
        for prediction in predictions
    ]
    wanted = [*map(_comparable, expected)]
    has_numbers = any(isinstance(answer, int) for answer in found)
    if has_numbers and not classes and all(isinstance(target, str) for target in wanted):
        raise Unmeasurable(
            "it responds with class numbers, and the data have names",
            mend='list the names in the rollout table, in the order of the numbers: classes = ["no", "yes"]',
        )
    names = dict(enumerate(classes))
    return sum(
        answer is not None
        and _comparable(str(names.get(answer, answer) if isinstance(answer, int) else answer)) == want
        for answer, want in zip(found, wanted, strict=True)
    )


def _comparable(text: str) -> str | float:
    """Normalize an answer for comparison.

    ``Yes.`` equals ``yes``, and ``1`` equals ``1.0`` and ``true``; ``038.9`` is a code and stays a text.
    """
    plain = " ".join(_AROUND.sub("", text).casefold().split()) or text.strip()
    if re.fullmatch(r"-?(\d{1,15}|(0|[1-9]\d{0,14})\.\d+)", plain):
        return float(plain)
    return _TRUTH.get(plain, plain)
