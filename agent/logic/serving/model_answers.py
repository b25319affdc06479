"""Reads the answer of any model as detections, a class or a plain value. See ``docs/reference/answers.md``."""

import dataclasses
import math
import struct
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import fmean
from typing import Any, Final, TypeAlias

from agent.foundation.errors import Unreachable, UsageError
from agent.logic.serving.datatypes import ARRAY_CODES
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import PYTHON, Signature
from agent.logic.serving.named.answers import name_class, named_answer, predicted_answer
from agent.logic.serving.named.model_names import KNOWN_MAX, Prediction, names_of
from agent.logic.serving.onnx.class_labels import labels_in
from agent.logic.serving.onnx.ultralytics_signature import ANSWER, picture_signature
from agent.logic.serving.plain_output_conversion import half_floats, nested_lists
from agent.logic.serving.python_function_signature import kinds_of

Box: TypeAlias = tuple[float, float, float, float]
"""Left, top, right and bottom."""

SCORE_MIN: Final = 0.4
"""The score from which a box counts, unless a stream sets another."""
SCORE_FLOOR: Final = 0.1
"""Weaker boxes are dropped. Those between the two scores can continue a track."""
DETECTIONS_MAX: Final = 300
"""The best are kept, as by Ultralytics: matching them with tracks takes quadratic time."""
VALUES_MAX: Final = 200_000
"""Numbers in one output. Reading them stops the site's other streams for some 20 ms."""
PICTURE_SIDE_MIN: Final = 8
"""An array of bytes with two sides of this length is a picture or a mask. A row of a box is shorter."""
CORNERS: Final = ("xmin", "ymin", "xmax", "ymax")
READABLE: Final = ("tensor", "json", "text")
"""The kinds of outputs that are no files."""
NAME_THE_FIELD: Final = "name the part that counts with `answer_field` (docs/reference/answers.md)"
_CODES: Final = ARRAY_CODES | {"BOOL": "?", "UINT16": "H", "UINT32": "I", "UINT64": "Q"}
_PICTURE_TASKS: Final = ("image-segmentation", "mask-generation", "depth-estimation")
_PICTURE_KEYS: Final = ("mask", "masks", "depth", "predicted_depth")
_OTHER_FORM: Final = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)


@dataclass(frozen=True, slots=True)
class Detection:
    """An object in a picture, with its box in pixels."""

    label: str
    score: float
    box: Box


@dataclass(frozen=True, slots=True)
class Form:
    """What an application relies on when it reads the answer for a row."""

    answer: Any
    """As the application gets it, in JSON."""
    outputs: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The datatype of each output."""
    columns: tuple[str, ...] = ()
    """What the model takes the numbers in the request's tensors for, in order."""
    classes: tuple[str, ...] = ()
    """In order, if the answer tells them apart only by number or place."""
    units: tuple[Any, ...] = ()
    """How the application has to convert raw outputs."""
    cells: str = ""
    """The row's values in lower case. Messages leave out keys of the answer that repeat them."""


@dataclass(frozen=True, slots=True)
class Result:
    """What a model has said: ``detections``, or a ``label``, or else only a ``value``."""

    detections: tuple[Detection, ...] | None = None
    label: str | None = None
    confidence: float | None = None
    """The probability of the label, or the best score of the detections."""
    value: Any = None
    """The answer as JSON; None for a detector."""
    number: int | None = dataclasses.field(default=None, compare=False)
    """The number of the class, if the answer does not have its name."""
    problem: str = ""
    """Why no label can be compared with the answer, and what to do."""
    form: Form | None = None
    zones: Mapping[str, "Result"] = dataclasses.field(default_factory=dict, hash=False)
    """What a model without boxes has said about each zone of the picture."""

    def only(self, classes: Collection[str] = (), score_min: float = SCORE_MIN) -> "Result":
        """Return the result without weaker boxes, and without other classes if some are named."""
        if self.detections is None:
            return self
        kept = (
            detection
            for detection in self.detections
            if detection.score >= score_min and (not classes or detection.label in classes)
        )
        return replace(self, detections=tuple(kept))


def overlap(one: Sequence[float], other: Sequence[float]) -> float:
    """Return the intersection over union of two boxes."""
    width = min(one[2], other[2]) - max(one[0], other[0])
    height = min(one[3], other[3]) - max(one[1], other[1])
    if width <= 0 or height <= 0:
        return 0.0
    areas = (one[2] - one[0]) * (one[3] - one[1]) + (other[2] - other[0]) * (other[3] - other[1])
    return width * height / (areas - width * height)


