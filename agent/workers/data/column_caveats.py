"""Finds columns that lose something as numbers: cells are rounded or become equal, or dates are taken for amounts.

A column's type never depends on its cells, because it must be the same at all sites and in the published model. So a
job that reads such a column is refused until it names the type.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from agent.logic.bundles.cell_values import END
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.bundles.column_kinds import (
    DATES,
    EMPTY,
    FLOAT32_EXACT_MAX,
    NUMBERS,
    TYPE_NEEDED,
    column_name,
    describe_needed_type,
    explain_caveat,
)
from agent.logic.bundles.notation import Notation
from agent.wire.data_report import NAME_CHARS_MAX, ColumnInfo
from agent.workers.data.column_buffer import Part
from agent.workers.data.column_table import ColumnUnclear

GAP_MIN, GAP_SHARE_MIN = 0.009, 1e-4
"""Fractions count as merged if they were a cent apart, or this share of their column's standard deviation. Among many
measurements, some are always closer than float32's seventh digit."""
ROUNDING = 1e-12
"""Numbers that differ by a smaller share of their size are one number that was computed in two ways."""
PADDED = re.compile(rf"(?:^|{END})[ \t]*([-+]?(?:0\d[\d.,]*|\d*[.,]\d+0))[ \t]*(?={END}|$)")
HAS_PADDING = (re.compile(rf"{END}[ +-]*0\d"), re.compile(rf"[.,]\d+0[ \t]*{END}"))
"""A fast test of whether ``PADDED`` can match at all."""
ZEROS = re.compile(r"^([-+]?)0+(?=\d)|(?<=[.,]\d)(\d*?)0+$")
PADDED_MAX = 100_000
"""Different cells with padding that are kept for comparison; more than any list of codes has."""
DATE_NAME = re.compile(
    r"date(?![a-z])|(?<![a-z])(?:date|datum|fecha|day|dob|birth|born|timestamp|admitted|discharged)"
    r"|datum|[_ ](?:at|on)$"
)
SERIALS, RECENT_SERIALS = (7306, 54789), (36526, 49310)
"""Excel's numbers of the years 1920 to 2049, for columns that are named like dates, and of 2000 to 2034 for others."""
RECENT_SERIALS_MIN = 4
"""With fewer distinct numbers, a column may lie in that range by chance."""


class TypeNeeded(ColumnUnclear):
    """Only the job's author can say how a column is to be read."""

    def __init__(self, name: str, place: str, caveat: str) -> None:
        """``place``: where the column is, or its first such cell; only this site sees it."""
        why, mend = explain_caveat(caveat, name)
        super().__init__(f"cannot read column {name!r} in {place}", why=why, mend=mend)
        self.summary, self.fault = describe_needed_type(name), CodeFault(TYPE_NEEDED, name[:NAME_CHARS_MAX])


def mark_unrounded(columns: Iterable[ColumnInfo], typed: Iterable[str]) -> list[ColumnInfo]:
    """Have the model refuse in a request what the job refuses in its data; ``typed``: the columns that it names."""
    named = {*map(column_name, typed)}
    return [
        replace(column, notation=int(column.notation | Notation.REFUSES_ROUNDING))
        if column.kind in (NUMBERS, DATES, EMPTY) and column.name not in named
        else column
        for column in columns
    ]


def find_long(numbers: NDArray[np.float64], *, is_date: bool) -> NDArray[np.bool_]:
    """Return which cells may need more digits than float32 has: times of day, or numbers beyond its integers."""
    return numbers > np.floor(numbers) if is_date else np.abs(numbers) > FLOAT32_EXACT_MAX


def are_merged(numbers: NDArray[np.float64]) -> bool:
    """Whether float32 makes numbers equal that clearly differ; none of them may be beyond its range."""
    finite = numbers[np.isfinite(numbers)]
    if (finite == finite.astype(np.float32)).all():
        return False
    values = np.unique(finite)
    rounded = values.astype(np.float32)
    is_merged = rounded[1:] == rounded[:-1]
    least = min(GAP_MIN, GAP_SHARE_MIN * float(np.std(values)))
    gaps, sizes = np.diff(values)[is_merged], np.abs(values[1:][is_merged])
    return bool((gaps >= np.maximum(least, sizes * ROUNDING)).any())


def differ_in_zeros(parts: Sequence[Part]) -> bool:
    """Whether two cells are one number with different padding: ``038.9`` and ``38.9``, or ``250.1`` and ``250.10``.

    ``5`` and ``5.0`` are not, because programs write one measurement in both ways.
    """
    texts = [part for part in parts if isinstance(part, str)]
    padded: set[str] = set()
    for text in texts:
        if len(padded) < PADDED_MAX and any(pattern.search(f"{END}{text}{END}") for pattern in HAS_PADDING):
            padded.update(PADDED.findall(text))
    bare = {ZEROS.sub(r"\1\2", cell) for cell in padded}
    if len(bare) < len(padded):
        return True
    return bool(bare) and any(not bare.isdisjoint(map(str.strip, text.split(END))) for text in texts)


def may_be_serial_dates(name: str, numbers: NDArray[np.float64]) -> bool:
    """Whether a column of numbers looks like the dates of a spreadsheet whose cells have lost their format."""
    low, high = np.nanmin(numbers), np.nanmax(numbers)
    if DATE_NAME.search(name):
        return bool(SERIALS[0] <= low and high < SERIALS[1])
    is_recent = RECENT_SERIALS[0] <= low and high < RECENT_SERIALS[1]
    return bool(is_recent and len(np.unique(numbers)) >= RECENT_SERIALS_MIN)
