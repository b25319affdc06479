"""Collects the cells of a table by column, before it is known what they mean."""

from array import array
from collections import defaultdict
from collections.abc import Sequence
from hashlib import blake2b
from itertools import compress
from math import isnan, nan
from typing import cast

import msgpack
import numpy as np
from numpy.typing import NDArray

from agent.logic.bundles.cell_values import END, EXACT_MAX, MISSING
from agent.logic.bundles.notation import NO_FILE

Cell = str | float | None
Part = str | NDArray[np.float64]
"""Consecutive cells of a column: numbers, or texts joined by ``END``. This takes a tenth of a list's memory."""

CELLS_UNPACKED_MAX = 100_000
"""Cells held as Python objects of some 60 bytes each."""


class Cells:
    """The cells of a table. Rows without any value are left out."""

    def __init__(self, source: object, names: Sequence[str], unit: str) -> None:
        """``source`` and ``unit`` (``line`` or ``row``) name a cell's place in errors."""
        self.source, self.names, self.unit = source, names, unit
        self.columns: list[list[Part]] = [[] for _ in names]
        self.separator = NO_FILE
        self.stated = 0
        """The ``Notation`` that the data set's settings name."""
        self.has_sure_text = True
        """False if characters outside ASCII may have been decoded wrongly."""
        self.opaque: set[int] = set()
        """Columns of bytes, written in hexadecimal: they are text, even if they have only digits."""
        self.unknown = defaultdict[int, set[int]](set)
        """By column, the lines or rows in which a workbook has an error, or a formula without its result."""
        self.skipped: list[str] = []
        """Lines that were left out, each with what is wrong; for this site only."""
        self.rows_packed = max(1, CELLS_UNPACKED_MAX // max(1, len(names)))
        """Rows that are packed together."""
        self.keys = array("Q")
        """The key of each row; see ``key_of``."""
        self._numbers = array("Q")
        self._rows: list[Sequence[Cell]] = []

    @property
    def count(self) -> int:
        """Number of rows."""
        return len(self._numbers)

    def add(self, row: Sequence[Cell], number: int) -> None:
        """Add a row; ``number`` is its line or row in the source."""
        if _is_missing(row[0]) and all(map(_is_missing, row)):
            return
        self._numbers.append(number)
        self.keys.append(key_of(row))
        self._rows.append(row)
        if len(self._rows) == self.rows_packed:
            self.pack()

    def pack(self) -> None:
        """Pack the rows added last; call it after the last row."""
        if self._rows:
            for parts, cells in zip(self.columns, zip(*self._rows, strict=True), strict=True):
                parts.append(_packed(cells))
            self._rows = []

    def keep(self, is_kept: NDArray[np.bool_]) -> None:
        """Drop the other rows; call it after the last ``pack``."""
        if is_kept.all():
            return
        chosen = np.split(is_kept, range(self.rows_packed, self.count, self.rows_packed))
        for parts in self.columns:
            parts[:] = [
                END.join(compress(part.split(END), some)) if isinstance(part, str) else part[some]
                for part, some in zip(parts, chosen, strict=True)
                if some.any()
            ]
        self.keys, self._numbers = (array("Q", compress(numbers, is_kept)) for numbers in (self.keys, self._numbers))

    def find_unknown(self, column: int) -> int | None:
        """Return the index of the first row that is ``unknown`` in a column; rows that were left out do not count."""
        numbers = self.unknown.get(column)
        return next((row for row, number in enumerate(self._numbers) if number in numbers), None) if numbers else None

    def place(self, row: int) -> str:
        """Describe where the row with this index is: ``visits.csv line 7``."""
        return f"{self.source} {self.unit} {self._numbers[row]}"


def key_of(row: Sequence[object]) -> int:
    """Return a digest of a row's cells. Empty cells at its end do not count, so that a new column changes no digest."""
    end = len(row)
    while end and row[end - 1] in (None, ""):
        end -= 1
    content = msgpack.packb(row[:end], default=str, unicode_errors="surrogatepass", buf_size=1024)
    return int.from_bytes(blake2b(content, digest_size=8).digest(), "little")


def _is_missing(cell: Cell) -> bool:
    return cell is None or (isinstance(cell, str) and cell.strip().lower() in MISSING)


def _packed(cells: Sequence[Cell]) -> Part:
    if not any(isinstance(cell, str) for cell in cells):
        numbers = np.array([nan if cell is None else cell for cell in cells], np.float64)
        if not (np.abs(numbers) >= EXACT_MAX).any() or int not in map(type, cells):
            return numbers
    try:
        joined = END.join(cast("Sequence[str]", cells))
    except TypeError:  # numbers among texts, as SQLite and JSON allow, or very long ones
        joined = END.join(cell if isinstance(cell, str) else format_number(cell) for cell in cells)
    if joined.count(END) >= len(cells):  # fixed-width exports leave such characters
        texts = (cell if isinstance(cell, str) else format_number(cell) for cell in cells)
        joined = END.join(text.replace(END, "") for text in texts)
    return joined


def format_number(number: float | None) -> str:
    """Write a number among texts so that it has one meaning: 1.234 could be 1234, 1.2340 could not."""
    if number is None or isnan(number):
        return ""
    if float(number).is_integer():
        return str(int(number))
    text = repr(float(number))
    return f"{text}0" if len(text.partition(".")[2]) == len("234") else text
