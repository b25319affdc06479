"""Reads tables from delimited text: CSV, TSV and what spreadsheets, databases and people make of them."""

import csv
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TextIO

from agent.workers.data.column_buffer import Cells
from agent.workers.data.delimited_layout import Layout, find_layout, records
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.text_encoding_detection import CODE_PAGE, encoding_of_file, open_text

LINES_LOOKED_AT, CHARS_LOOKED_AT = 500, 1 << 20
LINES_LOOKED_AT_MIN = 20
"""Separator and names are found from this many lines, or fewer if they are long."""
CELL_CHARS_MAX = 1 << 24
"""A long report or an encoded image; an unclosed quotation mark gives more."""


def read_delimited(path: Path, *, is_lenient: bool = False) -> Cells:
    """Return the cells of a file of delimited text.

    With ``is_lenient``, lines with too many cells or only one cell are left out.

    Raises:
        DatasetUnreadable: no table, or a line that does not fit it; the text names the line.
    """
    csv.field_size_limit(CELL_CHARS_MAX)
    encoding = encoding_of_file(path)
    layout: Layout | None = None
    with open_text(path, encoding) as lines, suppress(csv.Error):  # a cell is too long
        layout = find_layout(_first(lines))
    if layout is None:
        raise _bad(
            path.name,
            "no line has a name for each column",
            "write the names of the columns, separated like the cells, into the first line",
        )
    with open_text(path, encoding) as lines:
        for _ in islice(lines, layout.lines):
            pass
        cells = _cells(path.name, lines, layout, is_lenient=is_lenient)
    cells.has_sure_text = encoding != CODE_PAGE
    return cells


def _first(lines: TextIO) -> list[str]:
    first, chars = [], 0
    for line in islice(lines, LINES_LOOKED_AT):
        first.append(line)
        chars += len(line)
        if chars > CHARS_LOOKED_AT and len(first) > LINES_LOOKED_AT_MIN:
            break
    return first


def _cells(name: str, lines: TextIO, layout: Layout, *, is_lenient: bool) -> Cells:
    cells, width, line = Cells(name, layout.names, "line"), len(layout.names), layout.lines
    try:
        for last, row in records(lines, layout.separator, is_strict=True):
            if len(row) != width and any(map(str.strip, row)):
                try:
                    _fit(row, width, f"{name} line {line + 1}")
                except DatasetUnreadable as error:
                    if not is_lenient:
                        raise
                    cells.skipped.append(f"{name} line {line + 1}: {error.why}")
            if len(row) == width:
                cells.add(row, line + 1)
            line = layout.lines + last
    except csv.Error as error:
        raise _bad(
            f"{name} line {line + 1}", str(error), "close the quotation mark there, or write those inside a text twice"
        ) from None
    cells.pack()
    return cells


def _fit(row: list[str], width: int, where: str) -> None:
    """Give a row the table's width. Spreadsheets leave out empty cells at a line's end, or add some."""
    if 1 < len(row) < width:
        row += [""] * (width - len(row))
    elif len(row) > width and not any(map(str.strip, row[width:])):
        del row[width:]
    else:
        raise _bad(
            where,
            f"it has {len(row)} cells, the line of names has {width}",
            "correct or delete the line; a text that contains the separator needs quotation marks",
        )


def _bad(what: str, why: str, mend: str) -> DatasetUnreadable:
    return DatasetUnreadable(f"cannot read {what}", why=why, mend=mend)
