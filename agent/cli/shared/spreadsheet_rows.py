"""Finds columns by heading in CSV as spreadsheets save it: any separator, a title above, other columns beside."""

import csv
import io
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from unicodedata import normalize

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE

SEPARATORS = ",;\t|"
TITLE_ROWS_MAX = 50
_WITHOUT_INVISIBLE = dict.fromkeys(map(ord, INVISIBLE))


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
    candidates = [
        (_columns(cells, accepted), separator, at)
        for separator in SEPARATORS
        for at, (_, cells) in enumerate(islice(_records(text, separator, path), TITLE_ROWS_MAX))
    ]
    columns, separator, at = max(candidates, key=lambda one: len(one[0]), default=({}, "", 0))
    if missing := [one for one in needed if one not in columns]:
        options = [needed[column] for column in missing if needed[column]]
        raise UsageError(
            f"{path} has no column {', '.join(missing)}",
            why=f"found: {', '.join(columns) or 'none that is known'}",
            mend="put the headings into the first row" + (f", or give {', '.join(options)}" if options else ""),
        )
    table = islice(_records(text, separator, path), at, None)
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
        known = {one: cells[place] if place < len(cells) else "" for one, place in columns.items()}
        if any(known.values()) and cells != headings and not (has_comments and cells[0].startswith("#")):
            yield line, known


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
