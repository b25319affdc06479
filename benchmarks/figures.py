"""A measured figure with its range, and what it proves beside another."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

LEVEL = "level"
BEHIND = "**behind**"


@dataclass(frozen=True)
class Figure:
    """One program's value in a row of a results file."""

    value: float | None
    """None if the event never happened."""
    unit: str = ""
    range: Sequence[float] | None = None
    """The least and the greatest value, if the results have them."""

    @classmethod
    def from_row(cls, row: Mapping[str, Any]) -> Self:
        return cls(row["value"], row["unit"], row.get("range"))

    def format_value(self) -> str:
        if self.value is None:
            return "never"
        return f"{format_number(self.value)} {self.unit}".strip()

    def format_with_range(self) -> str:
        if self.range is None:
            return self.format_value()
        least, greatest = map(format_number, self.range)
        if least == greatest:
            return self.format_value()
        return f"{self.format_value()} ({least} to {greatest})"


def read_others(row: Mapping[str, Any]) -> dict[str, Figure]:
    """Return the figures that a row is compared with, by name."""
    ranges = row.get("other_ranges", {})
    return {name: Figure(value, row["unit"], ranges.get(name)) for name, value in row.get("others", {}).items()}


def is_ratio(row: Mapping[str, Any]) -> bool:
    return row["unit"] == "x" and "relative to" in row["name"]


def judge(ours: Figure, theirs: Figure, *, is_more_better: bool) -> str:
    """Say where Atoll stands. Two ranges overlap exactly if the range of their ratios includes 1."""
    assert theirs.value is not None
    if ours.value is None:
        return BEHIND
    our_least, our_greatest = ours.range or (ours.value, ours.value)
    their_least, their_greatest = theirs.range or (theirs.value, theirs.value)
    if our_least <= their_greatest and their_least <= our_greatest:
        return LEVEL
    if (ours.value > theirs.value) != is_more_better:
        return BEHIND
    if ours.range is None or theirs.range is None:
        return "lead unconfirmed"
    return "ahead"


def judge_ratio(ratio: Figure, *, is_more_better: bool = True) -> str:
    """As ``judge``. A lead must show in the printed range too."""
    verdict = judge(ratio, Figure(1, range=(1, 1)), is_more_better=is_more_better)
    if verdict != BEHIND and "1" in map(format_number, ratio.range or ()):
        return LEVEL
    return verdict


def format_number(value: float) -> str:
    """Three digits, or all of a whole number."""
    if value == int(value) or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"
