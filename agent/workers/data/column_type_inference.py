"""Decides what the cells of a column mean: numbers, dates, classes or text.

A column has the one reading that fits all its cells: ``1.234`` beside ``0.5`` is a decimal number, and beside
``1.234,5`` it is above a thousand. If several readings fit and give different numbers, the other columns decide,
because one program writes all numbers and dates of a file in one way. If they do not settle it, the column is
unclear. It is also unclear if few of its cells differ from the others, such as a word among numbers.

For jobs with epsilon, such cells count as missing instead, because an error would reveal that such a cell exists.

Numbers and dates become float32, unless the job names another type for the column.
"""

import re
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from math import inf, isnan, nan
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from agent.bundles.cell_values import MISSING, composed, plain
from agent.bundles.column_kinds import (
    CLASSES,
    CODES,
    DATES,
    DIGITS,
    EMPTY,
    EXACT,
    FRACTIONS,
    NUMBERS,
    SERIAL_DATES,
    SPELLINGS,
    TEXT,
    TIMES,
    column_name,
)
from agent.workers.data.column_buffer import END, EXACT_MAX, Cells, Part, format_number
from agent.workers.data.column_caveats import are_merged, differ_in_zeros, may_be_serial_dates
from agent.workers.data.column_table import ColumnUnclear
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.images.lazy_images import Column
from agent.workers.data.label_encoding import LabelEncoder
from agent.workers.data.number_and_date_parsing import (
    DATE_READINGS,
    INTEGERS,
    READINGS,
    REMEDIES,
    SHORT_YEARS,
    UNAMBIGUOUS,
    Numbers,
    Reading,
)

MISFITS_SHARE = 10
"""A column is text if more than one cell in this many is not a number, else unclear."""
CELL_CHARS_SHOWN = 40
ROWS_SUMMED_MIN, COLUMNS_SUMMED_MIN = 4, 2
"""With fewer rows or columns, a row can be the sum of the others by chance."""
SERIAL_OF_1970, SERIALS_END = 25_569, 2_958_466
"""Excel's numbers of 1970-01-01 and of the day after 9999-12-31."""
SERIAL_OF_NO_DAY = 60
"""Excel counts a 29 February 1900, which did not exist."""
UNNAMED = re.compile(r"|unnamed: \d+|__index_level_\d+__")
"""Columns without a name, also as pandas names them. They number the rows, which says nothing about a sample."""


@dataclass(frozen=True, slots=True)
class Typed:
    """A column, and what its cells were found to mean."""

    values: Column | ColumnUnclear
    kind: str = TEXT
    """See ``agent.bundles.column_kinds``, also for ``caveat``."""
    caveat: str = ""
    ranks: torch.Tensor | None = None
    """Of the column that orders the rows: the place of each cell among the exact values, which ``values`` may merge."""
    misfits: str = ""
    """Which cells were taken as missing, and why; for this site only."""


def columns_of(
    cells: Cells,
    classes: Mapping[str, Sequence[str]],
    types: Mapping[str, str],
    time_column: str,
    *,
    is_lenient: bool = False,
) -> dict[str, Typed]:
    """Return the columns of ``cells``, and empty ``cells`` on the way, so that both need not fit into memory at once.

    Args:
        cells: all rows.
        classes: column name to its classes; a cell becomes the number of its class.
        types: column name to the type that the job wants.
        time_column: the column that gets ``ranks``.
        is_lenient: a cell that does not fit its column counts as missing.

    Raises:
        ClassUndeclared: a cell has a class that is not declared.
    """
    declared = {column_name(name): names for name, names in classes.items()}
    names = list(map(column_name, cells.names))
    wanted = dict.fromkeys((names[at] for at in cells.opaque), "text")
    wanted |= {column_name(name): one for name, one in types.items()}
    fitting = [
        [] if name in declared or wanted.get(name) == "text" else _fitting(parts)
        for name, parts in zip(names, cells.columns, strict=True)
    ]
    settled = {readings[0] for readings in fitting if len(readings) == 1}
    columns: dict[str, Typed] = {}
    for name, parts, readings in zip(names, cells.columns, fitting, strict=True):
        if UNNAMED.fullmatch(name):
            continue
        if name in columns:
            twice = f"{cells.source} has two columns {name!r}"
            columns[name] = Typed(ColumnUnclear(twice, mend="rename or delete one of them"))
        elif name in declared:
            columns[name] = _classes(cells, parts, LabelEncoder(name, declared[name]))
        else:
            known = [one for one in readings if one in settled]
            is_exact = wanted.get(name) == EXACT
            column = _Source(cells, name, parts, "" if is_exact else wanted.get(name, ""), is_exact)
            try:
                columns[name] = (
                    _as_numbers(column, known if len(known) == 1 else readings, time_column)
                    if readings
                    else _as_text(column)
                )
            except ColumnUnclear as unclear:
                columns[name] = Typed(unclear)
                if is_lenient and column.wanted not in ("grey", "rgb"):
                    found = _without_misfits(column, settled, time_column, may_be_text=not readings)
                    note = f"cells that do not fit, which count as missing; one is: {unclear.what}; {unclear.why}"
                    columns[name] = Typed(unclear) if found is None else replace(found, misfits=note)
            if is_lenient and column.wanted and columns[name].kind == EMPTY:
                kind = DATES if column.wanted.endswith("date") else NUMBERS
                columns[name] = replace(columns[name], kind=kind)
        parts.clear()
    if not is_lenient:
        _check_total(cells, [one.values for one in columns.values()])
    return columns


