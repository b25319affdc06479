"""The held-out rows of a data set, with their cells as an application would send them."""

import math
from datetime import UTC, datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from agent.bundles.column_kinds import DATES, EMPTY, IMAGES, NUMBERS
from agent.training.data_format_detection import LABEL
from agent.training.trainer_messages import LocalData
from agent.workers.accuracy.errors import Unmeasurable
from agent.workers.data.folders import found_classes
from agent.workers.data.images.image_files import ImageFiles
from agent.workers.data.local_data import read_local_data

IMAGE = "image"
EPOCH = datetime.fromtimestamp(0, UTC)
_TYPES = {NUMBERS: "float64", EMPTY: "float64", DATES: "text"}
"""So that no digit is lost, and dates stay as they are written."""


class HeldOutRows:
    """The rows that a job without ``time_column`` or ``group_column`` holds out."""

    def __init__(self, data: LocalData, target: str) -> None:
        """Read them.

        Raises:
            ConfigError: the data cannot be read.
            Unmeasurable: they have no column ``target``.
        """
        classes = found_classes(Path(data.path))
        self._labels = classes.get(LABEL, [])
        self._table = table = read_local_data(data, classes)[1]
        self.target = target.casefold()
        if not Path(data.path).is_dir() and target in table:
            types = {one.name: _TYPES[one.kind] for one in table.infos if one.kind in _TYPES}
            self._table = read_local_data(data, {}, types=types | {self.target: "text"})[1]
        self._days = {one.name: table[one.name] for one in table.infos if one.kind == DATES}
        self._kinds = {one.name: one.kind for one in table.infos}
        self.require(target)

    @property
    def others(self) -> list[str]:
        """Names of the columns besides the target."""
        return [str(name) for name in self._table if name != self.target]

    def require(self, name: str) -> None:
        """Raise ``Unmeasurable`` unless there is such a column."""
        if name not in self._table:
            raise Unmeasurable(f"the data have no column {name!r}", mend="atoll doctor lists them")

    def is_image(self, name: str) -> bool:
        """Whether the column has pictures."""
        return self._kinds.get(name.casefold()) in IMAGES

    def chosen(self, most: int) -> list[int]:
        """Numbers of at most so many rows with a target, evenly spread: the data may be sorted by class."""
        rows = [row for row in range(self._table.count) if self.expected(row).strip()]
        count = min(most, len(rows))
        return [rows[at * len(rows) // count] for at in range(count)]

    def expected(self, row: int) -> str:
        """The target, as it is written."""
        cell = self.cell(self.target, row)
        return self._labels[cell] if self._labels and isinstance(cell, int) else str(cell)

    def cell(self, name: str, row: int) -> Any:
        """A text or a number; None for a missing number."""
        cell = None if self.is_image(name) else self._table[name][row]
        if isinstance(cell, str):
            return cell
        if not isinstance(cell, Tensor) or cell.dim():
            raise Unmeasurable(f"the column {name!r} has neither texts nor numbers")
        number = float(cell)
        return None if math.isnan(number) else int(number) if number.is_integer() else number

    def date(self, name: str, row: int) -> Any:
        """A date in ISO 8601, however it is written; as ``cell`` for another column."""
        if name not in self._days:
            return self.cell(name, row)
        days = float(self._days[name][row])
        return None if math.isnan(days) else (EPOCH + timedelta(days)).isoformat()

    def pixels(self, row: int) -> NDArray[np.uint8 | np.uint16]:
        """A picture of shape (channels, height, width)."""
        files = self._table.lazy_images
        image = self._table[IMAGE][row] if files is None else files.pixels(row)
        assert isinstance(image, Tensor)
        return image.reshape(-1, *image.shape[-2:]).numpy()

    def file(self, name: str, row: int) -> bytes:
        """The file of a picture, or a text in UTF-8."""
        if not self.is_image(name):
            return str(self.cell(name, row)).encode()
        if isinstance(files := self._table.lazy_images, ImageFiles):
            return (files.folder / files.files[row]).read_bytes()
        content = BytesIO()  # of IDX files
        Image.fromarray(self.pixels(row)[0]).save(content, "PNG")
        return content.getvalue()
