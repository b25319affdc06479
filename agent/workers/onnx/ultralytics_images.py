"""Prepares a picture for a model that Ultralytics has exported, and reads its output, with that package's defaults.

A detector gets the picture in a grey letterbox. Its output has a column for each candidate (centre, size, the scores of
all classes), or in an end-to-end export a row for each object (corners, score, class). Masks and key points follow
these numbers, and are left out.
"""

import re
from collections.abc import Callable, Mapping
from functools import partial, reduce
from operator import iadd
from typing import Any, Final

import numpy as np
import orjson
from PIL import Image

from agent.foundation.errors import UsageError
from agent.logic.serving.model_signature import FREE, TensorSpec
from agent.logic.serving.onnx.class_labels import labels_in
from agent.logic.serving.onnx.ultralytics_signature import PICTURE, THRESHOLD
from agent.logic.serving.request import InferRequest
from agent.workers.image_decoding import PIXELS_MAX, plain
from agent.workers.runtime.code_values import read_value
from agent.workers.runtime.tensors import Array, numpy_type, only_element

SCORE_MIN, OVERLAP_MAX, BOXES_MAX, CANDIDATES_MAX, CLASSES_SHOWN, GREY = 0.25, 0.7, 300, 30_000, 5, 114
_TASKS: Final = ("detect", "segment", "pose", "classify")
_CORNERS: Final = ("xmin", "ymin", "xmax", "ymax")
_BAND: Final = 16
"""Rows that are resized at once, so that they stay in the processor's cache."""
_ROW: Final = 6
"""Numbers for one object of an end-to-end export."""


def _refused(why: str) -> UsageError:
    return UsageError(
        "this model of Ultralytics takes no images", why=why, mend="send tensors, or call it from a Python model"
    )


