"""Reads folders of images, of text files and of any other files; a subfolder is the label of its files."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image, ImageOps

from agent.foundation.text_file_encoding import decode_text
from agent.training.data_format_detection import LABEL, Format, files_in
from agent.workers.data.column_table import Column, ColumnTable
from agent.workers.data.label_encoding import LabelEncoder
from agent.workers.idx_dataset import DatasetUnreadable, ImagesUnsuitable

ORIENTATION = 0x0112
"""EXIF tag of photos; 5 and above: stored on their side."""
ON_SIDE = 5
GREY, COLOUR = "L", "RGB"
DEEP = ("I", "F")
"""Pillow's modes of more than 8 bits a pixel begin with these."""


class Folder:
    """The files of a folder, in the order in which they become rows."""

    def __init__(self, folder: Path, form: Format, classes: Mapping[str, Sequence[str]]) -> None:
        """``form``: images, text files or any files.

        Raises:
            ClassUndeclared: a subfolder is not a class of the job.
            ImagesUnsuitable: an image has more than 8 bits a channel.
            DatasetUnreadable: an image is damaged.
        """
        self._folder, self._format = folder, form
        self._files = list(files_in(folder))
        self._labels: torch.Tensor | None = None
        if form is not Format.FILES and (
            labelled := [one for one in self._files if one.parent.name]
        ):
            self._files = labelled
            declared = {name.casefold(): names for name, names in classes.items()}
            self._labels = _labels(folder, labelled, LabelEncoder(LABEL, declared.get(LABEL, ())))
        if form is Format.IMAGES:
            found = [self._size_and_mode(file) for file in self._files]
            self._mode = COLOUR if any(mode == COLOUR for _, mode in found) else GREY
            sizes = {size for size, _ in found}
            self._size = sizes.pop() if len(sizes) == 1 else None

    @property
    def names(self) -> list[str]:
        """Paths of the files within the folder."""
        return [file.as_posix() for file in self._files]

    def table(self, rows: torch.Tensor) -> ColumnTable:
        """Read the files with these numbers."""
        files = [self._files[row] for row in rows.tolist()]
        columns: dict[str, Column] = {}
        if self._labels is not None:
            columns[LABEL] = self._labels[rows]
        match self._format:
            case Format.IMAGES:
                columns["image"] = self._images(files)
            case Format.TEXTS:
                columns["text"] = [self._text(file) for file in files]
            case _:
                columns["path"] = [str(self._folder / file) for file in files]
        return ColumnTable(columns, len(files))

    def _text(self, file: Path) -> str:
        return decode_text((self._folder / file).read_bytes(), file, DatasetUnreadable)

    def _size_and_mode(self, file: Path) -> tuple[tuple[int, int], str]:
        """Read the header only."""
        with self._opened(file) as image:
            if image.mode.startswith(DEEP):
                raise ImagesUnsuitable(
                    f"cannot train on {file}", why="it has more than 8 bits a pixel",
                    mend="save the images with 8 bits a channel, so that you choose which values are black and white",
                )  # fmt: skip
            width, height = image.size
            is_grey = image.mode in {"1", GREY, "LA"}
            if image.getexif().get(ORIENTATION, 1) >= ON_SIDE:
                width, height = height, width
            return (height, width), GREY if is_grey else COLOUR

    def _images(self, files: Sequence[Path]) -> Column:
        if self._size is None:
            return [torch.from_numpy(self._pixels(file)) for file in files]
        channels = len(self._mode)
        images = np.empty((len(files), channels, *self._size), np.uint8)
        for at, file in enumerate(files):
            images[at] = self._pixels(file)
        return torch.from_numpy(images)

    def _pixels(self, file: Path) -> NDArray[np.uint8]:
        """Return an image with the shape (channels, height, width)."""
        with self._opened(file) as image:
            upright = ImageOps.exif_transpose(image).convert(self._mode)
            pixels = np.array(upright, np.uint8)
        return np.ascontiguousarray(np.atleast_3d(pixels).transpose(2, 0, 1))

    @contextmanager
    def _opened(self, file: Path) -> Iterator[Image.Image]:
        try:
            with Image.open(self._folder / file) as image:
                yield image
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise DatasetUnreadable(
                f"cannot read {self._folder / file}",
                why=str(error),
                mend="replace or delete the image",
            ) from None


def _labels(folder: Path, files: Sequence[Path], classes: LabelEncoder) -> torch.Tensor:
    numbers = {
        name: classes.number(name) for name in dict.fromkeys(file.parts[0] for file in files)
    }
    if undeclared := [name for name, number in numbers.items() if number < 0]:
        raise classes.undeclared(str(folder), undeclared)
    return torch.tensor([numbers[file.parts[0]] for file in files])