def scaled(box: Box, across: float, down: float) -> Box:
    """Return the box in a picture that is stretched by these factors."""
    return box[0] * across, box[1] * down, box[2] * across, box[3] * down


def field_of(value: Any, field: str) -> Any:
    """Return a part of an answer; dots lead into objects and lists. Raises ``UsageError`` if it is missing."""
    rest = field
    while rest:
        key, _, after = (rest, "", "") if isinstance(value, dict) and rest in value else rest.partition(".")
        match value:
            case dict() if key in value:
                value, rest = value[key], after
            case [only] if isinstance(only, list) or not key.isdecimal():  # a batch of one
                value = only
            case list() if key.isdecimal() and int(key) < len(value):
                value, rest = value[int(key)], after
            case _:
                raise UsageError(f"the response has no field {field!r}", mend="correct or remove `answer_field`")
    return value


def read_answer(
    value: Any, labels: Mapping[int, str] | None = None, *, may_have_boxes: bool = True, field: str = ""
) -> Result:
    """Read an answer in JSON; ``labels`` name the classes that it gives as numbers. Raises as ``field_of``."""
    value = field_of(value, field)
    if may_have_boxes:
        with suppress(*_OTHER_FORM):
            found = sorted(_detections(value, labels or {}), key=lambda detection: -detection.score)[:DETECTIONS_MAX]
            return Result(tuple(found), confidence=found[0].score if found else 0.0)
    with suppress(*_OTHER_FORM):
        label, score = _best_class(value, labels or {})
        score = score if score is None or math.isfinite(score) else None
        return Result(None, _named(label, labels or {}), score, value, None if isinstance(label, str) else int(label))
    return Result(value=value)


def read_outputs(body: bytes, json_bytes: int | None, signature: Signature) -> dict[str, Any]:
    """Read a response of the Open Inference Protocol. Outputs that are files or pictures are left out.

    Raises:
        AtollError: it does not decode, or is too large.
    """
    try:
        return _outputs(body, json_bytes, signature)
    except (*_OTHER_FORM, struct.error) as error:
        raise Unreachable("the response does not decode", why=type(error).__name__) from None


def answer_in(outputs: dict[str, Any], signature: Signature, *, may_have_boxes: bool) -> Any:
    """Return the outputs for one input as one answer; raises ``AtollError`` if they do not fit the model's names."""
    value = next(iter(outputs.values())) if len(outputs) == 1 and "boxes" not in outputs else outputs
    with suppress(*_OTHER_FORM):
        if (names := names_of(signature)) is None:
            if signature.platform == PYTHON and may_have_boxes and _are_boxes(value):
                value = {"boxes": value}
        elif names.entries and names.terms:
            value = predicted_answer(names.entries, [row for (row,) in outputs.values()])
        elif names.prediction is not None:
            (row,) = outputs[signature.outputs[names.prediction.output].name]
            value = named_answer(names.prediction, row if isinstance(row, list) else [row])
    return value


@lru_cache(KNOWN_MAX)
def class_names(notes: tuple[tuple[str, str], ...]) -> dict[int, str]:
    """Return the names that a model's notes give its class numbers."""
    return labels_in(dict(notes))


def _outputs(body: bytes, json_bytes: int | None, signature: Signature) -> dict[str, Any]:
    """Return each output as a value of JSON."""
    at, found, kinds = json_bytes or len(body), {}, dict(kinds_of(signature).outputs)
    if picture_signature(signature):
        kinds.setdefault(ANSWER.name, "json")
    for output in read_json(body[:at])["outputs"]:
        content = body[at : at + output.get("parameters", {}).get("binary_data_size", 0)]
        at, name, count = at + len(content), output["name"], math.prod(output["shape"])
        if output["datatype"] == "UINT8" and sum(side >= PICTURE_SIDE_MIN for side in output["shape"]) > 1:
            continue
        if count > VALUES_MAX:
            raise UsageError(
                f"output {name!r} has {count} numbers, and the limit is {VALUES_MAX}",
                mend="call the model from a Python model that returns boxes, a class or a few values",
            )
        if (kind := kinds.get(name, "tensor")) not in READABLE:
            continue
        values = output["data"] if "data" in output else _elements(content, output["datatype"], count)
        if kind == "tensor":
            found[name] = nested_lists(values, output["shape"])
        else:
            found[name] = read_json(values[0].encode()) if kind == "json" else values[0]
    return _without_pictures(found) if dict(signature.notes).get("task") in _PICTURE_TASKS else found


def _without_pictures(value: Any) -> Any:
    """Leave out the masks and depth maps in a pipeline's JSON: they show the frame, which events never do."""
    if isinstance(value, dict):
        return {key: _without_pictures(part) for key, part in value.items() if key not in _PICTURE_KEYS}
    return [*map(_without_pictures, value)] if isinstance(value, list) else value


