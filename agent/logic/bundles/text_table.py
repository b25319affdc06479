"""Divides delimited text that fits into memory into columns of cells. ``column_values`` says what those mean."""

import csv
import io
import re
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.delimited_layout import (
    NONE,
    SEPARATORS,
    Layout,
    find_known_layout,
    find_layout,
    fit_row,
    is_blank,
    records,
    repeats_names,
    take_first_lines,
)
from agent.logic.bundles.total_rows import ends_with_named_total, is_name_of_total

FOOTER_GAPS_MIN: Final = 3
"""The empty cells beside a note. With fewer, it may well be a row whose other values are missing."""
_PHRASE: Final = re.compile(r"[^\W\d]:? \w")
_QUOTE_IT: Final = (
    "put a cell that contains the separator in double quotes; end a row with a separator only if the names do"
)


class TextTable(Struct):
    """The cells below a line of names, as they are written."""

    names: Sequence[str]
    columns: Sequence[Sequence[str]]
    lines: Sequence[int]
    """The last line of each row."""
    separator: str

    def drop_total(self, classes: Mapping[str, Container[str]] | None = None) -> "TextTable":
        """Return the table without a last row of totals. It stays if its name is among its column's ``classes``."""
        classes = classes or {}
        last_row = [(name, cells[-1].strip()) for name, cells in zip(self.names, self.columns, strict=True) if cells]
        is_named = any(is_name_of_total(cell) and cell not in classes.get(name, ()) for name, cell in last_row)
        if not is_named or not ends_with_named_total(self.columns):
            return self
        return replace(self, columns=[cells[:-1] for cells in self.columns], lines=self.lines[:-1])


def read_table(text: str, source: object, layout: Layout, *, is_positional: bool = False) -> TextTable:
    """Return the table in a text.

    Args:
        text: from ``decode_spreadsheet``.
        source: names the text in errors.
        layout: from ``choose_layout``.
        is_positional: answers belong to rows by their order. Empty rows between others then stay, and a line that is
            cut off is refused.

    Raises:
        UsageError: a line does not fit the table.
    """
    body = islice(io.StringIO(text.rstrip("\n")), layout.lines, None)
    # The blanks before a cell may belong to a model's category, unless they stand before a quoted cell.
    separator = re.escape(layout.separator)
    keeps_blanks = not re.search(rf'{separator} {{1,99}}+"(?:[^"]|"")*+" *+(?:{separator}|$)', text, re.MULTILINE)
    is_one_column = len(layout.names) == 1
    rows = []
    lines = []
    line = layout.lines
    try:
        for last, row in records(body, layout.separator, is_strict=is_positional, keeps_blanks=keeps_blanks):
            line = layout.lines + last
            is_answered = is_positional and (is_one_column or len(row) >= len(layout.names))
            if (is_answered or not is_blank(row)) and not repeats_names(row, layout):
                rows.append(row or [""])
                lines.append(line)
    except csv.Error as error:
        raise UsageError(f"line {line + 1} of {source} cannot be read", why=str(error)) from None

    if is_positional and not is_one_column:
        _drop_footer(rows, lines)
        _drop_empty_end(rows, lines)
    _drop_final_separators(rows, layout)
    if is_positional:
        _check_widths(rows, lines, layout, source)
    for line, row in zip(lines, rows, strict=True):
        if not is_positional and any(_has_row(cell, len(layout.names)) for cell in row if "\n" in cell):
            what = f"{source} has a cell that runs over other rows, up to line {line}"
            raise UsageError(what, mend="close its quotation mark")
        if not fit_row(row, len(layout.names)):
            raise UsageError(f"{source} line {line} has more cells than there are headings", mend=_QUOTE_IT)
    columns = [*zip(*rows, strict=True)] or [() for _ in layout.names]
    return TextTable(layout.names, columns, lines, layout.separator)


def choose_layout(text: str, source: object, count_known: Callable[[Sequence[str]], int] | None = None) -> Layout:
    """Find the separator and the names; ``count_known`` tells how many of a line's cells are expected names.

    Where nothing looks like names, take the first line, so that the caller can say which names it lacks.
    """
    try:
        if count_known:
            layout = find_known_layout(io.StringIO(text), count_known)
        else:
            layout = find_layout(take_first_lines(io.StringIO(text)))
        return layout or find_known_layout([text.partition("\n")[0]], len) or Layout(NONE, ("",), 1)
    except csv.Error as error:
        raise UsageError(f"{source} is not CSV", why=str(error)) from None


def _drop_footer(rows: list[list[str]], lines: list[int]) -> None:
    """Leave out notes such as ``Exported today`` that an empty row sets apart from the table."""
    has_note = False
    for place in range(len(rows) - 1, 0, -1):
        first, *others = rows[place]
        if is_blank(rows[place]):
            if has_note:
                del rows[place:], lines[place:]
                return
        elif len(others) < FOOTER_GAPS_MIN or not is_blank(others) or not _PHRASE.search(first):
            return
        else:
            has_note = True


def _drop_empty_end(rows: list[list[str]], lines: list[int]) -> None:
    """Spreadsheets save the formatted cells below a table as lines of separators."""
    if all(map(is_blank, rows)):
        return
    while is_blank(rows[-1]):
        rows.pop()
        lines.pop()


def _drop_final_separators(rows: Sequence[list[str]], layout: Layout) -> None:
    """Leave out a separator that ends every row, but no comma: ``61,5,`` may be 61.5 and an empty last column."""
    width = len(layout.names)
    if layout.separator != "," and all(len(row) == width + 1 and not row[-1].strip() for row in rows):
        for row in rows:
            row.pop()


def _check_widths(rows: Sequence[Sequence[str]], lines: Sequence[int], layout: Layout, source: object) -> None:
    """Allow one separator less at the end only if every row lacks it; otherwise cells may have shifted."""
    width = len(layout.names)
    if set(map(len, rows)) == {width - 1} and not layout.names[-1].strip():
        return
    for line, row in zip(lines, rows, strict=True):
        if len(row) != width:
            mend = _QUOTE_IT if len(row) > width else "complete or delete the line"
            what = f"line {line} of {source} has {len(row)} cells"
            raise UsageError(what, why=f"the line of names has {width}", mend=mend)


def _has_row(cell: str, width: int) -> bool:
    """Whether a later line of a cell looks like a table row. Notes and addresses may have several lines too."""
    lines = cell.split("\n")[1:]
    return any(line.count(separator) >= max(width - 1, 1) for line in lines for separator in SEPARATORS)
