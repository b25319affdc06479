"""Finds columns by heading in CSV as spreadsheets save it: any separator, a title above, other columns beside."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE
from agent.logic.bundles.text_table import TextTable, choose_layout, read_table

_WITHOUT_INVISIBLE = dict.fromkeys(map(ord, INVISIBLE))


class Sheet(NamedTuple):
    """A file's table, and what a command needs of it."""

    table: TextTable
    rows: list[tuple[int, Mapping[str, str]]]
    """The line and the known cells of each row that has some."""


def read_sheet(
    text: str,
    path: Path,
    accepted: Mapping[str, Sequence[str]],
    needed: Mapping[str, str],
    *,
    has_comments: bool = True,
) -> Sheet:
    """Read the rows below the headings.

    ``accepted`` has each column's headings, the preferred first. ``needed`` has the columns that must be there, each
    with the option that helps if it is not.
    """
    layout = choose_layout(text, path, lambda cells: len(_columns(cells, accepted)))
    places = _columns(layout.names, accepted)
    _require_columns(path, places, needed)
    table = read_table(text, path, layout).drop_total()
    headings = {column: plain_cell(table.names[place]) for column, place in places.items()}
    rows: list[tuple[int, Mapping[str, str]]] = []
    for row, line in enumerate(table.lines):
        is_comment = has_comments and plain_cell(table.columns[0][row]).startswith("#")
        known = {column: plain_cell(table.columns[place][row]) for column, place in places.items()}
        if any(known.values()) and not is_comment and known != headings:
            rows.append((line, known))
    return Sheet(table, rows)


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


def _columns(cells: Sequence[str], accepted: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Where each known column is, if these cells are the headings."""
    headings = [heading(plain_cell(cell)) for cell in cells]
    places = {
        column: [headings.index(name) for name in names if name in headings] for column, names in accepted.items()
    }
    return {column: found[0] for column, found in places.items() if found}


def heading(cell: str) -> str:
    """Without case, blanks and punctuation."""
    return re.sub(r"[\W_]", "", cell).lower()


def plain_cell(cell: str) -> str:
    """Without invisible characters, and without what makes a spreadsheet keep a number as text."""
    text = normalize("NFKC", cell).translate(_WITHOUT_INVISIBLE).strip()
    return re.sub(r'^="(.*)"$|^\'(.*)$', r"\1\2", text)
