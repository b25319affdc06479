"""Decides what the cells of a column mean: numbers, dates, classes or text.

A column has the one reading that fits all its cells: ``1.234`` beside ``0.5`` is a decimal number, and beside
``1.234,5`` it is above a thousand. If several readings fit and give different numbers, the data set's settings
or the other columns decide (``agent.logic.bundles.notation``). If they do not settle it, the column is
unclear. It is also unclear if few of its cells differ from the others, such as a word among numbers.

For jobs with epsilon, such cells count as missing instead, because an error would reveal that such a cell exists.

Numbers and dates become float32, unless the job names another type for the column. Where that would change them, the
column gets a ``refusal`` (``column_caveats``).
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from math import inf, isnan, nan
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray

from agent.logic.bundles.cell_values import END, EXACT_MAX, MISSING, composed, plain
from agent.logic.bundles.column_kinds import (
    CLASSES,
    CODES,
    DATES,
    DIGITS,
    EMPTY,
    EXACT,
    FRACTIONS,
    MIXED_ZONES,
    NUMBERS,
    SERIAL_DATES,
    SPELLINGS,
    TEXT,
    THOUSANDS,
    TIMES,
    UNKNOWN_CELLS,
    column_name,
    explain_caveat,
)
from agent.logic.bundles.delimited_layout import UNNAMED
from agent.logic.bundles.notation import (
    DATE_RIVALS,
    NUMBER_RIVALS,
    Notation,
    choose_reading,
    contradicts,
    describe_reading,
    describe_zones,
    has_mixed_zones,
    select_readings,
)
from agent.logic.bundles.number_and_date_parsing import (
    COMMA,
    DATE_READINGS,
    INTEGERS,
    POINT,
    READINGS,
    SHORT_YEARS,
    UNAMBIGUOUS,
    Reading,
    find_readings,
)
from agent.logic.bundles.total_rows import ends_with_bare_total, ends_with_named_total, is_name_of_total
from agent.wire.internal.collected_data import LABELLED
from agent.workers.data.column_buffer import Cells, Part, format_number
from agent.workers.data.column_caveats import TypeNeeded, are_merged, differ_in_zeros, find_long, may_be_serial_dates
from agent.workers.data.column_table import ColumnUnclear
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.images.lazy_images import Column
from agent.workers.data.label_encoding import LabelEncoder

MISFITS_SHARE = 10
"""A column is text if more than one cell in this many is not a number, else unclear."""
CELL_CHARS_SHOWN = 40
SERIAL_OF_1970, SERIALS_END = 25_569, 2_958_466
"""Excel's numbers of 1970-01-01 and of the day after 9999-12-31."""
SERIAL_OF_NO_DAY = 60
"""Excel counts a 29 February 1900, which did not exist."""
SAY_DECIMAL = 'set decimal = "point" or "comma" for the dataset, or save 1.234 as 1234 or 1.2340'
SAY_DATES = 'set dates = "dmy" or "mdy" for the dataset, or save dates as 2024-12-31'

Numbers: TypeAlias = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Typed:
    """A column, and what its cells were found to mean."""

    values: Column | ColumnUnclear
    kind: str = TEXT
    """See ``agent.logic.bundles.column_kinds``, also for ``caveat``."""
    caveat: str = ""
    ranks: torch.Tensor | None = None
    """Of the column that orders the rows: the place of each cell among the exact values, which ``values`` may merge."""
    misfits: str = ""
    """Which cells were taken as missing, and why; for this site only."""
    notation: int = 0
    """The ``Notation`` of numbers or dates."""
    refusal: ColumnUnclear | None = None
    """What a job gets in place of ``values``, which may still order the rows."""


