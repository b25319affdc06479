"""Finds columns by heading in CSV as spreadsheets save it: any separator, a title above, other columns beside."""

import csv
import io
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE

SEPARATORS = ",;\t|"
TITLE_ROWS_MAX = 50
_WITHOUT_INVISIBLE = dict.fromkeys(map(ord, INVISIBLE))


class _Layout(NamedTuple):
    columns: Mapping[str, int]
    """The place of each known column."""
    separator: str
    title_rows: int
    """How many rows with text stand above the headings."""


def read_rows(
    text: str,
    path: Path,
    accepted: Mapping[str, Sequence[str]],
    needed: Mapping[str, str],
    *,
    has_comments: bool = True,
) -> Iterator[tuple[int, Mapping[str, str]]]:
    """Yield the known cells of each row below the headings, with its line.

    ``accepted`` has each column's headings, the preferred first. ``needed`` has the columns that must be there, each
    with the option that helps if it is not.
    """
    layout = _find_layout(text, path, accepted)
    _require_columns(path, layout.columns, needed)
    records = _records(text, layout.separator, path)
    table = islice(records, layout.title_rows, None)
    _, headings = next(table)
    for line, cells in table:
        if any(cells[len(headings) :]):
            raise UsageError(
                f"{path} line {line} has more cells than there are headings",
                mend="put a cell that contains the separator in double quotes",
            )
        if any(_has_row(cell, len(headings)) for cell in cells):
            raise UsageError(
                f"{path} has a cell that runs over other rows, up to line {line}", mend="close its quotation mark"
            )
        is_comment = has_comments and cells[0].startswith("#")
        if is_comment or cells == headings:
            continue
        padded = cells + [""] * (len(headings) - len(cells))
        known = {column: padded[place] for column, place in layout.columns.items()}
        if any(known.values()):
            yield line, known


def _find_layout(text: str, path: Path, accepted: Mapping[str, Sequence[str]]) -> _Layout:
    """Choose the separator and the row of headings that give the most known columns."""
    layouts = []
    for separator in SEPARATORS:
        first_rows = islice(_records(text, separator, path), TITLE_ROWS_MAX)
        for title_rows, (_, cells) in enumerate(first_rows):
            layouts.append(_Layout(_columns(cells, accepted), separator, title_rows))
    return max(layouts, key=lambda layout: len(layout.columns), default=_Layout({}, "", 0))


def _require_columns(path: Path, columns: Mapping[str, int], needed: Mapping[str, str]) -> None:
    missing = [column for column in needed if column not in columns]
    if not missing:
        return
    mend = "put the headings into the first row"
    options = [needed[column] for column in missing if needed[column]]
    if options:
        mend += f", or give {', '.join(options)}"
    found = ", ".join(columns) or "none that is known"
    raise UsageError(f"{path} has no column {', '.join(missing)}", why=f"found: {found}", mend=mend)


def _records(text: str, separator: str, path: Path) -> Iterator[tuple[int, list[str]]]:
    """The rows that are not empty, each with the number of its last line."""
    reader = csv.reader(io.StringIO(text), delimiter=separator, skipinitialspace=True)
    try:
        rows = ([*map(plain_cell, cells)] for cells in reader)
        yield from ((reader.line_num, cells) for cells in rows if any(cells))
    except csv.Error as error:
        raise UsageError(f"{path} line {reader.line_num} is not CSV", why=str(error)) from None


def _has_row(cell: str, width: int) -> bool:
    """Whether a later line of a cell looks like a table row. Notes and addresses may have several lines too."""
    lines = cell.split("\n")[1:]
    return any(line.count(one) >= max(width - 1, 1) for line in lines for one in SEPARATORS)


def _columns(cells: Sequence[str], accepted: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Where each known column is, if these cells are the headings."""
    headings = [*map(heading, cells)]
    places = {column: [headings.index(one) for one in names if one in headings] for column, names in accepted.items()}
    return {column: found[0] for column, found in places.items() if found}


def heading(cell: str) -> str:
    """Without case, blanks and punctuation."""
    return re.sub(r"[\W_]", "", cell).lower()


def plain_cell(cell: str) -> str:
    """Without invisible characters, and without what makes a spreadsheet keep a number as text."""
    text = normalize("NFKC", cell).translate(_WITHOUT_INVISIBLE).strip()
    return re.sub(r'^="(.*)"$|^\'(.*)$', r"\1\2", text)
