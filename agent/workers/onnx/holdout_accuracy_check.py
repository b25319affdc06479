"""Checks a model version's accuracy on the site's own labelled images before it serves there.

The hold-out files (``idx_file``) are passed as descriptors, and only the verdict leaves the process. The
model must have one float32 input with as many elements as an image has pixels (0 to 1), not counting the batch
dimension, and its first output must hold a score for each class.
"""

import os
from math import prod

import numpy as np

from agent.workers.data.images.idx_file import IMAGES_MAGIC, LABELS_MAGIC, Bytes, read_idx
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import ModelSession

IMAGES_MAX = 2000
"""Images used: enough for an accuracy within one percentage point; two seconds at a millisecond each."""
BATCH = 50


def check_accuracy(
    session: ModelSession, images: int, labels: int, accuracy_min: float, *, hides_accuracy: bool = False
) -> None:
    """Measure the accuracy on the first ``IMAGES_MAX`` images; the descriptors stay open.

    Raises:
        LoadRefused: the accuracy is too low, or the files or the model are unsuitable.
    """
    pixels, wanted = _read(images, IMAGES_MAGIC, 3), _read(labels, LABELS_MAGIC, 1)
    count = min(len(pixels), len(wanted), IMAGES_MAX)
    if not count:
        raise LoadRefused("this site's hold-out has no images")
    shape, batch = _input(session, pixels[0].size)
    right = 0
    for start in range(0, count - count % batch, batch):
        given = pixels[start : start + batch].reshape(batch, *shape).astype(np.float32) / 255.0
        try:
            found = session.run_plain({session.signature.inputs[0].name: given})[0]
        except Exception as error:  # noqa: BLE001 - ONNX Runtime's exceptions share no base
            # Its text may quote a pixel, and other sites see the refusal.
            raise LoadRefused(f"it fails on this site's hold-out: {type(error).__name__}") from None
        classes = found.reshape(batch, -1).argmax(axis=1)
        right += int((classes == wanted[start : start + batch]).sum())
    checked = count - count % batch
    if not checked or right < accuracy_min * checked:
        found_text = "too low" if hides_accuracy else f"{right / max(1, checked):.3f}"
        raise LoadRefused(
            f"its accuracy on {checked} images of this site's hold-out is {found_text}; {accuracy_min:g} is asked for"
        )


def _input(session: ModelSession, pixels: int) -> tuple[tuple[int, ...], int]:
    """Return the shape of one image for the model, and the batch size."""
    inputs = session.signature.inputs
    spec = inputs[0]
    first, rest = spec.shape[:1], spec.shape[1:]
    if len(inputs) != 1 or spec.datatype.name != "FP32" or prod(rest) != pixels or -1 in rest:
        described = ", ".join(f"{tensor.name} {list(tensor.shape)} {tensor.datatype.name}" for tensor in inputs)
        raise LoadRefused(
            f"it cannot be judged by this site's hold-out: it takes {described}, an image has {pixels} pixels"
        )
    return rest, first[0] if first[0] > 0 else BATCH


def _read(descriptor: int, magic: int, dimensions: int) -> Bytes:
    try:
        with os.fdopen(descriptor, "rb", closefd=False) as file:
            file.seek(0)
            data, shape = read_idx(file, magic, dimensions)
    except (OSError, ValueError) as error:
        raise LoadRefused(f"this site's hold-out cannot be read: {error}") from None
    return data.reshape(shape)
