"""Makes the request for a frame from a model's metadata alone.

A model that takes an image file gets a PPM, which is a short header before the frame's own bytes.
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
import orjson
from numpy.typing import NDArray

from agent.features.streams.logic.image_size import FRAME_BYTES_MAX, PIXELS_MAX, SizeRequirement
from agent.foundation.errors import UsageError
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_answers import (
    SCORE_FLOOR,
    Result,
    answer_in,
    class_names,
    read_answer,
    read_outputs,
    scaled,
)
from agent.logic.serving.model_signature import FREE, PYTHON, Signature, TensorSpec
from agent.logic.serving.named.model_names import IMAGE, names_of
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.logic.serving.python_function_signature import kinds_of

PPM: Final = "image/x-portable-pixmap"
_SIZE: Final = re.compile(r"[\[(]([1-9]\d{0,3}), ?([1-9]\d{0,3})[\])]")
"""Height and width in a model's notes."""
_WRAP: Final = "call it from a Python model that takes `image: Image` (docs/streams/models.md)"


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """A ``body`` for ``ask`` if it has a ``content_type``; otherwise ``header`` and ``parts`` for ``infer``."""

    signature: Signature
    parts: Sequence[bytes | memoryview]
    header: bytes = b""
    content_type: str = ""
    scale: tuple[float, float] | None = (1.0, 1.0)
    """The frame's width and height divided by those that the model gets; None for readings."""

    @property
    def body(self) -> bytes:
        """The whole request."""
        return b"".join((self.header, *self.parts))

    def result(self, body: bytes, json_bytes: int | None, read: Callable[..., Result] = read_answer) -> Result:
        """Read the response, with boxes in the frame's own pixels; raises ``AtollError`` if that fails."""
        signature, is_frame = self.signature, self.scale is not None
        if self.content_type:
            found = read(read_json(body), may_have_boxes=is_frame)
        else:
            answer = answer_in(read_outputs(body, json_bytes, signature), signature, may_have_boxes=is_frame)
            found = read(answer, class_names(signature.notes), may_have_boxes=is_frame)
        if not found.detections or self.scale is None or self.scale == (1, 1):
            return found
        return replace(
            found,
            detections=tuple(
                replace(detection, box=scaled(detection.box, *self.scale)) for detection in found.detections
            ),
        )


def frame_fit(signature: Signature) -> SizeRequirement:
    """Return what a model needs of a frame, as far as its metadata says."""
    noted = _read_noted_fit(signature)
    if noted is not None:
        return noted
    with suppress(UsageError):  # ``frame_request`` reports it
        required = _required(signature)
        if len(required) == 1:
            (height, width, _), is_planar, _ = _pixel_layout(signature, required[0])
            is_fixed = FREE not in (width, height) and 0 < width * height <= PIXELS_MAX
            if is_fixed:
                return SizeRequirement("stretch", width, height, is_planar)
            return SizeRequirement(is_planar=is_planar)
    return SizeRequirement()


def _read_noted_fit(signature: Signature) -> SizeRequirement | None:
    """Return the size in the notes of a model that takes whole pictures."""
    notes = dict(signature.notes)
    if picture_signature(signature):
        size = _SIZE.fullmatch(notes["imgsz"])
        if size:
            height, width = map(int, size.groups())
            if notes["task"] == "classify":
                return SizeRequirement("cover", width, height)
            return SizeRequirement("within", width, height)
    if signature.platform == PYTHON:
        size = _SIZE.fullmatch(notes.get("image_size", ""))
        if size:
            height, width = map(int, size.groups())
            return SizeRequirement("cover", width, height)
    return None


