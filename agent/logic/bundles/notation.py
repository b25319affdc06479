"""Decides what ``12.500`` and ``01/02/2024`` mean where the cells of their column leave it open.

The user's word comes first. Then come the file's other columns and the data that a model was trained on, which must
not contradict each other. ``docs/reference/cells.md`` has the rules for users.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable
from enum import IntFlag
from functools import reduce
from operator import or_
from typing import Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import END, plain
from agent.logic.bundles.number_and_date_parsing import COMMA, DAY_FIRST, MONTH_FIRST, POINT, Reading


class Notation(IntFlag):
    """How a column is written. Reports and models store these numbers, and those of several sites are united."""

    NONE = 0
    CHECKED = 1
    """Tells a column of plain whole numbers from one whose site is too old to report a notation."""
    UNKNOWN = 2
    """Some site has not told its notation."""
    STATED = 4
    """It comes from a setting, so it says nothing about any cell."""
    POINT = 8
    COMMA = 16
    POINT_GROUPS = 32
    """Points separate thousands."""
    POINT_BESIDE_SEMICOLONS = 64
    COMMA_BESIDE_COMMAS = 128
    """This and the one before: the decimal mark is not the usual one for the file's separator."""
    DAY_FIRST = 256
    MONTH_FIRST = 512
    LARGE_INTEGERS = 1024
    """The rows of a push had whole numbers up to the thousands, so ``12.500`` is hardly twelve and a half."""
    SMALL_FRACTIONS = 2048
    """They had fractions and nothing from 1000 up, so ``12,500`` is hardly 12500."""
    NO_SHARES = 4096
    """They had numbers well above 1, so ``35 %`` may mean 35."""
    NO_ZONE = 8192
    """Some of its dates or times name no zone."""
    UTC = 16384
    OFFSETS = 32768
    """This and the one before: some name a zone, which is always UTC, or not always."""
    ZONES = NO_ZONE | UTC | OFFSETS
    REFUSES_ROUNDING = 65536
    """It becomes float32 although the job names no type, so an integer or a time that would change is refused."""


NUMBER_RIVALS: Final = (POINT, COMMA)
DATE_RIVALS: Final = (DAY_FIRST, MONTH_FIRST)
NO_FILE: Final = ""
"""The separator of cells that come from no delimited text, such as a form's fields."""
_FLAGS: Final = {
    POINT: Notation.POINT,
    COMMA: Notation.COMMA,
    DAY_FIRST: Notation.DAY_FIRST,
    MONTH_FIRST: Notation.MONTH_FIRST,
}
_UNUSUAL: Final = {(POINT, ";"): Notation.POINT_BESIDE_SEMICOLONS, (COMMA, ","): Notation.COMMA_BESIDE_COMMAS}
_DECIMALS: Final = {"": Notation.NONE, "point": Notation.POINT, "comma": Notation.COMMA}
_DATES: Final = {"": Notation.NONE, "dmy": Notation.DAY_FIRST, "mdy": Notation.MONTH_FIRST}
_ZONE: Final = re.compile(rf"(z|utc|[-+](?:0\d|1[0-4]):?\d\d)[ \t]*(?:{END}|\Z)")
"""At the end of a date. No offset exceeds 14 hours, so the year of ``31-12-2024`` is none."""


def parse_notation(decimal: str = "", dates: str = "") -> Notation:
    """Return what a user has said; raise ``UsageError`` for an unknown word."""
    if decimal not in _DECIMALS:
        raise UsageError(f"decimal is {decimal!r:.40}", mend="write point or comma")
    if dates not in _DATES:
        raise UsageError(f"dates is {dates!r:.40}", mend="write dmy or mdy")
    return _DECIMALS[decimal] | _DATES[dates]


def select_readings(notation: int, readings: Iterable[Reading]) -> list[Reading]:
    """Return those of the readings that a notation names."""
    return [reading for reading in readings if notation & _FLAGS.get(reading, 0)]


def contradicts(stated: int, reading: Reading) -> bool:
    """Whether the user has named the rival of a reading."""
    for rivals in (NUMBER_RIVALS, DATE_RIVALS):
        if reading in rivals:
            return select_readings(stated, rivals) not in ([], [reading])
    return False


def describe_reading(reading: Reading, separator: str, *, has_points: bool) -> Notation:
    """Return what a model remembers of a column that was read in this way."""
    notation = Notation.CHECKED | _FLAGS.get(reading, 0) | _UNUSUAL.get((reading, separator), 0)
    if reading is COMMA and has_points:
        notation |= Notation.POINT_GROUPS
    return notation


