"""Compares two sets of answers for the same rows."""

from collections.abc import Sequence
from typing import Any, Final

import numpy as np

from agent.features.tables.workers.columns import class_name
from agent.features.tables.workers.predictor import Answers, Predictor
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import ClassNumbers

TOLERANCES: Final = {"float32": 1e-5, "float64": 1e-9}
"""What another order of the same operations may change, relative to a number's size plus the mean size."""
DECIMALS: Final = range(2, 9)
"""To which a file of answers may be rounded."""
_NAME_CLASSES: Final = "--classes names the classes that a file only numbers"


def describe_difference(found: Answers, wanted: Answers, tolerance: float, rounding: float = 0) -> str:
    """Say how many rows differ, with an example; empty if none does. ``wanted`` may lack classes or numbers."""
    is_wrong = np.zeros(len(found.numbers), bool)
    example = "another class"
    if wanted.places.size:
        is_wrong |= (found.places != wanted.places).any(axis=1)
    if wanted.numbers.size:
        usual_size = np.nan_to_num(abs(wanted.numbers), posinf=0).mean(axis=0)
        if found.places.size:  # a rare class needs no more decimals than the others
            usual_size = usual_size.max()
        allowed = tolerance * (abs(wanted.numbers) + usual_size) + rounding
        is_same = (found.numbers == wanted.numbers) | (np.isnan(found.numbers) & np.isnan(wanted.numbers))
        is_off = ~(is_same | (abs(found.numbers - wanted.numbers) <= allowed))
        is_wrong |= is_off.any(axis=1)
        if is_off.any():
            example = f"{found.numbers[is_off][0]:.12g} instead of {wanted.numbers[is_off][0]:.12g}"
    if not is_wrong.any():
        return ""
    return f"{is_wrong.sum()} of {len(is_wrong)} rows differ, for example with {example}"


def compare_with_user(found: Answers, table: Any, predictor: Predictor, given: Sequence[str]) -> str:
    """As ``describe_difference``, for ``Sample.answers``; ``given``: the user's names for the classes."""
    wanted = _read_answers(table, predictor, given, found.numbers.shape[1])
    roundings = (0.5 / 10**count for count in DECIMALS if _is_rounded(wanted.numbers, count))
    return describe_difference(found, wanted, TOLERANCES["float32"], next(roundings, 0))


def check_class_order(headings: Sequence[str], given: Sequence[str]) -> None:
    """Raise ``UsageError`` if the user's probabilities stand below her classes, but in another order."""
    named = [heading.strip() for heading in headings if heading.strip() in given]
    is_default = named == [*map(str, range(len(named)))]  # pandas numbers the columns of an array
    if sorted(named) == sorted(given) and named != [*given] and not is_default:
        raise UsageError(
            "the predictions have the classes in another order",
            why=f"their columns are {','.join(named):.200}",
            mend="give both in the order of the model's classes_",
        )


def _is_rounded(numbers: Any, decimals: int) -> bool:
    is_shown = bool((abs(numbers) >= 10**-decimals).any())
    return is_shown and np.allclose(numbers.round(decimals), numbers, rtol=1e-12, atol=0)


def _read_answers(table: Any, predictor: Predictor, given: Sequence[str], width: int) -> Answers:
    targets = len(predictor.classes)
    places = np.empty((len(table), 0), int)
    if targets and table.shape[1] >= targets and (table.shape[1] != width or width == targets):
        labels = [_find_places(table[:, at], classes, given) for at, classes in enumerate(predictor.classes)]
        if np.min(labels) >= 0:
            places = np.column_stack(labels)
            table = table[:, targets:]
    mend = "give what predict returns, what predict_proba returns, or both in that order, below a line of names"
    try:
        numbers = table.astype(float)
    except (TypeError, ValueError):
        raise UsageError(
            "the predictions have a text that is no class of the model", why=_NAME_CLASSES, mend=mend
        ) from None
    if targets == numbers.shape[1] == width - 1 == 1:  # the probability of the second class
        numbers = np.hstack([1 - numbers, numbers])
    if numbers.shape[1] not in (0, width):
        what = f"each prediction has {numbers.shape[1]} numbers, and the model gives {width}"
        raise UsageError(what, why=_NAME_CLASSES if targets else "", mend=mend)
    return Answers(places, numbers)


def _find_places(labels: Any, classes: Sequence[Any], given: Sequence[str]) -> list[int]:
    places = []
    for names in ([*map(class_name, classes)], given):
        exact = {name: at for at, name in enumerate(names)}
        similar = ClassNumbers(names)
        places = [exact.get(name, similar.number(name)) for name in map(class_name, labels)]
        if min(places) >= 0:
            break
    return places
