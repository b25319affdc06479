"""The buckets in which every site counts the values of a column.

They are fixed, so no site has to tell its range first.

Numbers have a bucket for each value of three digits, which is at most 1 % wide, and one for each year from 1900 to
2100. Dates have one for each month. Round numbers are edges of buckets, so a histogram with round edges has exact
counts.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from datetime import date
from fractions import Fraction
from functools import cache
from itertools import pairwise
from math import floor, inf
from struct import Struct
from typing import Final

from agent.logic.bundles.column_kinds import DATES

BUCKET: Final = Struct("<HI")
"""An entry of ``ColumnSums.buckets``."""
_EXPONENTS = range(-17, 18)
"""From 1e-15 to 1e20, whose buckets can be numbered with two bytes."""
_YEARS = range(1600, 2401)
_MONTHS = (1, 3, 6, 12, 24, 60, 120, 240, 600, 1200, 2400)
"""Widths of the bars of dates."""


@cache
def edges(kind: str) -> Sequence[float]:
    """The lower edge of each bucket; dates are days since 1970. The first and the last bucket have no end."""
    if kind == DATES:
        days = ((date(year, month, 1) - date(1970, 1, 1)).days for year in _YEARS for month in range(1, 13))
        return array("d", (-inf, *days))
    above = {float(f"{digits}e{power}") for power in _EXPONENTS for digits in range(100, 1000)}
    return array("d", sorted({-inf, 0.0, *above, *(-edge for edge in above), *range(1900, 2101)}))


def bar_edges(kind: str, filled: Sequence[int], bars_max: int) -> list[int]:
    """The buckets at which the second and the following bars of a histogram begin: round values at equal distances.

    ``filled``: the buckets with rows, in order, from one in the first bar to one in the last.
    """
    lower = edges(kind)
    filled = [bucket for bucket in filled if 0 < bucket < len(lower) - 1]
    if not filled[1:]:
        return []
    # Months are counted from a January; ``repr`` gives 0.1 as the decimal number that it stands for.
    places = [Fraction(bucket - 1) if kind == DATES else Fraction(repr(lower[bucket])) for bucket in filled]
    gap = min(after - before for before, after in pairwise(places))
    widths = list(_widths(kind))
    # Narrower bars would stay empty between whole numbers.
    for width in widths[max(0, bisect_right(widths, gap) - 1) :]:
        steps = range(floor(places[0] / width) + 1, floor(places[-1] / width) + 1)
        if steps.stop - steps.start >= bars_max:
            continue
        if kind == DATES:
            return [int(step * width) + 1 for step in steps]
        values = [float(step * width) for step in steps]
        found = [bisect_right(lower, number) - 1 for number in values]
        if [lower[bucket] for bucket in found] == values:
            return found
    return []


def _widths(kind: str) -> Iterator[Fraction]:
    if kind == DATES:
        return map(Fraction, _MONTHS)
    powers = range(_EXPONENTS.start, _EXPONENTS.stop + 3)
    return (digit * Fraction(10) ** power for power in powers for digit in (1, 2, 5))