def columns_of(
    cells: Cells,
    classes: Mapping[str, Sequence[str]],
    types: Mapping[str, str],
    time_column: str,
    *,
    is_lenient: bool = False,
    may_have_total: bool = True,
) -> dict[str, Typed]:
    """Return the columns of ``cells``, and empty ``cells`` on the way, so that both need not fit into memory at once.

    Args:
        cells: all rows.
        classes: column name to its classes; a cell becomes the number of its class.
        types: column name to the type that the job wants.
        time_column: the column that gets ``ranks``.
        is_lenient: a cell that does not fit its column counts as missing.
        may_have_total: the cells end where their file ends, so that the last row may hold the sums of the others.

    Raises:
        ClassUndeclared: a cell has a class that is not declared.
    """
    declared = {column_name(name): names for name, names in classes.items()}
    names = list(map(column_name, cells.names))
    wanted = dict.fromkeys((names[at] for at in cells.opaque), "text")
    wanted |= {column_name(name): dtype for name, dtype in types.items()}
    fitting = [
        [] if name in declared or wanted.get(name) == "text" else _fitting(parts)
        for name, parts in zip(names, cells.columns, strict=True)
    ]
    settled = {readings[0] for readings in fitting if len(readings) == 1}
    columns: dict[str, Typed] = {}
    for at, (name, parts, readings) in enumerate(zip(names, cells.columns, fitting, strict=True)):
        if UNNAMED.fullmatch(name):
            continue
        if name in columns:
            twice = f"{cells.source} has two columns {name!r}"
            columns[name] = Typed(ColumnUnclear(twice, mend="rename or delete one of them"))
        elif name in declared:
            columns[name] = _classes(cells, parts, LabelEncoder(name, declared[name]))
        else:
            is_exact = wanted.get(name) == EXACT
            column = _Source(cells, name, parts, "" if is_exact else wanted.get(name, ""), is_exact, is_lenient)
            columns[name] = _infer_column(column, readings, settled, time_column)
        if not is_lenient and (row := cells.find_unknown(at)) is not None:
            columns[name] = _refuse(columns[name], name, cells.place(row), UNKNOWN_CELLS)
        parts.clear()
    if may_have_total and not is_lenient:
        _check_total(cells, [typed.values for typed in columns.values()])
    return columns


def _infer_column(
    column: "_Source", readings: Sequence[Reading], settled: Collection[Reading], time_column: str
) -> Typed:
    """Read a column without declared classes; ``readings`` are those that fit all its cells."""
    chosen, is_lenient = choose_reading(readings, column.cells.stated, settled), column.is_lenient
    try:
        typed = _as_numbers(column, [chosen] if chosen else readings, time_column) if readings else _as_text(column)
    except ColumnUnclear as unclear:
        typed = Typed(unclear)
        if is_lenient and column.wanted not in ("grey", "rgb"):
            found = _without_misfits(column, settled, time_column, may_be_text=not readings)
            if found is not None:
                note = f"cells that do not fit, which count as missing; one is: {unclear.what}; {unclear.why}"
                typed = replace(found, misfits=note)
    if is_lenient and column.wanted and typed.kind == EMPTY:
        typed = replace(typed, kind=DATES if column.wanted.endswith("date") else NUMBERS)
    if not is_lenient and _are_thousands_doubtful(column, readings, chosen):
        typed = _refuse(typed, column.name, column.cells.source, THOUSANDS)
    if has_mixed_zones(typed.notation):
        typed = _refuse(typed, column.name, column.cells.source, MIXED_ZONES)
    return _note_stated(typed, column.cells, is_lenient=is_lenient)


def _refuse(typed: Typed, name: str, place: object, caveat: str) -> Typed:
    """Give a column a caveat that the site's operator has to settle."""
    refusal = ColumnUnclear(f"cannot read column {name!r} in {place}", why=explain_caveat(caveat, name)[0])
    return replace(typed, caveat=caveat, refusal=refusal)


def written_cells(cells: Cells, name: str) -> list[str] | None:
    """Return a column as text, before ``columns_of`` takes it; None if there is none of this name."""
    for heading, parts in zip(cells.names, cells.columns, strict=True):
        if column_name(heading) == column_name(name):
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
    is_lenient: bool = False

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
    tensors = [column for column in columns if isinstance(column, torch.Tensor) and column.is_floating_point()]
    if ends_with_bare_total(tensor.numpy().data for tensor in tensors):
        raise DatasetUnreadable(
            f"{cells.place(cells.count - 1)} has the sums of the rows above, and is not a sample", mend="delete it"
        )