def written_cells(cells: Cells, name: str) -> list[str] | None:
    """Return a column as text, before ``columns_of`` takes it; None if there is none of this name."""
    for one, parts in zip(cells.names, cells.columns, strict=True):
        if column_name(one) == column_name(name):
            return [cell for part in parts for cell in _as_written(part)]
    return None


@dataclass(frozen=True, slots=True)
class _Source:
    """The cells of one column."""

    cells: Cells
    name: str
    parts: Sequence[Part]
    wanted: str
    """The type that the job names; empty: none."""
    is_exact: bool = False
    """Numbers become float64 although the job names no type."""

    def texts(self) -> Iterator[str]:
        """Yield the cells; numbers are written so that they have one meaning."""
        return chain.from_iterable(_text(part).split(END) for part in self.parts)

    def unclear(self, row: int, why: str, mend: str = "correct the cell, or empty it") -> ColumnUnclear:
        """Return the error for a cell."""
        cell = next(islice(self.texts(), row, None))
        what = f"cannot read column {self.name!r} in {self.cells.place(row)}"
        return ColumnUnclear(what, why=f"{cell[:CELL_CHARS_SHOWN]!r} {why}", mend=mend)

    def unfit(self, row: int) -> ColumnUnclear:
        """Return the error for a cell that does not have the wanted type."""
        why = f"does not fit the type {self.wanted}, which the job names"
        return self.unclear(row, why, "correct the cell, or types in the job file")


