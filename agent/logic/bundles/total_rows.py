"""Recognizes a last row with the sums of the others, as people add it in spreadsheets."""

import re
from collections.abc import Iterable, Sequence
from math import isclose, isfinite
from typing import Final

from agent.logic.bundles.cell_values import END, plain
from agent.logic.bundles.notation import NUMBER_RIVALS

ROWS_SUMMED_MIN: Final = 4
COLUMNS_SUMMED_MIN: Final = 2
"""With fewer rows or columns, a row without a name is often the sum of the others by chance."""
NAMED_ROWS_MIN: Final = 3
"""Two rows and their total."""
DIGITS_MIN: Final = 3
"""Among many requests, some have small or round numbers that add up by chance."""
TOLERANCE: Final = 1e-5
"""Relative; it covers the rounding of float32."""
_NAME: Final = re.compile(
    r"(?:(?:grand |sub|sous-)?totals?|totaux|totale|totaal|totalt|total général|sum|summe|summa|suma|somme|somma|soma"
    r"|gesamt(?:summe|ergebnis)?|insgesamt|ergebnis|razem|итого|合计|总计|合計|합계) ?:?"
)


def is_name_of_total(cell: str) -> bool:
    """Whether a cell is a word such as ``Total``."""
    return _NAME.fullmatch(plain(cell).strip()) is not None


def ends_with_named_total(columns: Iterable[Sequence[str]]) -> bool:
    """Whether only the last row is called a total, and it has the sum of some column."""
    is_named = False
    has_sum = False
    for cells in columns:
        if len(cells) < NAMED_ROWS_MIN:
            return False
        if is_name_of_total(cells[-1]):
            is_named = is_named or cells.count(cells[-1]) == 1
        elif not has_sum:
            has_sum = any(numbers[-1] and _adds_up(numbers) for numbers in _list_meanings(cells))
    return is_named and has_sum


def ends_with_bare_total(columns: Iterable[Sequence[float]], sums_min: int = COLUMNS_SUMMED_MIN) -> bool:
    """Whether each number in the last row is the sum of those above it. A missing number is NaN."""
    summed = 0
    for numbers in columns:
        if len(numbers) < ROWS_SUMMED_MIN or not isfinite(numbers[-1]):
            continue
        total = numbers[-1]
        if any(number >= total for number in numbers[:-1]) or not _adds_up(numbers):
            return False
        summed += 1
    return summed >= sums_min


def is_beyond_chance(total: float) -> bool:
    """Whether a sum has so many digits that it is no accident."""
    return len(f"{abs(total):f}".replace(".", "").strip("0")) >= DIGITS_MIN


def _adds_up(numbers: Sequence[float]) -> bool:
    return isclose(sum(filter(isfinite, numbers[:-1])), numbers[-1], rel_tol=TOLERANCE)


def _list_meanings(cells: Sequence[str]) -> list[Sequence[float]]:
    joined = plain(END.join(cells))
    return [reading.numbers(joined) for reading in NUMBER_RIVALS if reading.cells.fullmatch(joined)]