def drop_total(cells: Cells, classes: Mapping[str, Sequence[str]]) -> None:
    """Leave out a last row that is called a total and has a sum, unless that name is one of the job's classes."""
    last_parts = [parts[-1] for parts in cells.columns if parts]
    last_row = {part.rpartition(END)[2].strip() for part in last_parts if isinstance(part, str)}
    if not any(map(is_name_of_total, last_row.difference(*classes.values()))):
        return
    if ends_with_named_total(END.join(map(_text, parts)).split(END) for parts in cells.columns):
        cells.keep(np.arange(cells.count) < cells.count - 1)


def _fitting(parts: Sequence[Part]) -> list[Reading]:
    return find_readings(part for part in parts if isinstance(part, str))


def _are_thousands_doubtful(column: _Source, readings: Sequence[Reading], chosen: Reading | None) -> bool:
    """Whether other columns, which may have lists or versions, have decided against the separator's usual mark."""
    if POINT not in readings or COMMA not in readings or select_readings(column.cells.stated, NUMBER_RIVALS):
        return False
    unusual, mark = (POINT, ",") if column.cells.separator == ";" else (COMMA, ".")
    return chosen is unusual and any(mark in part for part in column.parts if isinstance(part, str))


def _find_notation(column: _Source, readings: Sequence[Reading]) -> int:
    texts = [part for part in column.parts if isinstance(part, str)]
    is_dotted_date = readings[0] in DATE_RIVALS and not any("/" in text or "-" in text for text in texts)
    if len(readings) > 1 or is_dotted_date:  # 31.12.2024 does not tell what 01/02/2024 means
        return int(Notation.CHECKED)
    has_points = any("." in plain(text) for text in texts)
    return int(describe_reading(readings[0], column.cells.separator, has_points=has_points))


def _note_stated(typed: Typed, cells: Cells, *, is_lenient: bool) -> Typed:
    """Give a column the marks and order that the settings name, which depend on none of its cells."""
    stated = select_readings(cells.stated, DATE_RIVALS if typed.kind == DATES else NUMBER_RIVALS)
    if not stated or typed.kind == TEXT:
        # With noise, the code that sees one row must not learn how another one is written.
        return replace(typed, notation=0) if is_lenient else typed
    notation = Notation.STATED | describe_reading(stated[0], cells.separator, has_points=True)
    return replace(typed, notation=int(notation | (typed.notation & Notation.ZONES)))


def _check_stated(column: _Source, reading: Reading) -> None:
    """Refuse a column that is written in another way than the settings say."""
    if not contradicts(column.cells.stated, reading):
        return
    (stated,) = select_readings(column.cells.stated, DATE_RIVALS if reading in DATE_RIVALS else NUMBER_RIVALS)
    row = next(row for row, cell in enumerate(column.texts()) if not stated.cell.fullmatch(plain(cell)))
    setting = "dates" if reading in DATE_RIVALS else "decimal"
    raise column.unclear(row, f"does not fit the dataset's setting {setting}", "correct the cell or the setting")


def _as_text(column: _Source) -> Typed:
    if column.wanted != "text":
        _check_misfits(column)
    if column.wanted not in ("", "text"):
        fits = (any(reading.cell.fullmatch(plain(cell)) for reading in READINGS) for cell in column.texts())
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
    return [repr(number) if number % 1 > 0 else format_number(number) for number in part.tolist()]


