"""Checks that all files of a dataset have the same columns, and finds the kind of each."""

from array import array
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import FLOAT32_EXACT_MAX
from agent.logic.datasets.index import COLUMN_NAME_CHARS_MAX, COLUMNS_MAX, ColumnKind, DatasetColumn

_NUMERIC: Final = frozenset[ColumnKind]({"integer", "number", "boolean"})
_WORDS: Final = {
    "integer": "a number",
    "number": "a number",
    "boolean": "true or false",
    "text": "text",
    "nested": "a list or an object",
}
_LEAVE_OUT: Final = "name the columns that the job needs with --columns"


class ColumnChecks:
    """What the rows so far have shown."""

    def __init__(self, wanted: Sequence[str]) -> None:
        """``wanted``: the only columns to keep; empty: all."""
        self._wanted = wanted
        self.kinds: dict[str, ColumnKind | None] = {}
        """None for a column that has had no value yet."""
        self.rounded: set[str] = set()
        """The columns with a number beyond ``FLOAT32_EXACT_MAX`` that float32 does not hold."""
        self._spellings: dict[str, str] = {}
        self._first_places: dict[str, str] = {}
        self._rows = 0
        self._filled = Counter[str]()
        self._first_file = ""
        self._always_in: dict[str, str] = {}
        self._never_in: dict[str, str] = {}

    def note_kind(self, name: str, kind: ColumnKind | None, place: str) -> None:
        """Take the kind of a value at ``place``. It may be left out if ``kinds`` has it already."""
        if name not in self.kinds:
            self._add(name, place)
        known = self.kinds[name]
        if kind is None or kind == known:
            return
        if known is None:
            self.kinds[name], self._first_places[name] = kind, place
        elif {kind, known} <= _NUMERIC:
            self.kinds[name] = "number"
        else:
            raise UsageError(
                f"{place} does not match the rest of the data",
                why=f"its {name!r} is {_WORDS[kind]}, and in {self._first_places[name]} it is {_WORDS[known]}",
                mend=f"give the column one type, or {_LEAVE_OUT}",
            )

    def note_numbers(self, name: str, numbers: Iterable[float | None]) -> None:
        """Take numbers of a column. Those up to ``FLOAT32_EXACT_MAX`` may be left out."""
        long = [number for number in numbers if number and abs(number) > FLOAT32_EXACT_MAX]
        if array("f", long).tolist() != long:
            self.rounded.add(name)

    def _add(self, name: str, place: str) -> None:
        if len(self.kinds) == COLUMNS_MAX or len(name) > COLUMN_NAME_CHARS_MAX:
            why = f"there may be {COLUMNS_MAX:,}, with names of {COLUMN_NAME_CHARS_MAX} characters"
            raise UsageError(f"{place} has too many columns, or too long a name of one", why=why, mend=_LEAVE_OUT)
        if (twin := self._spellings.setdefault(name.casefold(), name)) != name:
            why = f"it has the column {name!r}, and there is also {twin!r}"
            raise UsageError(f"{place} does not match the rest of the data", why=why, mend="spell them alike")
        self.kinds[name] = None
        if self._first_file:
            self._never_in[name] = self._first_file

    def note_file(self, file: str, rows: int, present: Mapping[str, int], filled: Mapping[str, int]) -> None:
        """Take the number of a file's rows that have each column, and that have a value in it."""
        if not rows:
            return
        self._rows += rows
        self._filled.update(filled)
        self._first_file = self._first_file or file
        for name in self.kinds:
            if present.get(name, 0) == rows:
                self._always_in.setdefault(name, file)
            elif not present.get(name):
                self._never_in.setdefault(name, file)
            if name in self._always_in and name in self._never_in:
                raise UsageError(
                    f"{self._never_in[name]} lacks the column {name!r}",
                    why=f"every row of {self._always_in[name]} has it",
                    mend=f"give all files the same columns, or {_LEAVE_OUT}",
                )
        if missing := [name for name in self._wanted if name not in self.kinds]:
            raise UsageError(f"{file} has no column {missing[0]!r}", mend="check the spelling in --columns")

    def describe_gaps(self) -> list[str]:
        """Return a sentence for each column that lacks values, as a job would silently get empty ones."""
        return [
            f"{name!r} has no value in {self._rows - self._filled[name]:,} of the {self._rows:,} rows"
            for name in self.kinds
            if self._filled[name] < self._rows
        ]

    def list_columns(self) -> tuple[DatasetColumn, ...]:
        """Return the columns. Integers and booleans with gaps are numbers, because only those can be missing."""
        columns = []
        for name, kind in self.kinds.items():
            has_gaps = kind in _NUMERIC and self._filled[name] < self._rows
            columns.append(
                DatasetColumn(name, "number" if has_gaps else kind or "nested", has_gaps, name in self.rounded)
            )
        return tuple(columns)
