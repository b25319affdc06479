"""How the rows of a push wrote a column, so that a request's cell reaches the model's library in the same form."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

WITHOUT_ZONE: Final = "without"
WITH_ZONE: Final = "with"


@dataclass(frozen=True, slots=True)
class Spelling:
    """The first five fields describe categories that the library gets as texts."""

    is_trimmed: bool = False
    """None has blanks around it."""
    digits: int = 0
    """Those that are whole numbers are filled with zeros to this length; 0 if there are none."""
    words_like_gaps: tuple[str, ...] = ()
    """Those that look like a missing value, such as ``NA`` for Namibia."""
    has_float_texts: bool = False
    """Those that are numbers are written as Python writes a float, such as ``12.0``."""
    doubts_gap_words: bool = False
    """Nothing has shown whether a further word such as ``NA`` is a category or a missing value."""
    has_number_classes: bool = False
    """The library has the classes as numbers or booleans, so any other text is a mistake and no unseen class."""
    zone: str = ""
    """``WITHOUT_ZONE`` or ``WITH_ZONE`` if the library gets local times; otherwise a time without one is UTC."""


UNKNOWN_SPELLING: Final = Spelling()


def read_spelling(found: Mapping[str, Any]) -> Spelling:
    """Return the spelling in a column's JSON; raises ``TypeError`` or ``ValueError``."""
    return Spelling(
        is_trimmed=bool(found.get("is_trimmed")),
        digits=int(found.get("digits", 0)),
        words_like_gaps=tuple(map(str, found.get("words_like_gaps", ()))),
        has_float_texts=bool(found.get("has_float_texts")),
        doubts_gap_words=bool(found.get("doubts_gap_words")),
        has_number_classes=bool(found.get("has_number_classes")),
        zone=str(found.get("zone", "")),
    )
