"""Counts the rows that give no sample or only a part of one, and decides whether that stops the job."""

import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

EMPTY, CUT = "empty", "cut"
_TOLD = {
    EMPTY: "it is empty, and is skipped",
    CUT: "the end of its answers is cut off; raise sequence under [causal_lm] to keep it",
}


class UnusableRow(ValueError):
    """A row has a mistake, so nothing can be learned from it."""


class NothingToLearn(ValueError):
    """All rows are empty."""


@dataclass(slots=True)
class RowCounts:
    """What has become of the rows of one table."""

    rows: int = 0
    kinds: Counter[str] = field(default_factory=Counter)
    """The rows that are ``EMPTY``, that are ``CUT``, and that have each class of mistake."""
    first_rows: dict[str, int] = field(default_factory=dict)
    errors: dict[str, UnusableRow] = field(default_factory=dict)
    """The first of each class."""

    @property
    def cut(self) -> int:
        """The rows of which a part is not learned."""
        return self.kinds[CUT]

    @property
    def skipped(self) -> int:
        """The rows of which nothing is learned."""
        return self.kinds.total() - self.cut

    def add(self, *, is_empty: bool, is_cut: bool) -> None:
        """Count a row without a mistake."""
        self._count(EMPTY if is_empty else CUT if is_cut else "")

    def add_unusable(self, error: UnusableRow) -> None:
        """Count a row with a mistake."""
        self.errors.setdefault(type(error).__name__, error)
        self._count(type(error).__name__)

    def include(self, later: "RowCounts") -> None:
        """Count the rows of another table as if they followed these."""
        self.first_rows = {kind: self.rows + row for kind, row in later.first_rows.items()} | self.first_rows
        self.errors = later.errors | self.errors
        self.kinds.update(later.kinds)
        self.rows += later.rows

    def require_mostly_usable(self) -> None:
        """Raise the most frequent mistake if most rows have one. Empty rows count for neither side."""
        filled = self.rows - self.kinds[EMPTY]
        if self.rows and not filled:
            raise NothingToLearn(
                f"all {self.rows} rows that were read are empty; name another column under [causal_lm]"
            )
        if 2 * (unusable := self.skipped - self.kinds[EMPTY]) > filled:
            error = self.errors[max(self.errors, key=self.kinds.__getitem__)]
            raise type(error)(f"{unusable} of {filled} rows that were read cannot be used: {error}")

    def _count(self, kind: str) -> None:
        if kind:
            self.kinds[kind] += 1
            self.first_rows.setdefault(kind, self.rows)
        self.rows += 1


class RowLog:
    """Writes each kind of loss into the job's log: when it first occurs, and when its number gains a digit."""

    def __init__(self) -> None:
        self._rows, self._kinds = 0, Counter[str]()

    def write(self, counts: RowCounts, place: Callable[[int], str]) -> None:
        """``place`` names a row of the counted table."""
        self._rows += counts.rows
        for kind, count in counts.kinds.items():
            before = self._kinds[kind]
            self._kinds[kind] = total = before + count
            if not before or len(str(total)) > len(str(before)):
                why = _TOLD.get(kind) or f"it is skipped: {counts.errors[kind]}"
                where = place(counts.first_rows[kind])
                sys.stderr.write(f"warning: {where} ({total:,} such rows of {self._rows:,} so far): {why}\n")