def _as_numbers(column: _Source, readings: Sequence[Reading], time_column: str) -> Typed:
    _check_stated(column, readings[0])
    numbers, *others = (_numbers(column, reading) for reading in readings)
    for other in others:
        if len(differ := np.flatnonzero(~np.isclose(numbers, other, 0, 0, equal_nan=True))):
            why = "has two meanings, and no other cell tells which"
            raise column.unclear(int(differ[0]), why, SAY_DATES if readings[0] in DATE_READINGS else SAY_DECIMAL)
    is_known = ~np.isnan(numbers)
    kind = (DATES if readings[0] in DATE_READINGS else NUMBERS) if is_known.any() else EMPTY
    if column.wanted in ("grey", "rgb") or (column.wanted == "date" and kind == NUMBERS):
        raise column.unfit(int(is_known.argmax()))
    if column.wanted == "excel_date" and kind == NUMBERS:
        numbers, kind = _days_of_serials(column, numbers), DATES
    exact = _exact(column, numbers) if readings[0] is INTEGERS else numbers
    if column.wanted == "int64":
        typed = Typed(torch.from_numpy(_integers(column, numbers, exact)), kind)
    else:
        typed = _as_floats(column, kind, numbers, exact)
    notation = _find_notation(column, readings)
    if kind == DATES and not column.is_lenient:
        notation |= _find_zones(column, int(is_known.sum()))
    return replace(typed, ranks=_rank(column, exact, time_column), notation=int(notation))


def _find_zones(column: _Source, count: int) -> Notation:
    zones = describe_zones((part for part in column.parts if isinstance(part, str)), count)
    # The samples that release 0.6 has stored have +00:00 after every time, also after a local one.
    if column.cells.source == LABELLED and zones == Notation.NO_ZONE | Notation.UTC:
        return Notation.NO_ZONE
    return zones


def _rank(column: _Source, exact: NDArray[Any], time_column: str) -> torch.Tensor | None:
    is_time = column.name == column_name(time_column)
    return torch.from_numpy(np.unique(exact, return_inverse=True)[1]) if is_time else None


def _as_floats(column: _Source, kind: str, numbers: Numbers, exact: NDArray[Any]) -> Typed:
    """Return the column as float32 or float64, with a refusal if that changes it and the job does not ask for it."""
    is_narrow = column.wanted in ("", "float32") and not column.is_exact
    with np.errstate(over="ignore"):  # above 3e38: infinity
        kept = numbers.astype(np.float32) if is_narrow else numbers
    typed = Typed(torch.from_numpy(kept), kind)
    if kind == EMPTY or column.wanted == "float32":
        return typed

    is_long = find_long(numbers, is_date=kind == DATES)
    is_rounded = is_long & (exact != kept)
    rounding, place = TIMES if kind == DATES else DIGITS, str(column.cells.source)
    if column.is_lenient:  # no single cell may decide whether the job fails
        if is_narrow and 2 * is_long.sum() > np.isfinite(numbers).sum():
            return replace(typed, caveat=rounding, refusal=TypeNeeded(column.name, place, rounding))
        note = f"cells of {column.name!r} that would be rounded, which count as missing; name its type under types"
        return Typed(torch.from_numpy(np.where(is_rounded, nan, kept)), kind, misfits=note * bool(is_rounded.any()))

    if is_rounded.any():
        caveat, place = rounding, column.cells.place(int(is_rounded.argmax()))
    else:
        caveat = _find_doubt(column, numbers) if kind == NUMBERS and not column.wanted else ""
    return replace(typed, caveat=caveat, refusal=TypeNeeded(column.name, place, caveat)) if caveat else typed


def _find_doubt(column: _Source, numbers: Numbers) -> str:
    """Return the caveat that numbers without a named type have as a whole, if any."""
    if differ_in_zeros(column.parts):
        return CODES
    if may_be_serial_dates(column.name, numbers):
        return SERIAL_DATES
    return FRACTIONS if not column.is_exact and are_merged(numbers) else ""


