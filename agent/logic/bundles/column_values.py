"""Reads whole columns of text whose type is known, as in a request or a file of labels.

A missing value becomes None. A cell that is no value stays a text, so that the caller can name it in its own error.
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import cached_property
from math import isnan
from typing import Final

from agent.logic.bundles.cell_values import END, EXACT_MAX, MISSING, TRUTH, plain
from agent.logic.bundles.notation import (
    DATE_RIVALS,
    NO_FILE,
    NUMBER_RIVALS,
    choose_for_commas,
    choose_for_points,
    choose_reading,
    is_from_other_locale,
    select_readings,
)
from agent.logic.bundles.number_and_date_parsing import COMMA, POINT, YEAR_FIRST, Reading, find_readings, parse_time

TWO_MEANINGS: Final = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")
"""A bare number whose mark may separate thousands."""


class AmbiguousCell(ValueError):
    """A cell has two meanings, and nothing tells which. The caller adds how the user can say it."""

    def __init__(self, row: int, cell: str, *, is_date: bool = False) -> None:
        doubt = "the day or the month may come first" if is_date else "its mark may separate thousands or decimals"
        super().__init__(f"{cell.strip()!r:.60} has two meanings: {doubt}")
        self.row = row
        self.is_date = is_date


class ValueReader:
    """Reads the columns of one file."""

    def __init__(
        self, columns: Iterable[Sequence[str]] = (), separator: str = NO_FILE, stated: int = 0, *, trained: int = 0
    ) -> None:
        """``columns`` may show the file's notation, and ``stated`` is the one that the user has named.

        ``trained`` unites the notations of all columns of a model.
        """
        self._columns = columns
        self._separator = separator
        self._stated = stated
        self._trained = trained

    @cached_property
    def _shown(self) -> set[Reading]:
        fitting = (find_readings([END.join(cells)]) for cells in self._columns)
        return {readings[0] for readings in fitting if len(readings) == 1}

    def read_numbers(self, cells: Sequence[str], trained: int = 0) -> Sequence[float | str | None]:
        """Return the numbers of a column; ``trained`` is its notation in a model's training data.

        Raises:
            AmbiguousCell: a mark may separate thousands or decimals.
        """
        readings = select_readings(self._stated, NUMBER_RIVALS) or NUMBER_RIVALS
        numbers = _parse_unambiguous(cells, readings)
        if numbers is None:
            return self._read_each_number(cells, readings, trained)
        if sum(map(abs, numbers)) < EXACT_MAX:  # so none is missing or has lost digits
            return numbers
        return [*map(_restore_number, numbers, cells)]

    def _read_each_number(
        self, cells: Sequence[str], readings: Sequence[Reading], trained: int
    ) -> list[float | str | None]:
        meanings = {cell: _list_numbers(cell, readings) for cell in dict.fromkeys(cells)}
        proven = {reading for found in meanings.values() if len(found) == 1 for reading in found}
        chosen: dict[bool, Reading | None] = {}
        values: dict[str, float | str | None] = {}
        for cell, found in meanings.items():
            if len(set(found.values())) <= 1:
                values[cell] = next(iter(found.values()), cell)
                continue
            has_point = "." in plain(cell)
            if has_point not in chosen:
                chosen[has_point] = self._choose_decimal_mark(proven, trained, has_point=has_point)
            reading = chosen[has_point]
            if reading is None or len(set(chosen.values())) > 1:
                raise AmbiguousCell(cells.index(cell), cell)
            values[cell] = found[reading]
        return [values[cell] for cell in cells]

    def _choose_decimal_mark(self, proven: set[Reading], trained: int, *, has_point: bool) -> Reading | None:
        if proven:
            return choose_reading(NUMBER_RIVALS, self._stated, proven)
        if has_point:
            return choose_for_points(self._shown, trained, self._separator)
        return choose_for_commas(self._shown, trained, self._separator)

    def read_times(self, cells: Sequence[str], trained: int = 0) -> list[datetime | str | None]:
        """As ``read_numbers`` for dates and times. They have a time zone only if their cell names one."""
        order = self.find_date_order(cells, trained)
        values: dict[str, datetime | str | None] = {}
        for cell in set(cells):
            try:
                values[cell] = parse_time(cell, order)
            except ValueError:
                values[cell] = None if plain(cell).strip() in MISSING else cell
        return [values[cell] for cell in cells]

    def find_date_order(self, cells: Sequence[str], trained: int = 0) -> Reading:
        """Return the reading for the dates among these cells; raise ``AmbiguousCell`` if the order stays open."""
        stated = select_readings(self._stated, DATE_RIVALS)
        if stated:
            return stated[0]
        proven: set[Reading] = set()
        doubtful = []
        for cell in dict.fromkeys(cells):
            if YEAR_FIRST.cell.fullmatch(plain(cell)):
                continue
            found = _list_times(cell)
            if len(found) == 1:
                proven.update(found)
            elif len(set(found.values())) > 1:
                doubtful.append(cell)
        if proven:
            order = choose_reading(DATE_RIVALS, self._stated, proven)
        elif doubtful:
            if is_from_other_locale(self._shown, self._trained, self._separator):
                trained = 0
            order = choose_reading(DATE_RIVALS, self._stated, self._shown, trained)
        else:
            order = None
        if order is None and doubtful:
            raise AmbiguousCell(cells.index(doubtful[0]), doubtful[0], is_date=True)
        return order or DATE_RIVALS[0]


def _parse_unambiguous(cells: Sequence[str], readings: Sequence[Reading]) -> Sequence[float] | None:
    """Convert a column at once if all its cells are numbers and it has one meaning, as most have."""
    joined = plain(END.join(cells))
    if joined.count(END) != len(cells) - 1:
        return None
    has_marks = "." in joined or "," in joined
    if not has_marks or (POINT in readings and not COMMA.cells.fullmatch(joined) and "_" not in joined):
        with suppress(ValueError):
            return [*map(float, joined.split(END))]
    fitting = [reading for reading in readings if reading.cells.fullmatch(joined)]
    if len(fitting) == 1 or (fitting and not has_marks):
        return fitting[0].numbers(joined)
    return None


def _list_numbers(cell: str, readings: Sequence[Reading]) -> dict[Reading, float | None]:
    """Return a cell's value in each reading that fits it."""
    text = plain(cell).strip()
    if text in TRUTH:
        return dict.fromkeys(readings, TRUTH[text])
    fitting = [reading for reading in readings if reading.cell.fullmatch(text)]
    if not fitting and POINT in readings:
        with suppress(ValueError):  # such as 1_000 and -nan, which programs write
            return dict.fromkeys(readings, _restore_number(float(text), text))
    return {reading: _restore_number(reading.numbers(text)[0], text) for reading in fitting}


def _restore_number(number: float, cell: str) -> float | None:
    """Return None for a missing value, and a long whole number with all its digits."""
    if isnan(number):
        return None
    if abs(number) >= EXACT_MAX:
        with suppress(ValueError):
            return int(cell.strip().removesuffix(".0"))
    return number


def _list_times(cell: str) -> dict[Reading, datetime]:
    times: dict[Reading, datetime] = {}
    for reading in DATE_RIVALS:
        with suppress(ValueError):
            times[reading] = parse_time(cell, reading)
    return times
