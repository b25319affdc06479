"""The ways in which people and programs write numbers and dates.

Cells are compared in lower case and in Unicode's compatibility forms (``plain``), joined by ``END``.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from functools import partial
from math import nan
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from agent.bundles.cell_values import MISSING, TRUTH, plain
from agent.workers.data.column_buffer import END

EPOCH = date(1970, 1, 1).toordinal()
"""Dates become days since this date."""
DAY_MICROSECONDS = 86_400_000_000
MONTHS = "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"

Numbers: TypeAlias = NDArray[np.float64]
_GAP = "[ \t]*"
_CURRENCY = "[$€£¥]"
_MISSING = "|".join(re.escape(word) for word in sorted(MISSING, reverse=True))


@dataclass(frozen=True, slots=True, eq=False)
class Reading:
    """A way to read cells as numbers. Cells are joined by ``END``, in lower case and in Unicode's plain forms."""

    cell: re.Pattern[str]
    cells: re.Pattern[str]
    """Matches joined cells that all match ``cell``; faster than one by one."""
    numbers: Callable[[str], Numbers | Sequence[float]]
    """Converts joined cells that match. Raises ``ValueError(cell)`` for a day that does not exist."""


def _reading(cell: str, numbers: Callable[[str], Numbers | Sequence[float]], usual: str = "") -> Reading:
    """``usual``: simple pattern that many cells match, tried first because it is fast."""
    cell = f"(?:{usual}|{_GAP}(?:{cell}|{_MISSING}){_GAP})"
    # Possessive, because the cells before a misfit need no second attempt.
    return Reading(re.compile(cell), re.compile(rf"(?:{cell}(?:{END}|\Z))*+"), numbers)


# --- numbers -------------------------------------------------------------------------------------
_LEFT_OUT: Mapping[str, str | int | None] = dict.fromkeys(" \t'$€£¥") | {"%": "e-2"}


def _number_pattern(point: str, separator: str) -> str:
    """Return the pattern of numbers with this decimal point and thousands separator."""
    point, separators = re.escape(point), (re.escape(separator), " ", "'")
    grouped = "|".join(rf"[1-9]\d{{0,2}}(?:{one}\d{{3}})+" for one in separators)
    bare = rf"(?:\d+(?:{point}\d*)?|{point}\d+)"
    sign = rf"[-+]?(?:{_CURRENCY}{_GAP}[-+]?)?"
    unit = rf"(?:{_GAP}(?:%|{_CURRENCY}))?"
    return (
        rf"{sign}(?:{bare}e[-+]?\d+|(?:(?:{grouped})(?:{point}\d*)?|{bare}){unit})"
        r"|[-+]?inf(?:inity)?"
    )


def _floats(changes: Mapping[str, str | int | None], joined: str) -> Numbers:
    if "." not in changes:
        with suppress(ValueError):  # most files have plain numbers
            return _float_array(joined.split(END))
    cells = joined.translate(str.maketrans(dict(changes))).split(END)
    return _float_array(["nan" if cell in MISSING else cell for cell in cells])


def _float_array(cells: Sequence[str]) -> Numbers:
    return np.fromiter(map(float, cells), np.float64, len(cells))


INTEGERS = _reading(r"[-+]?\d+", partial(_floats, _LEFT_OUT), r"\d+")
POINT = _reading(_number_pattern(".", ","), partial(_floats, {**_LEFT_OUT, ",": None}), r"-?\d+(?:\.\d+)?")
COMMA = _reading(_number_pattern(",", "."), partial(_floats, {**_LEFT_OUT, ".": None, ",": "."}), r"-?\d+(?:,\d+)?")
BOOLEANS = _reading("|".join(TRUTH), lambda joined: [TRUTH.get(cell.strip(), nan) for cell in joined.split(END)])


