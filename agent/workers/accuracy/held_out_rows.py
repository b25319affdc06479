"""The held-out rows of a data set, with their cells as an application would send them."""

import math
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from agent.drivers.datasets.data_format_detection import LABEL
from agent.logic.bundles.column_kinds import DATES, EMPTY, IMAGES, NUMBERS
from agent.logic.bundles.notation import Notation
from agent.logic.training.trainer_messages import LocalData
from agent.workers.accuracy.errors import Unmeasurable
from agent.workers.data.folders import found_classes
from agent.workers.data.images.image_files import ImageFiles
from agent.workers.data.local_data import read_local_data

IMAGE = "image"
_TYPES = {NUMBERS: "float64", EMPTY: "float64", DATES: "date"}
"""Column types with which no digit is lost."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class HeldOutRows:
    """The rows that a job without ``time_column`` or ``group_column`` holds out."""

    def __init__(self, data: LocalData, target: str, texts: Iterable[str] = ()) -> None:
        """Read the rows. ``texts`` names the columns whose cells stay as they are written, as the target's cells do.

        Raises:
            ConfigError: the data cannot be read.
            Unmeasurable: they have no column ``target``.
        """
        classes = found_classes(Path(data.path))
        self._labels = classes.get(LABEL, [])
        self._table = table = read_local_data(data, classes)[1]
        self.target, self.persons = target.casefold(), table.persons
        if not Path(data.path).is_dir() and target in table:
            types = {info.name: _TYPES[info.kind] for info in table.infos if info.kind in _TYPES}
            types |= {column.casefold(): "text" for column in (target, *texts) if column in table}
            self._table = read_local_data(data, {}, types=types)[1]
        self._kinds = {info.name: info.kind for info in self._table.infos}
        self._zoned = {info.name for info in self._table.infos if info.notation & (Notation.UTC | Notation.OFFSETS)}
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
        """Return the numbers of a limited sample of the rows with a target.

        The sample is spread evenly, because the data may be sorted by class.
        """
        rows = [row for row in range(self._table.count) if self.expected(row).strip()]
        count = min(most, len(rows))
        return [rows[at * len(rows) // count] for at in range(count)]

    def expected(self, row: int) -> str:
        """The target, as it is written."""
        cell = self.cell(self.target, row)
        return self._labels[cell] if self._labels and isinstance(cell, int) else str(cell)

    def cell(self, name: str, row: int) -> Any:
        """A text, a number, or a date as in ISO 8601; None for a missing number or date."""
        cell = self._stored(name, row)
        if self._kinds.get(name.casefold()) != DATES or not isinstance(cell, int | float):
            return cell
        moment = _EPOCH + timedelta(milliseconds=round(cell * 86_400_000))
        written = moment.isoformat()
        return written if name.casefold() in self._zoned else written.removesuffix("+00:00").removesuffix("T00:00:00")

    def element(self, name: str, row: int) -> Any:
        """A cell for a tensor, as in training: a date is days since 1970, and a missing number NaN."""
        return math.nan if (cell := self._stored(name, row)) is None else cell

    def _stored(self, name: str, row: int) -> Any:
        cell = None if self.is_image(name) else self._table[name][row]
        if isinstance(cell, str):
            return cell
        if not isinstance(cell, Tensor) or cell.dim():
            raise Unmeasurable(f"the column {name!r} has neither texts nor numbers")
        number = float(cell)
        return None if math.isnan(number) else int(number) if number.is_integer() else number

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
