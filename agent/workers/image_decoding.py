"""Decodes pictures with Pillow, in the same way for data sets and for every kind of model.

A picture is turned upright as its EXIF tag says. ``plain`` then gives its colours as transformers and torchvision read
them: palettes and CMYK become RGB. Unlike there, 16 bits are reduced to their upper 8, and not clipped, and a
transparent picture is put on white: the colour of its transparent pixels is arbitrary, and usually black.
"""

import io
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from operator import attrgetter
from typing import Any, Final

from PIL import Image, ImageOps

from agent.drivers.system.extras import site_advice
from agent.foundation.errors import UsageError
from agent.logic.serving.input_file_type_detection import HEIC, recognize

PIXELS_MAX: Final = 64_500_000
"""Most pixels of a picture in a request. A small file can unpack to any size, and a pixel takes 4 bytes.

Phones with "64 megapixels" take up to 9280 by 6944.
"""
_ORIENTED: Final = ("exif", "Raw profile type exif", "xmp", "XML:com.adobe.xmp")
"""Keys of ``Image.info`` that may say how a picture is to be turned."""


class UnknownRange(UsageError):
    """The file does not say which of its values are black and white."""


def _keeping_depth(method: Callable[..., Image.Image]) -> Callable[..., Image.Image]:
    return lambda *args, **options: _as_deep(method(*args, **options))


class _DeepImage(Image.Image):
    """A grey picture that keeps its 16 bits until it is converted to 8. Pillow would make all values above 255 white.

    Methods that only move pixels return such a picture too. Code that computes new values, as with ``point``, knows
    their range itself.
    """

    copy, crop, reduce, resize, rotate, transform, transpose = map(
        _keeping_depth, attrgetter("copy", "crop", "reduce", "resize", "rotate", "transform", "transpose")(Image.Image)
    )

    def convert(self, mode: str | None = None, *args: Any, **options: Any) -> Image.Image:
        """As Pillow's."""
        if mode is None or mode.startswith(("I", "F")):
            return Image.Image.convert(self, mode, *args, **options)
        upper = Image.Image.convert(self, "I").point(lambda value: value / 256)
        upper.info.pop("transparency", None)  # a value of 16 bits
        return upper.convert("L").convert(mode, *args, **options)


def _as_deep(image: Image.Image) -> Image.Image:
    found = Image.Image.copy(image)
    found.__class__, found.format = _DeepImage, image.format
    return found


def opened(file: bytes) -> Image.Image:
    """Read the header of a request's picture. Pillow raises many kinds of errors for a damaged file.

    Raises:
        UsageError: it has too many pixels, or this site lacks its decoder.
    """
    add_decoder_for(file)
    try:
        return Image.open(io.BytesIO(file))
    except Image.DecompressionBombError:
        why = f"the limit is {2 * (Image.MAX_IMAGE_PIXELS or 0):,} pixels"
        raise UsageError("the image is too large", why=why, mend="scale it down") from None


def check_pixels(file: bytes) -> None:
    """Raise what decoding the picture would. To save time, a JPEG or PNG is decoded only if its structure is odd."""
    image = opened(file)
    if (
        image.format == "JPEG"
        and re.search(rb"\xff[^\0\xd0-\xd7]", file.rpartition(b"\xff\xda")[2][:-2]) is None
        and file.endswith(b"\xff\xd9")
    ):
        return  # no marker interrupts its last scan
    if image.format == "PNG":
        with suppress(OSError, SyntaxError):
            opened(file).verify()
            return
    image.draft(None, (1, 1))
    decoded(image)


def add_decoder_for(file: bytes) -> None:
    """Let Pillow open the file if it is HEIC; raises ``UsageError`` if this site lacks that decoder."""
    if recognize(file) == HEIC:
        _add_heic_decoder()


@cache
def _add_heic_decoder() -> None:
    try:
        from pi_heif import register_heif_opener  # noqa: PLC0415 - not every site has it
    except ImportError:
        why, mend = "this site lacks the package pi-heif", f"send JPEG, or {site_advice('images')}"
        raise UsageError("the HEIC image cannot be decoded", why=why, mend=mend) from None
    Image.init()  # Pillow's decoder of AVIF comes first, because some of those files begin like HEIC
    register_heif_opener(thumbnails=False, depth_images=False, aux_images=False, decode_threads=1)


def decoded(image: Image.Image, *, is_turned: bool = True) -> Image.Image:
    """Read the pixels of an opened file, in the file's own mode; ``is_turned``: as EXIF says.

    Pillow raises many kinds of errors for a damaged file.
    """
    image.load()
    if is_turned:
        image.getexif()  # raises if the tags cannot be read at all
        try:
            ImageOps.exif_transpose(image, in_place=True)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001 - it is upright, but a camera's wrong tag cannot be written anew
            image.info = {key: entry for key, entry in image.info.items() if key not in _ORIENTED}
    return _as_deep(image) if is_deep(image) else image


def is_deep(image: Image.Image) -> bool:
    """Whether a picture is grey with 16 bits a pixel. Of colours with 16 bits, Pillow reads the upper 8."""
    return image.mode.startswith("I;16") or (image.mode == "I" and image.format in ("PNG", "PPM"))


def check_range(image: Image.Image) -> None:
    """Raise ``UnknownRange`` if the pixels have more than 16 bits, or may be negative."""
    if image.mode in ("I", "F") and not is_deep(image):
        raise UnknownRange(
            "the image cannot be used",
            why="its pixels are floats, signed or of 32 bits",
            mend="save it with 8 or 16 bits a channel, so that you choose which values are black and white",
        )


def plain(image: Image.Image, mode: str = "RGB") -> Image.Image:
    """Return a decoded picture with 8 bits a channel, as ``RGB`` or ``L``; raises as ``check_range``."""
    check_range(image)
    if image.has_transparency_data and not is_deep(image):
        drawing = image if image.mode == "RGBA" else image.convert("RGBA")
        image = Image.new("RGB", image.size, "white")
        image.paste(drawing, mask=drawing)
        if mode == image.mode:  # a copy would take up to 258 MB
            return image
    return image.convert(mode)