# --- dates ---------------------------------------------------------------------------------------
_DAY, _MONTH = r"(?P<day>0?[1-9]|[12]\d|3[01])", r"(?P<month>0?[1-9]|1[0-2])"
_YEAR, _NAME = r"(?P<year>[12]\d{3})", rf"(?P<name>{'|'.join(MONTHS)})[a-z]*\.?"
_TIME = (
    r"(?:(?:t|,? )(?P<hour>[01]?\d|2[0-3]):(?P<minute>[0-5]\d)(?::(?P<second>[0-5]\d(?:[.,]\d+)?))?"
    r"(?: ?(?P<half>[ap])\.?m\.?)?)?(?: ?(?:z|utc|(?P<zone>[-+]\d\d:?\d\d)))?"
)
_UNAMBIGUOUS = (
    rf"{_YEAR}[-/.]{_MONTH}[-/.]{_DAY}",
    rf"{_DAY}[-. ] ?{_NAME}[-, ] ?{_YEAR}",
    rf"{_NAME} {_DAY},? {_YEAR}",
)


def _date_reading(*forms: str) -> Reading:
    patterns = [re.compile(form + _TIME) for form in forms]
    cell = "|".join(re.sub(r"\?P<\w+>", "?:", pattern.pattern) for pattern in patterns)
    return _reading(cell, partial(_dates, patterns))


def _dates(patterns: Sequence[re.Pattern[str]], joined: str) -> list[float]:
    cells = joined.split(END)
    days = {cell: _days(patterns, cell) for cell in set(cells)}
    return [days[cell] for cell in cells]


def _days(patterns: Sequence[re.Pattern[str]], cell: str) -> float:
    """Return the days since 1970, in UTC if the cell has a time zone."""
    text = cell.strip()
    found = next(filter(None, (pattern.fullmatch(text) for pattern in patterns)), None)
    if found is None:
        return nan  # a word for a missing value
    parts = found.groupdict()
    month = int(parts["month"]) if "month" in parts else 1 + MONTHS.index(parts["name"])
    try:
        day = date(int(parts["year"]), month, int(parts["day"])).toordinal() - EPOCH
    except ValueError:
        raise ValueError(cell) from None
    hour, minute = int(parts["hour"] or 0), int(parts["minute"] or 0)
    if parts["half"]:
        hour = hour % 12 + (12 if parts["half"] == "p" else 0)
    if zone := parts["zone"]:
        sign = -1 if zone[0] == "-" else 1
        hour, minute = hour - sign * int(zone[1:3]), minute - sign * int(zone[-2:])
    second = float((parts["second"] or "0").replace(",", "."))
    return day + ((hour * 60 + minute) * 60_000_000 + round(second * 1e6)) / DAY_MICROSECONDS


YEAR_FIRST = _date_reading(*_UNAMBIGUOUS)
DAY_FIRST = _date_reading(*_UNAMBIGUOUS, rf"{_DAY}[-/.] ?{_MONTH}[-/.] ?{_YEAR}")
MONTH_FIRST = _date_reading(*_UNAMBIGUOUS, rf"{_MONTH}[-/]{_DAY}[-/]{_YEAR}")
SHORT_YEARS = _reading(r"(?:0?[1-9]|[12]\d|3[01])[-/.](?:0?[1-9]|[12]\d|3[01])[-/.]\d\d", lambda _: ())
"""Dates whose century and order are unknown; they have no numbers."""

UNAMBIGUOUS = (INTEGERS, BOOLEANS, YEAR_FIRST)
"""Readings that no other can contradict."""
DATE_READINGS = (YEAR_FIRST, DAY_FIRST, MONTH_FIRST)
READINGS = (*UNAMBIGUOUS, POINT, COMMA, DAY_FIRST, MONTH_FIRST)
REMEDIES: Mapping[Reading, str] = {
    POINT: "save the numbers without thousands separators, and 1.234 as 1.2340",
    COMMA: "save the numbers without thousands separators, and 1,234 as 1,2340",
    DAY_FIRST: "save dates as 2024-12-31",
    MONTH_FIRST: "save dates as 2024-12-31",
}


def is_value(text: str) -> bool:
    """Whether a text is a number, a date or a missing value in some reading."""
    return any(one.cell.fullmatch(plain(text)) for one in (*READINGS, SHORT_YEARS))
