"""The picture in a request, as pixels for another model and as the file that is kept.

The learning worker has no sandbox, so a confined process decodes the files that applications send. What is kept is
upright, and has no EXIF data such as a position.
"""

import io
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Final

import numpy as np
from numpy.typing import NDArray

from agent.drivers.system.extras import site_advice
from agent.foundation.errors import UsageError
from agent.workers.image_conversion import converted

LOSSLESS_PIXELS_MAX: Final = 1_000_000
"""JPEG would erase the little that a dark frame shows. Larger pictures take too much space as PNG."""
_FRAME: Final = re.compile(rb"P6\n([1-9]\d{0,4}) ([1-9]\d{0,4})\n255\n")
"""The header with which streams send their frames."""


@dataclass(frozen=True, slots=True, eq=False)
class RequestImage:
    """An image file, or pixels with the shape (height, width, 1 or 3). Its methods block."""

    content: bytes | memoryview | NDArray[np.uint8]
    is_trusted: bool = False
    """Whether the worker has written the file itself."""

    def pixels(self) -> NDArray[np.uint8]:
        """Return the pixels in RGB; raises ``UsageError`` if the file cannot be decoded."""
        if find_spec("PIL") is None:
            raise UsageError("images cannot be kept without Pillow", mend=site_advice("images"))
        content = self.content
        if isinstance(content, np.ndarray):
            return np.broadcast_to(content, (*content.shape[:2], 3))
        if (head := _FRAME.match(content)) and len(content) == head.end() + 3 * int(head[1]) * int(head[2]):
            return np.frombuffer(content, np.uint8, offset=head.end()).reshape(int(head[2]), int(head[1]), 3)
        from PIL import Image  # noqa: PLC0415 - a site with only tables may lack it

        if not self.is_trusted:
            content = b64decode(converted([b64encode(content).decode()])[0].rpartition(",")[2])
        return np.asarray(Image.open(io.BytesIO(content), formats=("PNG", "JPEG")).convert("RGB"))

    def encoded(self) -> tuple[bytes, str, tuple[int, int]]:
        """Return the file to keep, its suffix, and its width and height; raises as ``pixels``."""
        pixels = self.pixels()
        from PIL import Image  # noqa: PLC0415 - as above

        # Jobs get one channel if all files of a data set are grey.
        is_grey = (pixels == pixels[..., :1]).all()
        image, file = Image.fromarray(pixels[..., 0] if is_grey else pixels), io.BytesIO()
        kind, suffix = ("png", ".png") if image.width * image.height <= LOSSLESS_PIXELS_MAX else ("jpeg", ".jpg")
        image.save(file, kind, compress_level=1, quality=95, subsampling=0)
        return file.getvalue(), suffix, image.size
