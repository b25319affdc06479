"""The ways in which people and programs write numbers and dates.

Cells are compared in lower case and in Unicode's compatibility forms (``plain``), joined by ``END``.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from functools import cached_property, partial
from math import nan

from agent.logic.bundles.cell_values import END, MISSING, TRUTH, plain

EPOCH = date(1970, 1, 1).toordinal()
"""Dates become days since this date."""
NOON = 12
MONTHS = "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"

_GAP = "[ \t]*+"
_CURRENCY = "[$€£¥]"
_MISSING = "|".join(re.escape(word) for word in sorted(MISSING, reverse=True))


class Reading:
    """A way to read cells as numbers. Its patterns are compiled at their first use, as most processes need none."""

    def __init__(self, cell: str, numbers: Callable[[str], Sequence[float]], usual: str = "") -> None:
        """``usual``: simple pattern that many cells match, tried first because it is fast."""
        self._pattern = f"(?:{usual}|{_GAP}(?:{cell}|{_MISSING}){_GAP})"
        self.numbers = numbers
        """Converts joined cells that match. Raises ``ValueError(cell)`` for a day that does not exist."""

    @cached_property
    def cell(self) -> re.Pattern[str]:
        """Matches one cell."""
        return re.compile(self._pattern)

    @cached_property
    def cells(self) -> re.Pattern[str]:
        """Matches joined cells that all match ``cell``; faster than one by one."""
        # Possessive, because the cells before a misfit need no second attempt.
        return re.compile(rf"(?:{self._pattern}(?:{END}|\Z))*+")


# --- numbers -------------------------------------------------------------------------------------
_LEFT_OUT: Mapping[str, str | int | None] = dict.fromkeys(" \t'$€£¥") | {"%": "e-2"}


def _number_pattern(point: str, separator: str) -> str:
    """Return the pattern of numbers with this decimal point and thousands separator."""
    point, separators = re.escape(point), (re.escape(separator), " ", "'")
    grouped = "|".join(rf"[1-9]\d{{0,2}}(?:{mark}\d{{3}})+" for mark in separators)
    bare = rf"(?:\d+(?:{point}\d*)?|{point}\d+)"
    sign = rf"(?:{_CURRENCY}{_GAP}[-+]|[-+]?(?:{_CURRENCY}{_GAP})?)"
    unit = rf"(?:{_GAP}(?:%|{_CURRENCY}))?"
    return (
        rf"{sign}(?:{bare}e[-+]?\d+|(?:(?:{grouped})(?:{point}\d*)?|{bare}){unit})"
        r"|[-+]?inf(?:inity)?"
    )


def _floats(changes: Mapping[str, str | int | None], joined: str) -> list[float]:
    if "." not in changes:
        with suppress(ValueError):  # most files have plain numbers
            return [*map(float, joined.split(END))]
    cells = joined.translate(str.maketrans(dict(changes))).split(END)
    return [nan if cell in MISSING else float(cell) for cell in cells]


INTEGERS = Reading(r"[-+]?\d+", partial(_floats, _LEFT_OUT), r"\d+")
POINT = Reading(_number_pattern(".", ","), partial(_floats, {**_LEFT_OUT, ",": None}), r"-?\d+(?:\.\d+)?")
COMMA = Reading(_number_pattern(",", "."), partial(_floats, {**_LEFT_OUT, ".": None, ",": "."}), r"-?\d+(?:,\d+)?")
BOOLEANS = Reading("|".join(TRUTH), lambda joined: [TRUTH.get(cell.strip(), nan) for cell in joined.split(END)])


# --- dates ---------------------------------------------------------------------------------------
_DAY, _MONTH = r"(?P<day>0?[1-9]|[12]\d|3[01])", r"(?P<month>0?[1-9]|1[0-2])"
_YEAR, _NAME = r"(?P<year>[12]\d{3})", rf"(?P<name>{'|'.join(MONTHS)})[a-z]*\.?"
_TIME = (
    r"(?:(?:t|,? )(?P<hour>[01]?\d|2[0-3]):(?P<minute>[0-5]\d)(?::(?P<second>[0-5]\d(?:[.,]\d+)?))?"
    r"(?: ?(?P<half>[ap])\.?m\.?)?)?(?: ?(?:(?P<utc>z|utc)|(?P<zone>[-+]\d\d:?\d\d)))?"
)
_ONE_DAY = timedelta(days=1)
_UNAMBIGUOUS = (
    rf"{_YEAR}[-/.]{_MONTH}[-/.]{_DAY}",
    rf"{_DAY}[-. ] ?{_NAME}[-, ] ?{_YEAR}",
    rf"{_NAME} {_DAY},? {_YEAR}",
)


class DateReading(Reading):
    """Reads dates as days since 1970, in UTC if the cell has a time zone."""

    def __init__(self, *forms: str) -> None:
        self._forms = [form + _TIME for form in forms]
        super().__init__(re.sub(r"\?P<\w+>", "?:", "|".join(self._forms)), self._count_days)

    @cached_property
    def _patterns(self) -> list[re.Pattern[str]]:
        return [*map(re.compile, self._forms)]

    def parse(self, cell: str) -> datetime | None:
        """Return the time in a plain cell, if any; raise ``ValueError(cell)`` if that time does not exist."""
        for pattern in self._patterns:
            if found := pattern.fullmatch(cell.strip()):
                try:
                    return _build_time(found.groupdict())
                except ValueError:
                    raise ValueError(cell) from None
        return None

    def _count_days(self, joined: str) -> list[float]:
        cells = joined.split(END)
        days = dict.fromkeys(cells, nan)
        for cell in days:
            if moment := self.parse(cell):
                days[cell] = count_days(moment)
        return [days[cell] for cell in cells]


def _build_time(parts: Mapping[str, str]) -> datetime:
    month = int(parts["month"]) if "month" in parts else 1 + MONTHS.index(parts["name"])
    hour = int(parts["hour"] or 0)
    if parts["half"] == "p" and hour < NOON:
        hour += NOON
    elif parts["half"] == "a" and hour == NOON:
        hour = 0
    zone = UTC if parts["utc"] else None
    if written := parts["zone"]:
        offset = timedelta(hours=int(written[1:3]), minutes=int(written[-2:]))
        zone = timezone(-offset if written[0] == "-" else offset)
    moment = datetime(int(parts["year"]), month, int(parts["day"]), hour, int(parts["minute"] or 0), tzinfo=zone)
    second = float((parts["second"] or "0").replace(",", "."))
    return moment + timedelta(microseconds=round(second * 1e6))


def count_days(moment: datetime) -> float:
    """Return the days since 1970. A time without a zone is in UTC."""
    clock = timedelta(0, (moment.hour * 60 + moment.minute) * 60 + moment.second, moment.microsecond)
    if offset := moment.utcoffset():
        clock -= offset
    return moment.toordinal() - EPOCH + clock / _ONE_DAY


def parse_time(cell: str, order: Reading) -> datetime:
    """Read a cell that is known to be a time, so that ``20241231`` is one too; raise ``ValueError`` if it is none."""
    assert isinstance(order, DateReading)
    return order.parse(" ".join(plain(cell).split())) or datetime.fromisoformat(cell.strip())


YEAR_FIRST = DateReading(*_UNAMBIGUOUS)
DAY_FIRST = DateReading(*_UNAMBIGUOUS, rf"{_DAY}[-/.] ?{_MONTH}[-/.] ?{_YEAR}")
MONTH_FIRST = DateReading(*_UNAMBIGUOUS, rf"{_MONTH}[-/]{_DAY}[-/]{_YEAR}")
SHORT_YEARS = Reading(r"(?:0?[1-9]|[12]\d|3[01])[-/.](?:0?[1-9]|[12]\d|3[01])[-/.]\d\d", lambda _: ())
"""Dates whose century and order are unknown; they have no numbers."""

UNAMBIGUOUS = (INTEGERS, BOOLEANS, YEAR_FIRST)
"""Readings that no other can contradict."""
DATE_READINGS = (YEAR_FIRST, DAY_FIRST, MONTH_FIRST)
READINGS = (*UNAMBIGUOUS, POINT, COMMA, DAY_FIRST, MONTH_FIRST)


def find_readings(parts: Iterable[str]) -> list[Reading]:
    """Return the readings that fit all parts of a column, each of joined cells; only one if it is sure."""
    fitting = list(READINGS)
    for part in parts:
        end = part.find(END)
        first = plain(part if end < 0 else part[:end])  # spares texts the rest
        fitting = [reading for reading in fitting if reading.cell.fullmatch(first)]
        if not fitting:
            return []
        text = plain(part)
        fitting = [reading for reading in fitting if reading.cells.fullmatch(text)]
    return fitting[:1] if set(UNAMBIGUOUS) & set(fitting) else fitting


def is_value(text: str) -> bool:
    """Whether a text is a number, a date or a missing value in some reading."""
    return any(reading.cell.fullmatch(plain(text)) for reading in (*READINGS, SHORT_YEARS))
