"""Decides what the cells of a column mean: numbers, dates, classes or text.

A column has the one reading that fits all its cells: ``1.234`` beside ``0.5`` is a decimal number, and beside
``1.234,5`` it is above a thousand. If several readings fit and give different numbers, the other columns decide,
because one program writes all numbers and dates of a file in one way. If they do not settle it, the column is
unclear. It is also unclear if few of its cells differ from the others, such as a word among numbers.
"""

import re
import unicodedata
from collections.abc import Mapping, Sequence
from itertools import chain, islice

import numpy as np
import torch
from numpy.typing import NDArray

from agent.workers.data.column_buffer import END, MISSING, Cells, Part, written
from agent.workers.data.column_table import Column, ColumnUnclear
from agent.workers.data.label_encoding import LabelEncoder
from agent.workers.data.number_and_date_parsing import (
    READINGS,
    REMEDIES,
    SHORT_YEARS,
    UNAMBIGUOUS,
    Reading,
    plain,
)
from agent.workers.idx_dataset import DatasetUnreadable

MISFITS_SHARE = 10
"""A column is text if more than one cell in this many is not a number, else unclear."""
CELL_CHARS_SHOWN = 40
ROWS_SUMMED_MIN, COLUMNS_SUMMED_MIN = 4, 2
"""Below that, a sample can be the sum of others by chance."""
UNNAMED = re.compile(r"|unnamed: \d+|__index_level_\d+__")
"""Columns without a name, also as pandas names them. They number the rows, which says nothing about a sample."""


def columns_of(
    cells: Cells, classes: Mapping[str, Sequence[str]]
) -> dict[str, Column | ColumnUnclear]:
    """Return the columns of ``cells``, which loses them: both need not fit into memory at once.

    Args:
        cells: all rows.
        classes: column name to its classes; a cell becomes the number of its class.

    Raises:
        ClassUndeclared: a cell has a class that is not declared.
    """
    declared = {name.casefold(): names for name, names in classes.items()}
    names = [
        " ".join(unicodedata.normalize("NFC", name).split()).casefold() for name in cells.names
    ]
    fitting = [
        [] if name in declared else _fitting(parts)
        for name, parts in zip(names, cells.columns, strict=True)
    ]
    settled = {readings[0] for readings in fitting if len(readings) == 1}
    columns: dict[str, Column | ColumnUnclear] = {}
    for name, parts, readings in zip(names, cells.columns, fitting, strict=True):
        if UNNAMED.fullmatch(name):
            continue
        if name in columns:
            columns[name] = ColumnUnclear(
                f"{cells.source} has two columns {name!r}", mend="rename or delete one of them"
            )
        elif name in declared:
            columns[name] = _classes(cells, parts, LabelEncoder(name, declared[name]))
        else:
            known = [one for one in readings if one in settled]
            try:
                columns[name] = _values(cells, name, parts, known if len(known) == 1 else readings)
            except ColumnUnclear as unclear:
                columns[name] = unclear
        parts.clear()
    _check_total(cells, columns)
    return columns


def _check_total(cells: Cells, columns: Mapping[str, Column | ColumnUnclear]) -> None:
    """Refuse a last row with the sums of the others, as people add in spreadsheets."""
    tensors = [
        one for one in columns.values() if isinstance(one, torch.Tensor) and one.is_floating_point()
    ]
    summed = [one for one in tensors if cells.count >= ROWS_SUMMED_MIN and not one[-1].isnan()]
    if len(summed) >= COLUMNS_SUMMED_MIN and all(_ends_with_sum(one.numpy()) for one in summed):
        raise DatasetUnreadable(
            f"{cells.place(cells.count - 1)} has the sums of the rows above, and is not a sample",
            mend="delete it",
        )


def _ends_with_sum(numbers: NDArray[np.float32]) -> bool:
    total, above = numbers[-1], numbers[:-1]
    expected = np.nansum(above, dtype=np.float64)
    return bool(np.isclose(expected, total, 1e-5, 0) and not (above >= total).any())


def _fitting(parts: Sequence[Part]) -> list[Reading]:
    """Return the readings that fit all cells; only one if it is sure."""
    fitting = list(READINGS)
    for part in parts:
        if isinstance(part, str):
            end = part.find(END)
            first = plain(part if end < 0 else part[:end])  # spares texts the rest
            fitting = [one for one in fitting if one.cell.fullmatch(first)]
            if not fitting:
                return []
            text = plain(part)
            fitting = [one for one in fitting if one.cells.fullmatch(text)]
    return fitting[:1] if set(UNAMBIGUOUS) & set(fitting) else fitting


