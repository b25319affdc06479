"""Tells whether an application could take a candidate's answer for that of the served version.

More keys, a further class at the end, and another number of boxes keep the contract.
"""

import math
from collections.abc import Iterator
from typing import Any, Final

from agent.features.learning.logic.labels import label_of, task_of
from agent.logic.bundles.cell_values import find_label, trim_label
from agent.logic.serving.model_answers import Form, Result
from agent.logic.serving.predictions import DEPTH_MAX

ITEMS_MAX: Final = 32
"""Items of a list that are compared. Longer lists hold items of one type."""
_TYPES: Final = {dict: "an object", list: "a list", str: "a text", bool: "true or false"}
_TASKS: Final = {"boxes": "boxes", "class": "a class", "value": "a number"}


def difference(served: Result, candidate: Result) -> str:
    """Return how the candidate breaks the contract on one row; empty if it does not. The text has no values."""
    return next(_differences(served, candidate), "")


def _differences(served: Result, candidate: Result) -> Iterator[str]:
    if served.form and candidate.form:
        yield from _of_tensors(served.form, candidate.form)
        yield from _of_values(served.form.answer, candidate.form.answer, (), served, candidate)
    if candidate.problem and not served.problem:
        yield f"its predictions cannot be compared: {candidate.problem}"
    if None not in (label_of(served), label_of(candidate)) and task_of(served) != task_of(candidate):
        yield f"it responds with {_TASKS[task_of(candidate)]} instead of {_TASKS[task_of(served)]}"
    old = served.label or ""
    new = candidate.label or ""
    if old != new and old.casefold() == new.casefold() and served.number is None:
        yield "it writes a class in another letter case"


def _of_tensors(old: Form, new: Form) -> Iterator[str]:
    for before, after in zip(old.columns, new.columns, strict=False):
        if before != after and after in old.columns:
            yield f"it reads the input's columns in another order: {after!r:.60} in place of {before!r:.60}"
    for name, datatype in old.outputs.items():
        if name not in new.outputs:
            yield f"it has no output {name!r:.60}"
        elif new.outputs[name] != datatype:
            yield f"its output {name!r:.60} is {new.outputs[name]} instead of {datatype}"
    old_classes, new_classes = ([*map(trim_label, form.classes)] for form in (old, new))
    if old_classes and new_classes and old_classes != new_classes[: len(old_classes)]:
        yield "it numbers its classes in another order, or lacks one"
    if old.units != new.units:
        yield "its output is on another scale"


def _of_values(old: Any, new: Any, path: tuple[str, ...], served: Result, candidate: Result) -> Iterator[str]:
    if old is None or new is None or len(path) > DEPTH_MAX or not (served.form and candidate.form):
        return
    where = f"{'.'.join(filter(None, path))!r:.100} in its response" if any(path) else "its response"
    before, after = (_TYPES.get(type(value), "a number") for value in (old, new))
    if before != after:
        yield f"{where} is {after} instead of {before}"
    elif isinstance(old, dict):
        # A key such as "reason" may come with only one of the classes.
        may_lack = candidate.label not in (None, served.label) and (any(path) or bool(new.keys() & old.keys()))
        for key, value in old.items():
            shown = "..." if key.casefold() in served.form.cells else key
            if (new_key := find_label(key, new)) is not None:
                yield from _of_values(value, new[new_key], (*path, shown), served, candidate)
            elif not may_lack:
                yield f"{where} lacks the key {shown!r:.60}"
    elif isinstance(old, list):
        # Other lists of code may have any length.
        if (served.form.columns or served.form.classes) and {*map(type, old)} == {*map(type, new)} == {float}:
            yield from _of_scores(old, new, where, len(served.form.classes), len(candidate.form.classes))
        for first, second in zip(old[:ITEMS_MAX], new, strict=False):
            yield from _of_values(first, second, (*path, ""), served, candidate)


def _of_scores(old: list[float], new: list[float], where: str, old_classes: int, new_classes: int) -> Iterator[str]:
    if len(new) - len(old) not in (0, new_classes - old_classes):
        yield f"{where} has {len(new)} numbers instead of {len(old)}"
    are_probabilities = len(old) == old_classes and min(old) >= 0 and math.isclose(sum(old), 1, abs_tol=1e-6)
    if are_probabilities and (min(new) < 0 or max(new) > 1):
        yield f"{where} has scores that are not probabilities"