def _elements(content: bytes, datatype: str, count: int) -> list[Any]:
    if datatype in _CODES:
        return list(struct.unpack(f"<{count}{_CODES[datatype]}", content))
    if datatype != "BYTES":
        return half_floats(content, datatype)
    texts, end = [], 0
    for _ in range(count):
        start, end = end + 4, end + 4 + struct.unpack_from("<I", content, end)[0]
        texts.append(content[start:end].decode(errors="replace"))
    return texts


def _are_boxes(rows: Any) -> bool:
    """Whether an array without a name has boxes in pixels. The probabilities of five classes have the same shape."""
    if not isinstance(rows, list) or not all(len(row) in (5, 6) and 0 <= row[4] <= 1 for row in rows):
        return False
    is_only_padding = not any(map(any, rows))
    return is_only_padding or any(row[2] >= row[0] + 1 and row[3] >= row[1] + 1 for row in rows)


def _detections(value: Any, labels: Mapping[int, str]) -> list[Detection]:
    """Raise one of ``_OTHER_FORM`` unless the answer is a detector's."""
    found = []
    for left, top, right, bottom, score, *rest in _box_rows(value):
        (label,) = rest or [labels.get(0, "object")]
        if (
            score >= SCORE_FLOOR
            and right > left
            and bottom > top
            and math.isfinite(right - left + bottom - top + score)
        ):
            found.append(Detection(_named(label, labels), score, (left, top, right, bottom)))
    return found


def _box_rows(value: Any) -> list[Any]:
    match value:
        case {"boxes": [[] | [list(), *_]]}:  # a batch of one picture
            return _box_rows({key: value[key][0] for key in ("boxes", "scores", "labels") if key in value})
        case {"boxes": [[_, _, _, _], *_] as boxes}:
            columns = [value.get("scores", [1.0] * len(boxes)), *([value["labels"]] if "labels" in value else [])]
            return [(*box, *rest) for box, *rest in zip(boxes, *columns, strict=True)]
        case {"boxes": list(rows)} | ([] | [dict(), *_] as rows):
            return [_box_row(row) if isinstance(row, dict) else row for row in rows]
        case _:
            raise ValueError


def _box_row(one: dict[str, Any]) -> tuple[Any, ...]:
    box = [one["box"][corner] for corner in CORNERS] if isinstance(one["box"], dict) else one["box"]
    return *box, one.get("score", 1.0), one.get("label", one.get("class", "object"))


def _named(label: Any, labels: Mapping[int, str]) -> str:
    return label if isinstance(label, str) else labels.get(int(label), str(int(label)))


def _name_typed_class(value: Any) -> Any:
    """A class that keeps the type of its labels is a name, and not a place among the classes."""
    match value:
        case {"class": int() | float() as label, "probabilities": dict(scores)} if name_class(label) in scores:
            return value | {"class": name_class(label)}
        case {"class": float(label)} if len(value) == 1 and label.is_integer():
            return {"class": int(label)}
    return value


def _best_class(value: Any, labels: Mapping[int, str]) -> tuple[str | int, float | None]:
    """Raise one of ``_OTHER_FORM`` unless the answer is a classifier's."""
    match _name_typed_class(value):
        case str():
            return value, None
        case {"class": str(label), "probabilities": dict(scores)}:
            return label, scores[label]
        case {"label": [label], "probabilities": [row]} | {"output_label": [label], "output_probability": [row]}:
            return label, max(row)  # scikit-learn
        case {"label": str() | int() as label} | {"class": str() | int() as label}:
            return label, value.get("score", value.get("confidence"))
        case [{"probabilities": dict(first)}, *_]:  # an answer for each row of a window
            scores = {label: fmean(entry["probabilities"][label] for entry in value) for label in first}
        case [{"label": _, "score": _}, *_]:
            scores = {entry["label"]: entry["score"] for entry in value}
        case [list(row)] if len(row) == len(labels) > 1:
            is_logits = min(row) < 0 or max(row) > 1
            named = named_answer(Prediction(0, tuple(map(str, range(len(row)))), is_logits), row)
            scores = {number: named["probabilities"][str(number)] for number in sorted(labels)}
        case dict(scores) if len(scores) > 1 and all(
            isinstance(score, float) and score >= 0 for score in scores.values()
        ):
            if not math.isclose(sum(scores.values()), 1, abs_tol=1e-5):
                raise ValueError
        case _:
            raise ValueError
    return max(scores.items(), key=lambda pair: pair[1])
