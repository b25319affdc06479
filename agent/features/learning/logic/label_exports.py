"""Reads the labels in exports of Label Studio (JSON) and CVAT ("CVAT for images 1.1").

A sample is recognised by its id, which tools keep in the file's name. Boxes come out in shares of the picture; a
rotated box, an ellipse or a polygon becomes the upright box around it.

Source: labelstud.io/guide/task_format; cvat-ai/cvat ``site/content/en/docs/manual/advanced/xml_format.md``.
"""

import cmath
import json
import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final
from xml.etree import ElementTree as ET

from agent.features.learning.logic.labels import Label, LabelledBox, Task
from agent.foundation.errors import UsageError

_ID: Final = re.compile(r"(?<![a-z])s[0-9a-f]{16}(?![0-9a-z])")
_FORMATS: Final = "export JSON from Label Studio (not JSON-MIN), or 'CVAT for images 1.1' from CVAT"


@dataclass(slots=True)
class Export:
    """What a file says."""

    labels: dict[str, Label] = field(default_factory=dict)
    foreign: int = 0
    """Entries that name no sample."""
    unlabelled: int = 0


def read_export(text: str, task: Task, *, has_empty: bool = False) -> Export:
    """Read the labels of this kind.

    CVAT does not tell an empty scene from a picture that nobody has looked at; ``has_empty`` says that all were seen.

    Raises:
        UsageError: the file has another format, or a sample's label is unclear.
    """
    found, text = Export(), text.strip()
    try:
        entries = (_of_cvat if text.startswith("<") else _of_label_studio)(text, task, has_empty=has_empty)
        for name, labels in entries:
            if not (sample := _ID.search(name)):
                found.foreign += 1
            elif not labels:
                found.unlabelled += 1
            elif any(found.labels.setdefault(sample[0], label) != label for label in labels):
                mend = "keep one class or one annotation; in Label Studio, you can mark one as ground truth"
                raise UsageError(f"sample {sample[0]} has several labels that differ", mend=mend)
    except (
        ArithmeticError,
        AttributeError,
        LookupError,
        RecursionError,
        TypeError,
        ValueError,
        ET.ParseError,
    ) as error:
        why = f"an entry lacks {error}" if isinstance(error, KeyError) else str(error)
        if isinstance(error, AttributeError | TypeError):
            why = "a coordinate is not a number, or an entry has another form"
        raise UsageError("the export cannot be read", why=why, mend=_FORMATS) from None
    return found


def _of_label_studio(text: str, task: Task, *, has_empty: bool) -> Iterator[tuple[str, Sequence[Label]]]:
    """Predictions are left out: they are a model's, and no person's."""
    tasks = json.loads(text)
    for exported in tasks if isinstance(tasks, list) else [tasks]:
        name = str(exported["data"].get("sample") or exported["data"])
        made = exported["completions" if "completions" in exported else "annotations"]
        made = [each for each in made if not (each.get("was_cancelled") or each.get("skipped"))]
        results = [each["result"] for each in [each for each in made if each.get("ground_truth")] or made]
        if task == "boxes":
            yield name, [boxes for result in results if (boxes := _studio_boxes(result)) or not result or has_empty]
        else:
            values = (part.get("value", {}) for result in results for part in result)
            yield name, [label for value in values for label in _studio_values(value, task)]


def _studio_values(value: dict[str, Any], task: Task) -> list[Label]:
    if task == "value":
        return [value[key] for key in ("number", "rating") if key in value]
    is_of_region = not value.keys().isdisjoint(("x", "points", "start"))
    return [] if is_of_region else [*value.get("choices", ()), *(path[-1] for path in value.get("taxonomy", ()))]


