"""Chooses the size in which a decoder delivers a picture."""

import math
from dataclasses import dataclass
from typing import Final, Literal

PIXELS_MAX: Final = 4096 * 2304
"""The largest frame, which sets the size of a decoder's shared memory."""
FRAME_BYTES_MAX: Final = 15 << 20
"""Larger frames, of more than 5 megapixels, are halved: by default a site takes requests of up to 16 MiB."""
SHOWN_SIDE_MIN: Final = 640
"""However little a model needs, the longer side keeps this many pixels, because people look at the picture too."""

Size = tuple[int, int]


@dataclass(frozen=True, slots=True)
class SizeRequirement:
    """What a model needs of a picture."""

    mode: Literal["whole", "stretch", "within", "cover"] = "whole"
    """All pixels; exactly this size; or the picture's own shape, within this size or covering it."""
    width: int = 0
    height: int = 0
    is_planar: bool = False
    """Whether the model takes one colour after the other."""


def picture_size(width: float, height: float, width_max: int, fit: SizeRequirement | None) -> Size:
    """Return the size in which a picture with square pixels is delivered. It keeps its shape, and never grows."""
    scale = min(1.0, (width_max or width) / width, math.sqrt(PIXELS_MAX / (width * height)))
    if fit and fit.mode != "whole":
        needed = (max if fit.mode == "cover" else min)(fit.width / width, fit.height / height)
        scale = min(scale, max(needed, SHOWN_SIDE_MIN / max(width, height)))
    if fit and 3 * width * height * scale**2 > FRAME_BYTES_MAX:
        scale /= 2
    return max(1, int(width * scale + 1e-6)), max(1, int(height * scale + 1e-6))
