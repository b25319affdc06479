"""Describes how the user's rows write a column, without any of their values. Sites read CSV with that."""

import re
from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any, Final

from agent.logic.bundles.notation import Notation
from agent.logic.serving.named.spelling import TIME_FORMATS, WITH_ZONE, WITHOUT_ZONE, Spelling
from agent.logic.serving.named.written_cells import MISSING_IN_PANDAS

GROUPED_MIN: Final = 1000
"""The least number that may be written with a mark between thousands."""
SHARE_MAX: Final = 2
"""Shares seldom exceed 200 %, while a column that counts in percent nearly always exceeds 2."""
TRUTH_WORDS: Final = (("False", "True"), ("false", "true"), ("FALSE", "TRUE"))


def describe_numbers(cells: Any) -> int:
    """Return the ``Notation`` of a Series of numbers."""
    numbers = cells.dropna().astype(float)
    are_whole = (numbers % 1 == 0).all()
    has_thousands = (numbers.abs() >= GROUPED_MIN).any()
    notation = Notation.NONE
    if are_whole and has_thousands:
        notation = Notation.LARGE_INTEGERS
    elif not are_whole and not has_thousands:
        notation = Notation.SMALL_FRACTIONS
    if (numbers.abs() > SHARE_MAX).any():
        notation |= Notation.NO_SHARES
    return int(notation)


def describe_times(cells: Any) -> Spelling:
    """Return the spelling of a Series of times."""
    if cells.dtype == object or cells.dt.tz is None:
        return Spelling(zone=WITHOUT_ZONE)
    return Spelling() if str(cells.dt.tz) == "UTC" else Spelling(zone=WITH_ZONE)


def describe_texts(cells: Any, categories: Sequence[Any]) -> Spelling:
    """Return the spelling of a Series of categories that the library gets as texts."""
    texts = {str(value) for value in (*cells.dropna(), *categories) if value is not None} - {""}
    codes = {text for text in texts if re.fullmatch(r"[0-9]+", text)}
    # Beside codes, as among the diagnoses 486 and 428.0, these are codes too and must stay as they are written.
    fractions = {text for text in texts if re.fullmatch(r"-?[0-9]+[.,\s][0-9]+", text)}
    filled = texts - MISSING_IN_PANDAS
    return Spelling(
        is_trimmed=bool(texts) and all(text == text.strip() for text in texts),
        digits=0 if fractions else _count_digits(codes),
        bare_digits=0 if fractions else _count_bare_digits(codes),
        truth_words=next((words for words in TRUTH_WORDS if filled and filled <= {*words}), ()),
        time_format=_find_time_format(filled),
        words_like_gaps=tuple(sorted(texts & MISSING_IN_PANDAS)),
        has_float_texts=not codes and any(text.endswith(".0") for text in fractions),
        has_crlf={end for text in texts for end in re.findall(r"\r?\n", text)} == {"\r\n"},
        has_word_classes=are_words(filled),
        doubts_gap_words=not categories and not cells.hasnans,
    )


def are_words(categories: Collection[Any]) -> bool:
    """Whether there are categories, and none has a digit."""
    return bool(categories) and not any(re.search(r"\d", str(category)) for category in categories)


def _find_time_format(texts: set[str]) -> str:
    try:
        times = {text: datetime.fromisoformat(text) for text in texts}
    except ValueError:
        return ""
    for time_format in TIME_FORMATS:
        if times and all(time.strftime(time_format) == text for text, time in times.items()):
            return time_format
    return ""


def _count_bare_digits(codes: set[str]) -> int:
    if any(code.startswith("0") for code in codes - {"0"}):
        return 0
    return min(map(len, codes), default=0)


def _count_digits(codes: set[str]) -> int:
    if any(code.startswith("0") for code in codes):
        return min(map(len, codes))
    return 1 if codes else 0
