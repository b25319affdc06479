"""Makes pictures small enough to keep many of them, or to send one to another site."""

import io
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from PIL.Image import Image

QUALITY: Final = 70


class PreviewSize(NamedTuple):
    """The limits of a preview."""

    side_max: int
    bytes_max: int


SMALL: Final = PreviewSize(640, 48 << 10)
"""For snapshots and metered links."""
LARGE: Final = PreviewSize(1280, 300 << 10)
"""As wide as the web UI shows a picture, and well within an answer to another site."""


def preview(image: "Image", size: PreviewSize) -> bytes:
    """Shrink ``image`` until its JPEG is within the limits, and return that."""
    side = min(size.side_max, max(image.size))
    while True:
        image.thumbnail((side, side), reducing_gap=1.0)
        image.save(encoded := io.BytesIO(), "JPEG", quality=QUALITY)
        if encoded.tell() <= size.bytes_max:
            return encoded.getvalue()
        side = side * 4 // 5