class UltralyticsImages:
    """The settings in the notes of one file."""

    def __init__(self, notes: Mapping[str, str], spec: TensorSpec) -> None:
        """Raise ``UsageError`` unless the model and its input ``spec`` are of a known kind."""
        self._task, self._spec, self._labels = notes["task"], spec, labels_in(notes)
        if self._task not in _TASKS:
            raise _refused(f"its task {self._task!r:.40} is none of {', '.join(_TASKS)}")
        if re.search("rt-?detr", notes.get("head") or notes.get("description", ""), re.IGNORECASE):
            raise _refused("it is an RT-DETR, and only YOLO's boxes are known")
        sizes = re.fullmatch(
            r"[\[(]([1-9]\d{0,3}), ?([1-9]\d{0,3})[\])] ([1-9]\d{0,2})", f"{notes['imgsz']} {notes['stride']}"
        )
        if sizes is None or not self._labels:
            raise _refused("its metadata has no valid imgsz, stride or names")
        if spec.shape[1] not in (1, 3) or spec.datatype.name not in ("FP32", "FP16"):
            raise _refused(f"it takes {spec.datatype.name} {list(spec.shape)}")
        height, width, self._stride = map(int, sizes.groups())
        self._is_dynamic = FREE in spec.shape[2:]
        self._size = np.array((width, height) if self._is_dynamic else spec.shape[:1:-1])
        self._is_end_to_end = notes.get("end2end") == "True" or "'nms': True" in notes.get("args", "")

    def prepare(self, request: InferRequest, body: memoryview) -> tuple[Array, Callable[[Array], bytes]]:
        """Return the model's input, and a function that turns its first output into the JSON of transformers.

        Raises:
            UsageError: the picture or the threshold is invalid. The function raises it for an output of another form.
        """
        if request.outputs[0].classes:
            raise UsageError("classification is only for tensors", why="the response to an image has labels already")
        given = {tensor.spec.name: only_element(tensor, body) for tensor in request.inputs}
        threshold = read_value("json", given.get(THRESHOLD.name, "null"), THRESHOLD.name, float)
        if not 0 <= (threshold or 0) <= 1:
            raise UsageError("threshold is not from 0 to 1", why=f"given {threshold!r:.40}")
        image = plain(
            read_value("image", given[PICTURE.name], PICTURE.name), "L" if self._spec.shape[1] == 1 else "RGB"
        )
        if self._task == "classify":
            return self._tensor(self._centre_crop(image), self._size), partial(self._classes, threshold or 0)
        own = np.array(image.size)
        inner = np.maximum(np.rint(own * (self._size / own).min()), 1).astype(int)
        outer = inner + (self._size - inner) % self._stride if self._is_dynamic else self._size
        pixels = resized(np.atleast_3d(np.asarray(image)), *inner)
        score_min = SCORE_MIN if threshold is None else threshold
        return self._tensor(pixels, outer), partial(self._boxes, score_min, own, inner, outer)

    def _classes(self, threshold: float, output: Array) -> bytes:
        scores = output[0].ravel()
        best = np.argsort(-scores, kind="stable")[:CLASSES_SHOWN]
        return orjson.dumps([self._scored(scores[number], number) for number in best if scores[number] >= threshold])

    def _boxes(self, threshold: float, own: Array, inner: Array, outer: Array, output: Array) -> bytes:
        """The sizes are those of the picture, of the resized picture, and of its letterbox."""
        rows = self._rows(output[0].astype(np.float32), threshold)
        boxes = ((rows[:, :4].reshape(-1, 2) - (outer - inner) // 2) * own / inner).clip(0, own).reshape(-1, 4)
        return orjson.dumps(
            [
                self._scored(*row[4:]) | {"box": dict(zip(_CORNERS, map(round, box), strict=True))}
                for row, box in zip(rows, boxes, strict=True)
            ]
        )

    def _scored(self, score: float, number: float) -> dict[str, Any]:
        return {"score": float(score), "label": self._labels.get(int(number), str(int(number)))}

    def _centre_crop(self, image: Image.Image) -> Array:
        """Return the middle of the picture, rounded like torchvision's ``Resize`` and ``CenterCrop``."""
        own, is_square = np.array(image.size), self._size[0] == self._size[1]
        whole = own * self._size // own.min() if is_square else self._size
        start = np.rint((whole - self._size) / 2)
        left, top, right, bottom = (np.array([start, start + self._size]) * own / whole).ravel()
        image = image.resize(tuple(self._size), Image.Resampling.BILINEAR, (left, top, right, bottom))
        return np.atleast_3d(np.asarray(image))

    def _tensor(self, pixels: Array, size: Array) -> Array:
        """Return a batch whose first picture has the pixels in its middle."""
        shape = max(self._spec.shape[0], 1), self._spec.shape[1], size[1], size[0]
        tensor = np.full(shape, GREY / 255, numpy_type(self._spec.datatype))
        height, width, _ = pixels.shape
        left, top = (size - (width, height)) // 2
        np.divide(pixels.transpose(2, 0, 1), np.float32(255), out=tensor[0, :, top : top + height, left : left + width])
        return tensor

    def _rows(self, output: Array, threshold: float) -> Array:
        """Return the corners, score and class of each object."""
        match output.shape:
            # Early end-to-end exports do not say that they are.
            case (_, columns) if columns == _ROW or (self._is_end_to_end and columns > _ROW):
                return _best_rows(output[:, :_ROW], threshold)[:BOXES_MAX]
            case (numbers, _) if numbers == 4 + len(self._labels) or (
                self._task != "detect" and numbers > 4 + len(self._labels)
            ):
                found = output[: 4 + len(self._labels)]
                found = found[:, found[4:].max(0) > threshold].T
                centre, half, scores = found[:, :2], found[:, 2:4] / 2, found[:, 4:]
                rows = np.column_stack([centre - half, centre + half, scores.max(1), scores.argmax(1)])
                return _without_overlaps(_best_rows(rows, threshold)[:CANDIDATES_MAX])
        raise _refused(f"its output of the shape {list(output.shape)} does not fit its {len(self._labels)} names")


def resized(pixels: Array, width: int, height: int) -> Array:
    """Interpolate between the four nearest pixels, with OpenCV's rounding. Pillow would smooth, and change scores."""
    own_height, own_width, channels = pixels.shape
    if (own_width, own_height) == (width, height):
        return pixels
    across = [
        ((at[:, None] * channels + np.arange(channels)).ravel(), weights.repeat(channels))
        for at, weights in _neighbours(own_width, width)
    ]
    lines, down = pixels.reshape(own_height, -1), _neighbours(own_height, height)
    found = np.empty((height, width * channels), np.uint8)
    for band in (slice(top, top + _BAND) for top in range(0, height, _BAND)):
        total: Any = 2
        for rows, weights in down:
            some = lines[rows[band]]
            total += (reduce(iadd, (some.take(at, 1) * shares for at, shares in across)) >> 4) * weights[
                band, None
            ] >> 16
        found[band] = total >> 2
    return found.reshape(height, width, channels)


def _neighbours(old: int, new: int) -> list[tuple[Array, Array]]:
    """Return the index and the weight, in 11 bits, of the old pixel before each new one, and of the one after it."""
    before, share = np.divmod(((np.arange(new) + 0.5) * old / new - 0.5).astype(np.float32), 1)
    return [
        ((before + step).clip(0, old - 1).astype(int), np.rint(weight * 2048).astype(np.int32))
        for step, weight in enumerate((1 - share, share))
        if weight.any()
    ]


def _best_rows(rows: Array, threshold: float) -> Array:
    rows = rows[(rows[:, 4] > threshold) & np.isfinite(rows).all(1)]
    return rows[np.argsort(-rows[:, 4], kind="stable")]


def _without_overlaps(rows: Array) -> Array:
    """Drop each box that overlaps a better one of its class (non-maximum suppression)."""
    kept, rest = list[int](), np.arange(len(rows))
    areas = (rows[:, 2:4] - rows[:, :2]).prod(1)
    while len(rest) and len(kept) < BOXES_MAX:
        best, rest = rest[0], rest[1:]
        kept.append(int(best))
        shared = (
            (np.minimum(rows[best, 2:4], rows[rest, 2:4]) - np.maximum(rows[best, :2], rows[rest, :2])).clip(0).prod(1)
        )
        rest = rest[(shared <= OVERLAP_MAX * (areas[best] + areas[rest] - shared)) | (rows[rest, 5] != rows[best, 5])]
    return rows[kept]


Image.MAX_IMAGE_PIXELS = PIXELS_MAX // 2  # Pillow refuses files with twice as many
