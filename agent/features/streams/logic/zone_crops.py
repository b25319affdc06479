"""Cuts a zone out of a frame, for a model that judges whole pictures."""

import math
from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.features.streams.logic.model_requests import ModelRequest, frame_request
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.model_names import names_of

GREY: Final = (114, 114, 114)
"""The usual padding of pictures in training."""


def zone_request(signature: Signature, pixels: NDArray[np.uint8], corners: Sequence[Sequence[float]]) -> ModelRequest:
    """Return the request for the rectangle around a zone, in which all else is grey."""
    from PIL import Image, ImageDraw  # noqa: PLC0415 - sites with only sensors need no Pillow

    height, width, _ = pixels.shape
    across = [x * width for x, _ in corners]
    down = [y * height for _, y in corners]
    left = min(int(min(across)), width - 1)
    top = min(int(min(down)), height - 1)
    right = max(math.ceil(max(across)), left + 1)
    bottom = max(math.ceil(max(down)), top + 1)
    picture = Image.fromarray(pixels[top:bottom, left:right].copy())
    outside = Image.new("1", picture.size, 1)
    ImageDraw.Draw(outside).polygon([(x - left, y - top) for x, y in zip(across, down, strict=True)], 0)
    picture.paste(GREY, mask=outside)
    if names_of(signature):  # a job's model may take only the size that it was trained on
        picture = picture.resize((width, height))
    return frame_request(signature, np.asarray(picture))