def _values(cells: Cells, name: str, parts: Sequence[Part], readings: Sequence[Reading]) -> Column:
    if not readings:
        _check_misfits(cells, name, parts)
        texts = [cell.strip() for part in parts for cell in _text(part).split(END)]
        if not cells.has_sure_text and not all(map(str.isascii, texts)):
            row = next(row for row, text in enumerate(texts) if not text.isascii())
            raise _unclear(
                cells, name, parts, row, "may be other letters: the file does not tell its code page",
                "save the file as UTF-8; in Excel: Save as, CSV UTF-8",
            )  # fmt: skip
        return texts
    numbers, *others = (_numbers(cells, name, parts, reading) for reading in readings)
    for other in others:
        if len(differ := np.flatnonzero(~np.isclose(numbers, other, 0, 0, equal_nan=True))):
            raise _unclear(
                cells, name, parts, int(differ[0]), "has two meanings, and no other cell tells which",
                REMEDIES[readings[0]],
            )  # fmt: skip
    return torch.from_numpy(numbers)


def _numbers(
    cells: Cells, name: str, parts: Sequence[Part], reading: Reading
) -> NDArray[np.float32]:
    numbers, row = np.empty(cells.count, np.float32), 0
    for part in parts:
        text = plain(part) if isinstance(part, str) else ""
        try:
            some = reading.numbers(text) if isinstance(part, str) else part
        except ValueError as error:
            at = row + text.split(END).index(str(error))
            raise _unclear(cells, name, parts, at, "is a day that does not exist") from None
        with np.errstate(over="ignore"):  # above 3e38: infinity
            numbers[row : row + len(some)] = some
        row += len(some)
    return numbers


def _check_misfits(cells: Cells, name: str, parts: Sequence[Part]) -> None:
    """Raise ``ColumnUnclear`` if a column looks like text only because of a few cells, or of short years."""
    for reading in (SHORT_YEARS, *READINGS):
        misfits, others = [], 0
        texts = chain.from_iterable(_text(part).split(END) for part in parts)
        for row, cell in enumerate(map(plain, texts)):
            if not reading.cell.fullmatch(cell):
                misfits.append(row)
                if len(misfits) > 1 + cells.count // MISFITS_SHARE:
                    break
            elif cell.strip() not in MISSING:
                others += 1
        if not misfits:  # only short years: with another reading the column would be no text
            why = "has a year of two digits: its century is unknown"
            raise _unclear(cells, name, parts, 0, why, "save dates as 2024-12-31")
        if others > 1 and len(misfits) <= max(1, others // MISFITS_SHARE):
            why = f"does not fit the other {others} values of the column"
            raise _unclear(cells, name, parts, misfits[0], why)


def _unclear(
    cells: Cells, name: str, parts: Sequence[Part], row: int, why: str, mend: str = "correct the cell, or empty it",
) -> ColumnUnclear:  # fmt: skip
    cell = next(islice((cell for part in parts for cell in _text(part).split(END)), row, None))
    what = f"cannot read column {name!r} in {cells.place(row)}"
    return ColumnUnclear(what, why=f"{cell[:CELL_CHARS_SHOWN]!r} {why}", mend=mend)


def _text(part: Part) -> str:
    if not isinstance(part, str):
        return END.join(map(written, part.tolist()))
    # macOS stores accents as separate characters, and web pages have no-break spaces.
    return part if part.isascii() else unicodedata.normalize("NFC", part).replace("\xa0", " ")


def _classes(cells: Cells, parts: Sequence[Part], classes: LabelEncoder) -> torch.Tensor:
    numbers, row = np.empty(cells.count, np.int64), 0
    for part in parts:
        texts = list(map(str.strip, _text(part).split(END)))
        known = {cell: classes.number(cell) for cell in set(texts)}
        if undeclared := sorted(cell for cell, number in known.items() if number < 0):
            at = next(at for at, cell in enumerate(texts) if known[cell] < 0)
            undeclared.remove(texts[at])
            raise classes.undeclared(cells.place(row + at), [texts[at], *undeclared])
        numbers[row : row + len(texts)] = [known[cell] for cell in texts]
        row += len(texts)
    return torch.from_numpy(numbers)
