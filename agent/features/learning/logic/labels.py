"""The label of a sample: a class, a number, or boxes in the picture's pixels."""

import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypedDict

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import OTHERS, ClassNumbers
from agent.logic.serving.model_answers import CORNERS, DETECTIONS_MAX, SCORE_MIN, Result
from agent.wire.internal.collected_data import CollectionTerms


class LabelledBox(TypedDict):
    """One object in a picture."""

    label: str
    box: list[float]
    """Left, top, right and bottom."""


Label: TypeAlias = str | float | list[LabelledBox]
Task: TypeAlias = Literal["boxes", "class", "value"]
"""What a model answers. A ``value`` is a number, or an answer of unknown meaning."""
Labeller: TypeAlias = Literal["application", "model", "person", "import"]

CLASS_BYTES_MAX: Final = 200
"""A picture's class is the name of a folder."""
CLASSES_SHOWN: Final = 20
_BOXES: Final = 'send a list such as [{"label": "person", "box": [left, top, right, bottom]}] in pixels, or []'


class LabelRules(NamedTuple):
    """What the labels of a data set look like."""

    task: Task
    classes: Sequence[str]
    """Empty: any."""
    column: str


def find_label_rules(terms: CollectionTerms, model: Mapping[str, Any]) -> LabelRules:
    """Combine the operator's settings with what the ``model`` has told about its labels. The settings win."""
    classes, task = terms.classes or model.get("classes", ()), model.get("task", "class")
    if task == "value" and (classes or model.get("has_pictures")):
        task = "class"
    return LabelRules(task, classes, terms.label_column or str(model.get("target", "label")))


def task_of(result: Result) -> Task:
    """Return the kind of label that fits a model's answer."""
    return "boxes" if result.detections is not None else "value" if result.label is None else "class"


def label_of(result: Result, classes: Sequence[str] = (), score_min: float = SCORE_MIN) -> Label | None:
    """Return an answer as a label, without weak boxes and those of other classes; None if it has another form."""
    if result.detections is not None:
        return [
            {"label": name, "box": [round(edge, 1) for edge in detection.box]}
            for detection in result.detections
            if detection.score >= score_min and (name := declared_class(detection.label, classes)) is not None
        ]
    if result.label is not None:
        return declared_class(result.label, classes) or result.label
    return result.value if _is_number(result.value) else None


def checked_label(given: Any, task: Task, classes: Sequence[str], size: tuple[int, int] | None) -> Label:
    """Return a label in its stored form; ``size`` is that of the picture, if the sample is one.

    Raises:
        UsageError: it does not fit. One such label would make the whole data set unreadable for jobs.
    """
    if task == "boxes" and size is not None:
        if not isinstance(given, list) or len(given) > DETECTIONS_MAX:
            raise UsageError(f"the label is not a list of at most {DETECTIONS_MAX} boxes", mend=_BOXES)
        return [_box(box, classes, size) for box in given]
    if task == "value" and size is None and not classes:
        if isinstance(given, bool) or not _is_number(given):
            mend = "send it without quotes, such as 15.4; if the model gives classes, set the dataset's `classes`"
            raise UsageError(f"the label {given!r:.60} is not a number", mend=mend)
        return float(given)
    name = _class(given, classes)
    if size is not None and ("/" in name or name.startswith(".")):
        raise UsageError(f"{name!r} cannot be a class of images", why="its directory cannot have a / or a leading dot")
    return name


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and abs(value) <= sys.float_info.max


_numbers = lru_cache(16)(ClassNumbers)


def declared_class(name: str, classes: Sequence[str]) -> str | None:
    """Return a class as ``classes`` spells it, matched as in a job's data; any class counts if there are none."""
    if not classes:
        return name
    if (number := _numbers(tuple(classes)).number(name)) < 0:
        return None
    return name if classes[number] in (OTHERS, "") else classes[number]


def _class(given: Any, classes: Sequence[str]) -> str:
    name = str(given).strip() if isinstance(given, str | int | float) else ""
    if not name.isprintable() or not 0 < len(name.encode()) <= CLASS_BYTES_MAX:
        raise UsageError(f"{given!r:.60} is not the name of a class")
    if (found := declared_class(name, classes)) is None:
        raise UsageError(
            f"unknown class {name!r}",
            why=f"the classes are {', '.join(classes[:CLASSES_SHOWN])}{', ...' * (len(classes) > CLASSES_SHOWN)}",
            mend="correct it, or list all classes in the dataset's `classes`",
        )
    return found


def _box(given: Any, classes: Sequence[str], size: tuple[int, int]) -> LabelledBox:
    edges = given.get("box") if isinstance(given, dict) and "label" in given else None
    if isinstance(edges, dict):  # as detectors answer at ``ask``
        edges = [edges.get(corner) for corner in CORNERS]
    if not isinstance(edges, list) or len(edges) != len(CORNERS) or not all(map(_is_number, edges)):
        raise UsageError("a box lacks its label or its four numbers", mend=_BOXES)
    if (box := clipped(edges, size)) is None:
        raise UsageError(f"the box {edges} covers no whole pixel of the {size[0]} x {size[1]} image", mend=_BOXES)
    return {"label": _class(given["label"], classes), "box": box}


def clipped(edges: Sequence[float], size: tuple[int, int]) -> list[float] | None:
    """Return the part of a box that is inside the picture; None if that is thinner than a pixel."""
    box = [round(float(min(max(edge, 0), most)), 1) for edge, most in zip(edges, size * 2, strict=True)]
    return box if min(box[2] - box[0], box[3] - box[1]) >= 1 else None