def _check_total(cells: Cells, columns: Sequence[Column | ColumnUnclear]) -> None:
    """Refuse a last row with the sums of the others, as people add in spreadsheets."""
    tensors = [one for one in columns if isinstance(one, torch.Tensor) and one.is_floating_point()]
    summed = [one for one in tensors if cells.count >= ROWS_SUMMED_MIN and not one[-1].isnan()]
    if len(summed) >= COLUMNS_SUMMED_MIN and all(_ends_with_sum(one.numpy()) for one in summed):
        raise DatasetUnreadable(
            f"{cells.place(cells.count - 1)} has the sums of the rows above, and is not a sample", mend="delete it"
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


def _as_text(column: _Source) -> Typed:
    if column.wanted != "text":
        _check_misfits(column)
    if column.wanted not in ("", "text"):
        fits = (any(one.cell.fullmatch(plain(cell)) for one in READINGS) for cell in column.texts())
        raise column.unfit(next((row for row, does in enumerate(fits) if not does), 0))
    texts = [cell.strip() for part in column.parts for cell in _as_written(part)]
    if not column.cells.has_sure_text and not all(map(str.isascii, texts)):
        raise column.unclear(
            next(row for row, text in enumerate(texts) if not text.isascii()),
            "may be other letters: the file does not tell its code page",
            "save the file as UTF-8; in Excel: Save as, CSV UTF-8",
        )
    return Typed(texts)


def _as_written(part: Part) -> list[str]:
    if isinstance(part, str):
        return _text(part).split(END)
    return [repr(one) if one % 1 > 0 else format_number(one) for one in part.tolist()]


def _as_numbers(column: _Source, readings: Sequence[Reading], time_column: str) -> Typed:
    numbers, *others = (_numbers(column, reading) for reading in readings)
    for other in others:
        if len(differ := np.flatnonzero(~np.isclose(numbers, other, 0, 0, equal_nan=True))):
            why = "has two meanings, and no other cell tells which"
            raise column.unclear(int(differ[0]), why, REMEDIES[readings[0]])
    is_known = ~np.isnan(numbers)
    kind = (DATES if readings[0] in DATE_READINGS else NUMBERS) if is_known.any() else EMPTY
    if column.wanted in ("grey", "rgb") or (column.wanted == "date" and kind == NUMBERS):
        raise column.unfit(int(is_known.argmax()))
    if column.wanted == "excel_date" and kind == NUMBERS:
        numbers, kind = _days_of_serials(column, numbers), DATES
    exact = _exact(column, numbers) if readings[0] is INTEGERS else numbers
    if column.wanted == "int64":
        kept: NDArray[Any] = _integers(column, numbers, exact)
    else:
        with np.errstate(over="ignore"):  # above 3e38: infinity
            is_rounded = column.wanted in ("", "float32") and not column.is_exact
            kept = numbers.astype(np.float32) if is_rounded else numbers
    ranks = None
    if column.name == column_name(time_column):
        ranks = torch.from_numpy(np.unique(exact, return_inverse=True)[1])
    return Typed(torch.from_numpy(kept), kind, _caveat(column, kind, numbers, exact, kept), ranks)


def _without_misfits(
    column: _Source, settled: Container[Reading], time_column: str, *, may_be_text: bool
) -> Typed | None:
    """Read a column in the way that fits most of its cells; None if most of those cells have two meanings.

    ``settled``: the readings that other columns have shown to be the file's.
    """
    cells = [plain(cell) for cell in column.texts()]
    rows = Counter(cell for cell in cells if cell.strip() not in MISSING)
    fits = {
        one: sum(count for cell, count in rows.items() if one.cell.fullmatch(cell))
        for one in (DATE_READINGS if column.wanted == "date" else READINGS)
    }
    most = max(fits.values())
    are_few = most > 1 and rows.total() - most <= max(1, most // MISFITS_SHARE)
    if column.wanted == "text" or (may_be_text and not column.wanted and not are_few):
        texts = (cell.strip() for part in column.parts for cell in _as_written(part))
        return Typed([one if column.cells.has_sure_text or one.isascii() else "" for one in texts])
    best = [one for one in fits if fits[one] == most]
    known = [one for one in best if one in settled]
    best = best[:1] if best[0] in UNAMBIGUOUS else known if len(known) == 1 else best
    meanings = {cell: {_number(one, cell) for one in best} for cell in rows}
    sure = {cell: one.pop() for cell, one in meanings.items() if len(one) == 1}
    if 2 * sum(count for cell, count in rows.items() if cell not in sure) > max(2, rows.total()):
        return None
    values = {cell: one for cell, one in sure.items() if one is not None}
    numbers = np.array([values.get(cell, nan) for cell in cells], np.float64)
    is_date = best[0] in DATE_READINGS
    if column.wanted == "excel_date" and not is_date:
        numbers[(numbers < 1) | (numbers >= SERIALS_END)] = nan
        numbers = _days_of_serials(column, numbers)
    if column.wanted == "int64":  # it has no value for a missing cell
        whole = {cell: int(one) for cell, one in values.items() if abs(one) < 2**63 and one % 1 == 0}
        kept: NDArray[Any] = np.array([whole.get(cell, 0) for cell in cells], np.int64)
    else:
        with np.errstate(over="ignore"):
            kept = numbers.astype(np.float32) if column.wanted in ("", "float32") else numbers
    ranks = None
    if column.name == column_name(time_column):
        ranks = torch.from_numpy(np.unique(numbers, return_inverse=True)[1])
    has_dates = column.wanted.endswith("date") or (is_date and 2 * most > rows.total())
    return Typed(torch.from_numpy(kept), DATES if has_dates else NUMBERS, ranks=ranks)


def _number(reading: Reading, cell: str) -> float | None:
    """Return the value of a plain cell, a whole number with all its digits; None if it does not fit."""
    with suppress(ValueError):  # a day that does not exist
        if reading.cell.fullmatch(cell):
            number = float(reading.numbers(cell)[0])
            return int(cell) if abs(number) < inf and INTEGERS.cell.fullmatch(cell) else number
    return None


def _caveat(column: _Source, kind: str, numbers: Numbers, exact: NDArray[Any], kept: NDArray[Any]) -> str:
    if kind == EMPTY or column.wanted in ("float32", "int64"):
        return ""
    is_whole = bool(np.array_equal(numbers, np.rint(numbers), equal_nan=True))
    if kind == NUMBERS and not column.wanted:
        if differ_in_zeros(column.parts):
            return CODES
        if may_be_serial_dates(column.name, numbers):
            return SERIAL_DATES
    if are_merged(exact, kept, is_discrete=is_whole or kind == DATES):
        return TIMES if kind == DATES else DIGITS if is_whole else FRACTIONS
    return ""


def _numbers(column: _Source, reading: Reading) -> Numbers:
    numbers, row = np.empty(column.cells.count, np.float64), 0
    for part in column.parts:
        text = plain(part) if isinstance(part, str) else ""
        try:
            some = reading.numbers(text) if isinstance(part, str) else part
        except ValueError as error:
            at = row + text.split(END).index(str(error))
            raise column.unclear(at, "is a day that does not exist") from None
        numbers[row : row + len(some)] = some
        row += len(some)
    return numbers


def _exact(column: _Source, numbers: Numbers) -> NDArray[Any]:
    """Return whole numbers that are too long for float64 as Python's integers, and others as they are."""
    if not (np.abs(numbers) >= EXACT_MAX).any():
        return numbers
    pairs = zip(column.texts(), numbers.tolist(), strict=True)
    return np.array(
        [int(plain(cell)) if EXACT_MAX <= abs(one) < inf else 0 if isnan(one) else one for cell, one in pairs], object
    )


def _integers(column: _Source, numbers: Numbers, exact: NDArray[Any]) -> NDArray[np.int64]:
    if (is_empty := np.isnan(numbers)).any():
        why, mend = ("is empty, which int64 cannot hold", 'fill the cell, or name the type "float64" or "text"')
        raise column.unclear(int(is_empty.argmax()), why, mend)
    most = EXACT_MAX if exact is numbers else 2**63
    if (is_unfit := (numbers != np.rint(numbers)) | (exact >= most) | (exact < -most)).any():
        raise column.unfit(int(is_unfit.argmax()))
    return exact.astype(np.int64)


def _days_of_serials(column: _Source, serials: Numbers) -> Numbers:
    if (is_unfit := (serials < 1) | (serials >= SERIALS_END)).any():
        raise column.unfit(int(is_unfit.argmax()))
    return serials - SERIAL_OF_1970 + (serials < SERIAL_OF_NO_DAY)


def _check_misfits(column: _Source) -> None:
    """Raise ``ColumnUnclear`` if a column looks like text only because of a few cells, or of short years."""
    for reading in (SHORT_YEARS, *READINGS):
        misfits, others = [], 0
        for row, cell in enumerate(map(plain, column.texts())):
            if not reading.cell.fullmatch(cell):
                misfits.append(row)
                if len(misfits) > 1 + column.cells.count // MISFITS_SHARE:
                    break
            elif cell.strip() not in MISSING:
                others += 1
        if not misfits:  # only short years: with another reading the column would be no text
            why = "has a year of two digits: its century is unknown"
            raise column.unclear(0, why, "save dates as 2024-12-31")
        if others > 1 and len(misfits) <= max(1, others // MISFITS_SHARE):
            raise column.unclear(
                misfits[0],
                f"does not fit the other {others} values of the column",
                'correct the cell, or empty it; for codes, have the job name the type "text"',
            )


def _text(part: Part) -> str:
    if not isinstance(part, str):
        return END.join(map(format_number, part.tolist()))
    return composed(part)


def _classes(cells: Cells, parts: Sequence[Part], classes: LabelEncoder) -> Typed:
    numbers, row = np.empty(cells.count, np.int64), 0
    spellings: dict[int, set[str]] = {}
    for part in parts:
        texts = list(map(str.strip, _text(part).split(END)))
        known = {cell: classes.number(cell) for cell in set(texts)}
        if undeclared := sorted(cell for cell, number in known.items() if number < 0):
            at = next(at for at, cell in enumerate(texts) if known[cell] < 0)
            undeclared.remove(texts[at])
            raise classes.undeclared(cells.place(row + at), [texts[at], *undeclared])
        numbers[row : row + len(texts)] = [known[cell] for cell in texts]
        row += len(texts)
        for cell, number in known.items():
            if not classes.is_for_others(number):
                spellings.setdefault(number, set()).add(cell)
    is_merged = any(differ_in_zeros([END.join(one)]) for one in spellings.values() if len(one) > 1)
    return Typed(torch.from_numpy(numbers), CLASSES, SPELLINGS if is_merged else "")