def describe_zones(parts: Iterable[str], count: int) -> Notation:
    """Return the notation of the zones in a column of ``count`` dates; each part has joined cells."""
    zones = Counter[str]()
    for part in parts:
        zones.update(_ZONE.findall(plain(part)))
    notation = Notation.NO_ZONE if zones.total() < count else Notation.NONE
    if zones:
        notation |= Notation.OFFSETS if any(re.search("[1-9]", zone) for zone in zones) else Notation.UTC
    return notation


def has_mixed_zones(notation: int) -> bool:
    """Whether only some times have a zone. Those are converted to UTC, and so are shifted against the others."""
    return bool(notation & Notation.NO_ZONE and notation & (Notation.UTC | Notation.OFFSETS))


def unite_notations(notations: Collection[int]) -> int:
    """Return the notation of a column at several sites."""
    if not any(notations):
        return 0
    return int(reduce(or_, (notation or Notation.UNKNOWN for notation in notations)))


def choose_reading(
    rivals: Collection[Reading], stated: int, shown: Collection[Reading], trained: int = 0, separator: str = NO_FILE
) -> Reading | None:
    """Return the one of several fitting readings that the evidence supports, if there is one.

    Args:
        rivals: the readings that fit all cells of a column.
        stated: the notation that the user has named.
        shown: the readings that other columns of the file leave no doubt about.
        trained: the column's notation in a model's training data.
        separator: of the file.
    """
    candidates = set(select_readings(stated, rivals))
    if not candidates:
        candidates = {reading for reading in rivals if reading in shown}
        remembered = _recall_readings(rivals, trained, separator)
        is_unanimous = len(select_readings(trained, rivals)) == 1 and not trained & Notation.UNKNOWN
        if is_unanimous:
            candidates.update(remembered)
    if len(candidates) == 1:
        return candidates.pop()
    return None


def choose_for_points(shown: Collection[Reading], trained: int, separator: str) -> Reading | None:
    """As ``choose_reading`` for cells like ``12.500``, which is also how every program writes twelve and a half.

    A few rows often have no cell that decides, so the point is a decimal point unless something speaks against it.
    """
    if trained & Notation.LARGE_INTEGERS:
        return choose_reading(NUMBER_RIVALS, Notation.NONE, shown)
    had_groups = bool(trained & Notation.POINT_GROUPS)
    if separator in (",", NO_FILE):
        is_like_training = separator == NO_FILE or trained & Notation.COMMA_BESIDE_COMMAS
        if COMMA not in shown and not (had_groups and is_like_training):
            return POINT
        if COMMA in shown and POINT not in shown and had_groups:
            return COMMA
        return None
    if trained & Notation.COMMA and not had_groups:  # such data do not tell what a point means
        trained &= Notation.UNKNOWN
    are_points_usual = separator != ";" or trained & Notation.SMALL_FRACTIONS
    if are_points_usual and COMMA not in shown and not had_groups and not trained & Notation.UNKNOWN:
        return POINT
    return choose_reading(NUMBER_RIVALS, Notation.NONE, shown, trained, separator)


def choose_for_commas(shown: Collection[Reading], trained: int, separator: str) -> Reading | None:
    """As ``choose_reading`` for cells like ``5,125``.

    Beside semicolons, a ``2.1`` in another column is more likely a version than a sign that this means 5125.
    Cells between tabs are pasted from any spreadsheet, so there ``50,000`` may be the training data's ``50.000``.
    """
    if trained & Notation.SMALL_FRACTIONS and separator == ";" and POINT not in shown:
        return COMMA
    reading = choose_reading(NUMBER_RIVALS, Notation.NONE, shown, trained, separator)
    if reading is POINT and separator == ";" and not trained & Notation.POINT_BESIDE_SEMICOLONS:
        return None
    if reading is COMMA and separator != ";" and COMMA not in shown and trained & Notation.POINT_GROUPS:
        return None
    return reading


def is_from_other_locale(shown: Collection[Reading], trained: int, separator: str) -> bool:
    """Whether a file's decimal mark or separator differs from the training data's, so that its dates may differ too."""
    if not select_readings(trained, NUMBER_RIVALS):
        return False
    marks = [reading for reading in NUMBER_RIVALS if reading in shown]
    return not _recall_readings(marks or NUMBER_RIVALS, trained, separator)


def _recall_readings(rivals: Collection[Reading], trained: int, separator: str) -> list[Reading]:
    """Training on an English file says nothing about a file with semicolons, and the other way round."""
    readings = []
    for reading in select_readings(trained, rivals):
        needed = _UNUSUAL.get((reading, separator))
        if needed is None or trained & needed:
            readings.append(reading)
    return readings
