"""Decodes the images of a folder with Pillow, one at a time or all at once."""

import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import ceil, sqrt
from pathlib import Path
from typing import BinaryIO

import numpy as np
import torch
from PIL import Image, UnidentifiedImageError
from torch import Tensor

from agent.workers import image_decoding
from agent.workers.data.errors import DatasetUnreadable, ImagesUnsuitable
from agent.workers.data.images.lazy_images import Column, LazyImages
from agent.workers.sandbox.out_of_memory import is_out_of_memory

Size = tuple[int, int]
"""Width and height."""
ORIENTATION = 0x0112
ON_SIDE = (5, 6, 7, 8)
"""The values of EXIF's orientation tag with which width and height change places."""
GREY, COLOUR = 1, 3
"""Channels."""
_DAMAGE = (OSError, ValueError, SyntaxError, EOFError, struct.error, Image.DecompressionBombError)
TOO_LARGE = 'table["image"] holds all images decoded; return table.dataset(transform) from load instead'


@dataclass(frozen=True, slots=True)
class ImageFacts:
    """What is known of an image without keeping its pixels."""

    stored: Size
    upright: Size
    channels: int
    is_deep: bool
    """It has 16 bits a pixel."""


def examine(path: Path) -> ImageFacts:
    """Decode an image to its end, because its header does not tell that it is cut off.

    Raises:
        DatasetUnreadable: it is damaged.
        ImagesUnsuitable: it has 32 bits a pixel.
    """
    with _opened(path) as image:
        is_deep, size = _is_deep(image), image.size
        if image.format in ("JPEG", "MPO"):
            image.draft(None, (1, 1))  # reads all of the file, and computes a 64th of the pixels
            image.load()
        else:
            image.load()
            size = image.size  # Pillow has turned a TIFF upright
        is_on_side = image.getexif().get(ORIENTATION) in ON_SIDE
        channels = GREY if is_deep or image.mode in {"1", "L", "LA"} else COLOUR
        return ImageFacts(size, size[::-1] if is_on_side else size, channels, is_deep)


def decode(source: Path | BinaryIO, channels: int, *, is_turned: bool = True) -> Tensor:
    """Return an image with the shape (channels, height, width), as uint8 or uint16; ``is_turned``: as EXIF says.

    Raises:
        DatasetUnreadable, ImagesUnsuitable: as ``examine``.
    """
    pixels = pixels_of(_decoded(source, channels, is_turned=is_turned))
    return pixels if len(pixels) == channels else pixels.repeat(channels, 1, 1)


def pixels_of(image: Image.Image) -> Tensor:
    """Return the pixels with the shape (channels, height, width)."""
    pixels = np.array(image, np.uint16 if image.mode.startswith("I") else None)
    return torch.from_numpy(np.ascontiguousarray(np.atleast_3d(pixels).transpose(2, 0, 1)))


def for_transforms(pixels: Tensor) -> Image.Image | Tensor:
    """Return an image as torchvision's transforms take it; Pillow has no colours of 16 bits, so those become 0 to 1."""
    if pixels.dtype == torch.uint16:
        return pixels.float().div_(torch.iinfo(torch.uint16).max)
    planes = pixels.reshape(-1, *pixels.shape[-2:])  # IDX images have no channels
    return Image.fromarray(planes.permute(1, 2, 0).squeeze(2).numpy())


@dataclass(frozen=True, slots=True)
class ImageFiles(LazyImages):
    """The column ``image`` of a folder."""

    folder: Path
    files: Sequence[Path]
    channels: int
    is_deep: bool
    size: Size | None
    """Of all images of the folder; None if they differ."""
    is_turned: bool = True
    outside: Sequence[Path] = ()

    def pixels(self, row: int) -> Tensor:
        """See ``LazyImages``."""
        return decode(self.folder / self.files[row], self.channels, is_turned=self.is_turned)

    def picture(self, row: int) -> Image.Image | Tensor:
        """See ``LazyImages``."""
        if self.is_deep:
            return for_transforms(self.pixels(row))
        return _decoded(self.folder / self.files[row], self.channels, is_turned=self.is_turned)

    def column(self) -> Column:
        """See ``LazyImages``."""
        rows = range(len(self.files))
        try:
            if self.size is None:
                return [self.pixels(row) for row in rows]
            kind = torch.uint16 if self.is_deep else torch.uint8
            images = torch.empty((len(rows), self.channels, *self.size[::-1]), dtype=kind)
            for row in rows:
                images[row] = self.pixels(row)
        except (MemoryError, RuntimeError) as error:
            if is_out_of_memory(error):
                raise MemoryError(TOO_LARGE) from None
            raise
        return images

    def take(self, rows: Sequence[int]) -> "ImageFiles":
        """See ``LazyImages``."""
        return replace(self, files=[self.files[row] for row in rows])

    def sample(self, rows: Sequence[int], bytes_max: int) -> Column:
        """See ``LazyImages``."""
        images = []
        for pixels in map(self.pixels, rows):
            step = ceil(sqrt(pixels.nbytes / bytes_max))
            images.append(pixels[:, ::step, ::step].contiguous())
        return images if self.size is None else torch.stack(images)


def _decoded(source: Path | BinaryIO, channels: int, *, is_turned: bool) -> Image.Image:
    """An image of 16 bits stays grey."""
    with _opened(source) as image:
        is_deep, found = _is_deep(image), image_decoding.decoded(image, is_turned=is_turned)
        found = found if is_deep else image_decoding.plain(found, "L" if channels == GREY else "RGB")
    found.info = {}  # so that no transform turns it again
    return found


def _is_deep(image: Image.Image) -> bool:
    """Whether it has 16 bits a pixel.

    Raises:
        ImagesUnsuitable: it has more, or negative values.
    """
    try:
        image_decoding.check_range(image)
    except image_decoding.UnknownRange as error:
        name = getattr(image, "filename", "") or "the image"
        raise ImagesUnsuitable(f"cannot train on {name}", why=error.why, mend=error.mend) from None
    return image_decoding.is_deep(image)


@contextmanager
def _opened(source: Path | BinaryIO) -> Iterator[Image.Image]:
    try:
        with Image.open(source) as image:
            yield image
    except _DAMAGE as error:
        is_unknown = isinstance(error, UnidentifiedImageError)
        raise DatasetUnreadable(
            f"cannot read {source if isinstance(source, Path) else 'the image'}",
            why="it is no image" if is_unknown else getattr(error, "strerror", "") or str(error),
            mend="replace or delete the image",
        ) from None
