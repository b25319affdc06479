"""How the rows of a push wrote a column, so that a request's cell reaches the model's library in the same form."""

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from agent.foundation.frozen_struct import Struct

WITHOUT_ZONE: Final = "without"
WITH_ZONE: Final = "with"
IN_UTC: Final = "utc"
TIME_FORMATS: Final = ("%Y-%m-%d", "%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M")
_WHOLE_NUMBER: Final = re.compile(r"([0-9]+)(\.0+)?")


class Spelling(Struct):
    """All but the last three fields describe categories that the library gets as texts."""

    is_trimmed: bool = False
    """None has blanks around it."""
    digits: int = 0
    """Those that are whole numbers are filled with zeros to this length; 0 if there are none."""
    bare_digits: int = 0
    """The length of the shortest whole number if none begins with a zero; otherwise 0."""
    truth_words: tuple[str, ...] = ()
    """How false and true are written, if the column has nothing else."""
    time_format: str = ""
    """For ``strftime``, if all are dates or times in ISO 8601."""
    words_like_gaps: tuple[str, ...] = ()
    """Those that look like a missing value, such as ``NA`` for Namibia."""
    has_float_texts: bool = False
    """Those that are numbers are written as Python writes a float, such as ``12.0``."""
    doubts_gap_words: bool = False
    """Nothing has shown whether a further word such as ``NA`` is a category or a missing value."""
    has_crlf: bool = False
    """Their lines end with CRLF, which the reader of CSV turns into LF."""
    has_number_classes: bool = False
    """The library has the classes as numbers or booleans, so any other text is a mistake and no unseen class."""
    has_word_classes: bool = False
    """No class has a digit, so a number is a code that was sent by mistake, and no unseen class."""
    zone: str = ""
    """How the rows had their times: ``WITHOUT_ZONE``, ``WITH_ZONE`` or ``IN_UTC``; empty if that is not known.

    Trained models have this field too.
    """

    def find_doubt(self, text: str) -> str:
        """Return how the rows write a code that differs from this text only in zeros; empty if there is no doubt."""
        if not (found := _WHOLE_NUMBER.fullmatch(text)):
            return ""
        whole, fraction = found.groups()
        bare = whole.lstrip("0") or "0"
        if len(whole) < self.digits:
            return f"with {self.digits} digits or more, so leading zeros may have been lost"
        if whole != bare and 0 < self.bare_digits <= len(bare):
            return "without leading zeros"
        if fraction and self.digits:
            return "without a point"
        return "with a point, as in 12.0" if self.has_float_texts and not fraction else ""

    def write_day(self, day: str) -> str:
        """Return a day such as ``2024-12-31`` in a form that the column takes."""
        return f"{day}T00:00:00Z" if self.zone == WITH_ZONE else day

    def write_time(self, moment: datetime) -> str:
        """Return a time that was counted from 1970 in UTC, with that zone only if the rows had one."""
        return (moment if self.zone in (WITH_ZONE, IN_UTC) else moment.replace(tzinfo=None)).isoformat()


UNKNOWN_SPELLING: Final = Spelling()


def read_spelling(found: Mapping[str, Any]) -> Spelling:
    """Return the spelling in a column's JSON; raises ``TypeError`` or ``ValueError``."""
    time_format = found.get("time_format", "")
    return Spelling(
        is_trimmed=bool(found.get("is_trimmed")),
        digits=int(found.get("digits", 0)),
        bare_digits=int(found.get("bare_digits", 0)),
        truth_words=tuple(map(str, found.get("truth_words", ()))),
        time_format=time_format if time_format in TIME_FORMATS else "",
        words_like_gaps=tuple(map(str, found.get("words_like_gaps", ()))),
        has_float_texts=bool(found.get("has_float_texts")),
        doubts_gap_words=bool(found.get("doubts_gap_words")),
        has_crlf=bool(found.get("has_crlf")),
        has_number_classes=bool(found.get("has_number_classes")),
        has_word_classes=bool(found.get("has_word_classes")),
        zone=str(found.get("zone", "")),
    )
