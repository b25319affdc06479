"""Counts the rows that give no sample or only a part of one, and decides whether that stops the job."""

import math
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

EMPTY, CUT = "empty", "AnswerCut"
DEVIATIONS = 4.0
"""In a sample of rows, chance adds hardly ever more than so many standard deviations, and as many rows."""


class UnusableRow(ValueError):
    """A row has a mistake, so nothing can be learned from it."""


class AnswerCut(UnusableRow):
    """A chat's answers do not end within the tokens that the model sees."""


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
        if is_cut:
            self.add_unusable(AnswerCut("the end of a chat's answers is cut off; raise sequence under [causal_lm]"))
        else:
            self._count(EMPTY if is_empty else "")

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

    def require_usable(self, share: float, *, is_sample: bool = False) -> None:
        """Raise the most frequent mistake if more than ``share`` of the rows have one. Empty rows do not count.

        ``is_sample``: they are only some of the dataset's, so chance may have chosen more such rows.
        """
        filled, unusable = self.rows - self.kinds[EMPTY], self.kinds.total() - self.kinds[EMPTY]
        allowed = share * filled
        if is_sample and share:
            allowed += DEVIATIONS * (math.sqrt(allowed) + 1)
        if unusable > allowed:
            kind = max(self.errors, key=self.kinds.__getitem__)
            raise type(self.errors[kind])(
                f"{unusable} of {filled} rows that were read cannot be used whole: {self.errors[kind]}. To skip or cut"
                f" such rows, raise unusable_share under [causal_lm], which is {share:g}"
            )

    def require_some_sample(self) -> None:
        """Raise the most frequent mistake, or ``NothingToLearn``, if all rows were skipped."""
        if not self.rows or self.skipped < self.rows:
            return
        if not self.errors:
            raise NothingToLearn(
                f"all {self.rows} rows that were read are empty; name another column under [causal_lm]"
            )
        error = self.errors[max(self.errors, key=self.kinds.__getitem__)]
        raise type(error)(f"none of {self.rows} rows that were read can be used: {error}")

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
                why = f"it is skipped: {counts.errors.get(kind, 'it is empty')}" if kind != CUT else counts.errors[kind]
                where = place(counts.first_rows[kind])
                sys.stderr.write(f"warning: {where} ({total:,} such rows of {self._rows:,} so far): {why}\n")