def _without_misfits(
    column: _Source, settled: Collection[Reading], time_column: str, *, may_be_text: bool
) -> Typed | None:
    """Read a column in the way that fits most of its cells; None if most of those cells have two meanings.

    ``settled``: the readings that other columns have shown to be the file's.
    """
    cells = [plain(cell) for cell in column.texts()]
    rows = Counter(cell for cell in cells if cell.strip() not in MISSING)
    fits = _count_fitting_rows(column, rows)
    most = max(fits.values())
    are_misfits_few = most > 1 and rows.total() - most <= max(1, most // MISFITS_SHARE)
    if column.wanted == "text" or (may_be_text and not column.wanted and not are_misfits_few):
        return _as_lenient_text(column)

    best = [reading for reading in fits if fits[reading] == most]
    chosen = best[0] if best[0] in UNAMBIGUOUS else choose_reading(best, column.cells.stated, settled)
    if chosen:
        best = [chosen]
    sure = _unambiguous_numbers(rows, best)
    ambiguous_rows = sum(count for cell, count in rows.items() if cell not in sure)
    if 2 * ambiguous_rows > max(2, rows.total()):
        return None

    values = {cell: number for cell, number in sure.items() if number is not None}
    numbers = np.array([values.get(cell, nan) for cell in cells], np.float64)
    is_date = best[0] in DATE_READINGS
    if column.wanted == "excel_date" and not is_date:
        numbers[(numbers < 1) | (numbers >= SERIALS_END)] = nan
        numbers = _days_of_serials(column, numbers)
    kind = DATES if column.wanted.endswith("date") or (is_date and 2 * most > rows.total()) else NUMBERS
    if column.wanted == "int64":
        typed = Typed(torch.from_numpy(_lenient_integers(cells, values)), kind)
    else:
        typed = _as_floats(column, kind, numbers, numbers)
    return replace(typed, ranks=_rank(column, numbers, time_column))


def _count_fitting_rows(column: _Source, rows: Mapping[str, int]) -> dict[Reading, int]:
    """Return how many rows fit each reading that the column may have; ``rows`` counts them by cell."""
    readings = DATE_READINGS if column.wanted == "date" else READINGS
    return {
        reading: sum(count for cell, count in rows.items() if reading.cell.fullmatch(cell))
        for reading in readings
        if not contradicts(column.cells.stated, reading)
    }


def _as_lenient_text(column: _Source) -> Typed:
    """Read a column as text. If the file's encoding is in doubt, a cell beyond ASCII counts as missing."""
    texts = (cell.strip() for part in column.parts for cell in _as_written(part))
    return Typed([text if column.cells.has_sure_text or text.isascii() else "" for text in texts])


def _unambiguous_numbers(cells: Collection[str], readings: Sequence[Reading]) -> dict[str, float | None]:
    """Return the number of each cell on which all ``readings`` agree; None if none of them fits it."""
    meanings = {cell: {_number(reading, cell) for reading in readings} for cell in cells}
    return {cell: numbers.pop() for cell, numbers in meanings.items() if len(numbers) == 1}


def _lenient_integers(cells: Sequence[str], values: Mapping[str, float]) -> NDArray[Any]:
    """Return the cells as int64. That type has no value for a missing cell, which becomes 0."""
    whole = {cell: int(number) for cell, number in values.items() if abs(number) < 2**63 and number % 1 == 0}
    return np.array([whole.get(cell, 0) for cell in cells], np.int64)


def _number(reading: Reading, cell: str) -> float | None:
    """Return the value of a plain cell, a whole number with all its digits; None if it does not fit."""
    with suppress(ValueError):  # a day that does not exist
        if reading.cell.fullmatch(cell):
            number = float(reading.numbers(cell)[0])
            return int(cell) if abs(number) < inf and INTEGERS.cell.fullmatch(cell) else number
    return None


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
        [
            int(plain(cell)) if EXACT_MAX <= abs(number) < inf else 0 if isnan(number) else number
            for cell, number in pairs
        ],
        object,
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
    is_merged = any(differ_in_zeros([END.join(spelled)]) for spelled in spellings.values() if len(spelled) > 1)
    return Typed(torch.from_numpy(numbers), CLASSES, SPELLINGS if is_merged else "")
