"""Classifies images, and finds objects in them.

Source: huggingface/transformers ``image_processing_backends.py`` (``PilBackend``), ``image_transforms.py``,
``models/detr/image_processing_pil_detr.py``, ``models/rt_detr/image_processing_pil_rt_detr.py`` and
``pipelines/object_detection.py``.
"""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np
from PIL import ExifTags, Image

from agent.features.pipelines.workers.classification import best_labels, check_options
from agent.features.pipelines.workers.pipeline import Pipeline, check_range, softmax
from agent.foundation.errors import UsageError
from agent.workers.image_decoding import PIXELS_MAX, decoded, plain
from agent.workers.runtime.code_values import Content, read_image_with
from agent.workers.runtime.tensors import Array

_CORNERS: Final = ("xmin", "ymin", "xmax", "ymax")
_SIDEWAYS: Final = (5, 6, 7, 8)
"""EXIF's orientations that exchange width and height."""
_FULL_SIZE: Final = "atoll_full_size"
"""An attribute of a reduced image. It is no key of ``Image.info``, because a file can set those."""


def pixel_values(image: Image.Image, settings: Mapping[str, Any]) -> Array:
    """Return the input of the graph; ``settings`` are those of ``export.image_models``.

    Raises:
        UsageError: the image is too narrow to be resized, or its pixels have no known range.
    """
    width, height = _resized(*_full_size(image), settings)
    if not 0 < width * height <= PIXELS_MAX:
        raise UsageError(
            f"an image of {image.width} x {image.height} pixels is too narrow for this model",
            why=f"it would be resized to {width} x {height}",
        )
    image = plain(image).resize((width, height), settings["resample"])
    for width, height in settings["crops"]:
        left, top = (image.width - width) // 2, (image.height - height) // 2
        image = image.crop((left, top, left + width, top + height))
    mean, deviation = (np.array(settings[name], np.float32) for name in ("mean", "deviation"))
    values = (np.asarray(image, np.float32) * np.float32(settings["scale"]) - mean) / deviation
    return np.ascontiguousarray(values.transpose(2, 0, 1)[None])


def _resized(width: int, height: int, settings: Mapping[str, Any]) -> tuple[int, int]:
    """Return the new width and height, rounded as transformers does."""
    size, multiple = settings["size"], settings["multiple"]
    if "width" in size:
        return size["width"], size["height"]
    short, long = sorted((width, height))
    edge = size["shortest_edge"]
    if long / short * edge > size.get("longest_edge", float("inf")):
        edge = size["longest_edge"] * short / long
    if round(edge) != short or (multiple > 1 and width < height):
        short, long = round(edge), int(edge * long / short)
    short, long = short - short % multiple, long - long % multiple
    return (short, long) if width < height else (long, short)


def _full_size(image: Image.Image) -> tuple[int, int]:
    """Return the size of the upright picture that the client has sent."""
    return getattr(image, _FULL_SIZE, image.size)


class _ImagePipeline(Pipeline):
    lists = ("image",)

    def read_image(self, content: Content | str, name: str) -> Any:
        """Decode the file of an input as the push has chosen."""
        return read_image_with(self._reduced if self.settings.get("reduces_jpeg") else decoded, content, name)

    def _reduced(self, image: Image.Image) -> Image.Image:
        """Decode a JPEG at a half, a quarter or an eighth of its size, but no smaller than the model needs it."""
        if image.format not in ("JPEG", "MPO"):  # many phones write the second, a JPEG with further pictures
            return decoded(image)
        is_sideways = image.getexif().get(ExifTags.Base.Orientation) in _SIDEWAYS
        width, height = image.size[::-1] if is_sideways else image.size
        if all(needed := _resized(width, height, self.settings)):  # otherwise ``pixel_values`` refuses it
            image.draft(None, needed[::-1] if is_sideways else needed)
        image = decoded(image)
        setattr(image, _FULL_SIZE, (width, height))
        return image


class ImageClassification(_ImagePipeline):
    """Says what an image shows."""

    def answer(self, image: Image.Image, *, top_k: int | None = 5, function_to_apply: str = "") -> list[dict[str, Any]]:
        """Return ``label`` and ``score`` of the best classes."""
        check_options(top_k, function_to_apply)
        (logits,) = self.run({"pixel_values": pixel_values(image, self.settings)})
        return best_labels(logits[0], self.settings, top_k, function_to_apply)


class ObjectDetection(_ImagePipeline):
    """Says where in an image which objects are."""

    def answer(self, image: Image.Image, *, threshold: float = 0.5) -> list[dict[str, Any]]:
        """Return ``score``, ``label`` and ``box`` of each object whose score is above the threshold."""
        check_range("threshold", threshold, 0, 1)
        logits, boxes, *_ = self.run({"pixel_values": pixel_values(image, self.settings)})
        choose = _best_pairs if self.settings.get("scores_each_class") else _best_classes
        centers, halves = boxes[0, :, :2], boxes[0, :, 2:] / 2
        corners = np.hstack([centers - halves, centers + halves]) * np.array(_full_size(image) * 2, np.float32)
        return [
            {
                "score": float(score),
                "label": self.settings["labels"][label],
                "box": dict(zip(_CORNERS, map(int, corners[query]), strict=True)),
            }
            for query, label, score in zip(*choose(logits[0]), strict=True)
            if score > threshold
        ]


def _best_classes(logits: Array) -> tuple[Array, Array, Array]:
    """Return DETR's queries, with the best class of each and its score."""
    scores = softmax(logits)[:, :-1]  # the last class is "no object"
    return np.arange(len(scores)), scores.argmax(1), scores.max(1)


def _best_pairs(logits: Array) -> tuple[Array, Array, Array]:
    """Return RT-DETR's best pairs of a query and a class, and their scores. A query may be in several pairs."""
    flat, count = logits.ravel(), len(logits)
    best = np.argpartition(-flat, count - 1)[:count]
    best = best[np.argsort(-flat[best], kind="stable")]
    queries, labels = np.divmod(best, logits.shape[1])
    return queries, labels, np.exp(-np.logaddexp(0, -flat[best]))


Image.MAX_IMAGE_PIXELS = PIXELS_MAX // 2  # Pillow refuses files with twice as many
