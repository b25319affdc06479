"""Describes how the user's rows write a column, without any of their values. Sites read CSV with that."""

import re
from collections.abc import Sequence
from typing import Any, Final

from agent.bundles.notation import Notation
from agent.serving.named.model_names import WITH_ZONE, WITHOUT_ZONE
from agent.serving.named.written_cells import MISSING_IN_PANDAS

GROUPED_MIN: Final = 1000
"""The least number that may be written with a mark between thousands."""


def describe_numbers(cells: Any) -> dict[str, Any]:
    """Return fields of ``Column`` for a Series of numbers."""
    numbers = cells.dropna().astype(float)
    if (numbers % 1 == 0).all() and (numbers.abs() >= GROUPED_MIN).any():
        return {"notation": int(Notation.LARGE_INTEGERS)}
    return {}


def describe_times(cells: Any) -> dict[str, Any]:
    """Return fields of ``Column`` for a Series of times."""
    if cells.dt.tz is None:
        return {"zone": WITHOUT_ZONE}
    return {} if str(cells.dt.tz) == "UTC" else {"zone": WITH_ZONE}


def describe_texts(cells: Any, categories: Sequence[Any]) -> dict[str, Any]:
    """Return fields of ``Column`` for a Series of categories that the library gets as texts."""
    texts = {str(value) for value in (*cells.dropna(), *categories) if value is not None} - {""}
    if not texts:
        return {}
    return {
        "is_trimmed": all(text == text.strip() for text in texts),
        "digits": _count_digits(texts - MISSING_IN_PANDAS),
        "words_like_gaps": tuple(sorted(texts & MISSING_IN_PANDAS)),
    }


def _count_digits(texts: set[str]) -> int:
    if not texts or not all(re.fullmatch(r"[0-9]+", text) for text in texts):
        return 0
    if any(text.startswith("0") for text in texts):
        return min(map(len, texts))
    return 1