def _studio_boxes(result: list[dict[str, Any]]) -> list[LabelledBox]:
    """A shape has its class itself, or in a further entry with the same id."""
    named = {region["id"]: region["value"]["labels"] for region in result if region["type"] == "labels"}
    boxes = []
    for region in result:
        if (kind := region["type"].removesuffix("labels")) in ("brush", "bitmask"):
            raise _no_box(kind)
        if kind not in ("rectangle", "polygon", "ellipse"):
            continue
        value = region["value"]
        if len(names := value.get(f"{kind}labels") or named.get(region.get("id"), ())) != 1:
            raise UsageError(f"region {region.get('id')} has {len(names)} classes", mend="give each box one class")
        # Lengths are in percent of the width or the height, so only pixels can be rotated.
        angle = value.get("rotation") or 0
        size = (region["original_width"], region["original_height"]) if angle else (100, 100)
        across, down = size[0] / 100, size[1] / 100
        if kind == "polygon":
            points = [complex(x * across, y * down) for x, y in value["points"]]
        else:
            start = complex(value["x"] * across, value["y"] * down)
            if kind == "ellipse":
                points = _ellipse(start, value["radiusX"] * across, value["radiusY"] * down, angle)
            else:
                points = _corners(start, start + complex(value["width"] * across, value["height"] * down), start, angle)
        boxes.append(_around(names[0], points, size))
    return boxes


def _of_cvat(text: str, task: Task, *, has_empty: bool) -> Iterator[tuple[str, Sequence[Label]]]:
    if "<!ENTITY" in text:
        raise ValueError("it defines entities")
    root = ET.fromstring(text)  # noqa: S314 - without entities
    if root.tag != "annotations" or root.find("track") is not None:
        raise ValueError("it is for video, or not from CVAT")
    for image in root.findall("image"):
        if task != "boxes":
            yield image.attrib["name"], [tag.attrib["label"] for tag in image.findall("tag")]
            continue
        size = float(image.attrib["width"]), float(image.attrib["height"])
        shapes = (shape for shape in image if shape.tag not in ("tag", "points", "polyline", "skeleton"))
        boxes = [_around(shape.attrib["label"], _cvat_points(shape), size) for shape in shapes]
        yield image.attrib["name"], [boxes] if boxes or has_empty else []


def _cvat_points(shape: ET.Element) -> list[complex]:
    def point(x: str, y: str) -> complex:
        return complex(float(shape.attrib[x]), float(shape.attrib[y]))

    angle = float(shape.get("rotation", 0))
    match shape.tag:
        case "box":
            start, end = point("xtl", "ytl"), point("xbr", "ybr")
            return _corners(start, end, (start + end) / 2, angle)
        case "polygon":
            return [complex(*map(float, pair.split(","))) for pair in shape.attrib["points"].split(";")]
        case "ellipse":
            return _ellipse(point("cx", "cy"), float(shape.attrib["rx"]), float(shape.attrib["ry"]), angle)
        case "mask":
            return [point("left", "top"), point("left", "top") + point("width", "height")]
        case _:
            raise _no_box(shape.tag)


def _no_box(shape: str) -> UsageError:
    return UsageError(f"the export has a shape of the kind {shape!r:.40}", mend="draw that object as a box")


def _corners(start: complex, end: complex, pivot: complex, degrees: float) -> list[complex]:
    corners = (start, end, complex(start.real, end.imag), complex(end.real, start.imag))
    return [pivot + (corner - pivot) * cmath.rect(1, math.radians(degrees)) for corner in corners]


def _ellipse(centre: complex, across: float, down: float, degrees: float) -> list[complex]:
    turn = cmath.rect(1, math.radians(degrees))
    half = complex(math.hypot(across * turn.real, down * turn.imag), math.hypot(across * turn.imag, down * turn.real))
    return [centre - half, centre + half]


def _around(label: str, points: Sequence[complex], size: tuple[float, float]) -> LabelledBox:
    if not all(map(cmath.isfinite, points)):
        raise ValueError("a coordinate is not a finite number")
    across, down = [point.real / size[0] for point in points], [point.imag / size[1] for point in points]
    return {"label": label, "box": [round(edge, 6) for edge in (min(across), min(down), max(across), max(down))]}