def frame_request(
    signature: Signature, pixels: NDArray[np.uint8], fitted: NDArray[np.uint8] | None = None
) -> ModelRequest:
    """Return the request for a frame in RGB with the shape (height, width, 3).

    ``fitted`` is a stretched copy of it, which is used if it has the size of the model's input.

    Raises:
        UsageError: the model takes no pictures, or its metadata does not say how.
    """
    if pixels.nbytes > FRAME_BYTES_MAX:
        from PIL import Image  # noqa: PLC0415 - sites with only sensors need no Pillow

        half = frame_request(signature, np.asarray(Image.fromarray(pixels).reduce(2)))
        return replace(half, scale=half.scale and (2 * half.scale[0], 2 * half.scale[1]))
    signature = picture_signature(signature) or signature
    names, required = names_of(signature), _required(signature)
    if names is not None and names.columns:
        if [column.type for column in names.columns] != [IMAGE]:
            raise _no_frames(signature, RowReader(names).describe_columns())
        return ModelRequest(signature, _ppm(pixels), content_type=PPM)
    kind = kinds_of(signature).inputs[required[0].name] if len(required) == 1 else None
    if kind == "tensor":
        tensor, scale = _pixel_tensor(signature, required[0], pixels, fitted)
        header = _header(signature, [_binary_input(required[0], tensor.shape, tensor.nbytes)])
        return ModelRequest(signature, [tensor.reshape(-1).data], header, scale=scale)
    if [spec.name for spec in required] == ["image", "candidate_labels"]:
        mend = """push it with --defaults '{"candidate_labels": ["a cat", "a dog"]}'"""
        raise _no_frames(signature, "it needs candidate_labels", mend)
    if kind not in ("image", "file"):
        raise _no_frames(signature, f"it takes {', '.join(spec.name for spec in required)}, and not one image")
    file = _ppm(pixels)
    size = sum(map(len, file))
    inputs = [_binary_input(required[0], (1,), 4 + size)]
    if dict(signature.notes).get("task") in ("object-detection", "zero-shot-object-detection"):
        inputs.append({"name": "threshold", "datatype": "BYTES", "shape": [1], "data": [str(SCORE_FLOOR)]})
    return ModelRequest(signature, [size.to_bytes(4, "little"), *file], _header(signature, inputs))


def _required(signature: Signature) -> list[TensorSpec]:
    optional = kinds_of(signature).optional
    return [spec for spec in signature.inputs if spec.name not in optional] or [*signature.inputs[:1]]


def _no_frames(signature: Signature, why: str, mend: str = "name a model for images") -> UsageError:
    return UsageError(f"model {signature.name!r} cannot take frames", why=why, mend=mend)


def _ppm(pixels: NDArray[np.uint8]) -> list[bytes | memoryview]:
    return [b"P6\n%d %d\n255\n" % pixels.shape[1::-1], pixels.ravel().data]


def _binary_input(spec: TensorSpec, shape: Sequence[int], size: int) -> dict[str, Any]:
    return {"name": spec.name, "datatype": spec.datatype.name, "shape": shape, "parameters": {"binary_data_size": size}}


def _header(signature: Signature, inputs: list[dict[str, Any]]) -> bytes:
    """Ask for all outputs but files: a picture with boxes drawn in would be encoded for nothing."""
    wanted = [
        {"name": name} for name, kind in kinds_of(signature).outputs.items() if kind in ("tensor", "json", "text")
    ]
    if not wanted:
        raise _no_frames(signature, "it returns only files, which events never hold", "return boxes or a class too")
    return orjson.dumps({"inputs": inputs, "outputs": wanted, "parameters": {"binary_data_output": True}})


def _pixel_layout(signature: Signature, spec: TensorSpec) -> tuple[tuple[int, int, int], bool, bool]:
    """Return the input's height, width and channels, whether the channels come first, and whether it is a batch."""
    takes = f"it takes {spec.datatype.name} {list(spec.shape)}"
    is_any_shape = signature.platform == PYTHON and spec.shape in ((FREE,), (FREE,) * 3)
    match (FREE, FREE, 3) if is_any_shape else spec.shape:
        case [*batch, height, width, 1 | 3 as channels] if batch in ([], [1], [FREE]):
            is_planar = False
        case [*batch, 1 | 3 as channels, height, width] if batch in ([], [1], [FREE]):
            is_planar = True
        case _:
            raise _no_frames(signature, f"{takes}, which is not an image of bytes", _WRAP)
    if spec.datatype.name != "UINT8":
        raise _no_frames(signature, f"{takes}, and does not say how pixels are scaled", _WRAP)
    return (height, width, channels), is_planar, bool(batch)


def _pixel_tensor(
    signature: Signature, spec: TensorSpec, pixels: NDArray[np.uint8], fitted: NDArray[np.uint8] | None
) -> tuple[NDArray[np.uint8], tuple[float, float]]:
    """Return the frame in the input's size and layout, and ``ModelRequest.scale``."""
    (height, width, channels), is_planar, is_batch = _pixel_layout(signature, spec)
    own_height, own_width, _ = pixels.shape
    width, height = own_width if width == FREE else width, own_height if height == FREE else height
    if fitted is not None and fitted.shape[:2] == (height, width):
        pixels = fitted
    if pixels.shape != (height, width, channels):
        from PIL import Image  # noqa: PLC0415 - sites with only sensors need no Pillow

        image = Image.fromarray(pixels).resize((width, height), Image.Resampling.BILINEAR, reducing_gap=1.0)
        pixels = np.atleast_3d(np.asarray(image.convert("L") if channels == 1 else image))
    tensor = np.ascontiguousarray(pixels.transpose(2, 0, 1) if is_planar else pixels)
    return tensor[None] if is_batch else tensor, (own_width / width, own_height / height)
