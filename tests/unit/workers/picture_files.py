"""One grey picture in files of every kind, each of which has to be read as the same pixels."""

import io
import struct

import numpy as np
from PIL import Image

PIXELS = np.random.default_rng(0).integers(0, 256, (24, 40), np.uint8)
_GREY = Image.fromarray(PIXELS)
_DEEP = PIXELS.astype(np.uint16) * 256 + 200


def saved(image: Image.Image, kind: str = "PNG", **options) -> bytes:
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def _exif(*more: bytes) -> bytes:
    """Say that the picture is to be turned to the right; ``more``: further tags."""
    tags = (struct.pack("<HHII", 0x0112, 3, 1, 6), *more)
    return b"Exif\0\0II*\0" + struct.pack("<IH", 8, len(tags)) + b"".join(tags) + bytes(4)


def _on_side(pixels: np.ndarray) -> Image.Image:
    return Image.fromarray(np.rot90(pixels))


_TEXT_AS_RESOLUTION = struct.pack("<HHI4s", 0x011A, 2, 4, b"abc\0")
_BLACK, _INK = Image.new("L", _GREY.size), Image.fromarray(255 - PIXELS)
_BLACK_PALETTE = _INK.copy()
_BLACK_PALETTE.putpalette(bytes(3 * 256))
DRAWINGS = {
    "alpha": saved(Image.merge("RGBA", [_BLACK] * 3 + [_INK])),
    "grey and alpha": saved(Image.merge("LA", [_BLACK, _INK])),
    "palette with alpha": saved(_BLACK_PALETTE, transparency=bytes(range(256))),
}
"""Black ink on nothing, which gives the picture on white."""
FILES = {
    "grey": saved(_GREY),
    "16 bits": saved(Image.fromarray(_DEEP)),
    "16 bits with a transparent value": saved(Image.fromarray(_DEEP), transparency=999),
    "16 bits on its side": saved(_on_side(_DEEP), exif=_exif()),
    "16 bits in TIFF": saved(Image.fromarray(_DEEP), "TIFF"),
    "16 bits in big-endian TIFF": saved(Image.fromarray(_DEEP.astype(">u2")), "TIFF"),
    "16 bits in PGM": saved(Image.fromarray(_DEEP), "PPM"),
    **DRAWINGS,
    "opaque alpha": saved(_GREY.convert("RGBA")),
    "palette": saved(_GREY.convert("P")),
    "GIF": saved(_GREY, "GIF"),
    "CMYK": saved(_GREY.convert("CMYK"), "TIFF"),
    "WebP": saved(_GREY.convert("RGB"), "WEBP", lossless=True),
    "on its side": saved(_on_side(PIXELS), exif=_exif()),
    "on its side with a wrong tag": saved(_on_side(PIXELS), exif=_exif(_TEXT_AS_RESOLUTION)),
}
FLOATS = saved(Image.fromarray(PIXELS / np.float32(255)), "TIFF")
