"""Describes how the user's rows write a column, without any of their values. Sites read CSV with that."""

import re
from collections.abc import Sequence
from typing import Any, Final

from agent.bundles.notation import Notation
from agent.serving.named.spelling import WITH_ZONE, WITHOUT_ZONE, Spelling
from agent.serving.named.written_cells import MISSING_IN_PANDAS

GROUPED_MIN: Final = 1000
"""The least number that may be written with a mark between thousands."""


def describe_numbers(cells: Any) -> int:
    """Return the ``Notation`` of a Series of numbers."""
    numbers = cells.dropna().astype(float)
    if (numbers % 1 == 0).all() and (numbers.abs() >= GROUPED_MIN).any():
        return int(Notation.LARGE_INTEGERS)
    return 0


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
    fractions = {text for text in texts if re.fullmatch(r"-?[0-9]+[.,][0-9]+", text)}
    return Spelling(
        is_trimmed=bool(texts) and all(text == text.strip() for text in texts),
        digits=0 if fractions else _count_digits(codes),
        words_like_gaps=tuple(sorted(texts & MISSING_IN_PANDAS)),
        has_float_texts=not codes and any(text.endswith(".0") for text in fractions),
        doubts_gap_words=not categories and not cells.hasnans,
    )


def _count_digits(codes: set[str]) -> int:
    if any(code.startswith("0") for code in codes):
        return min(map(len, codes))
    return 1 if codes else 0
