"""Reads tables from delimited text: CSV, TSV and what spreadsheets, databases and people make of them."""

import csv
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TextIO

from agent.foundation.text_file_encoding import CODE_PAGE
from agent.logic.bundles.delimited_layout import (
    Layout,
    find_layout,
    fit_row,
    is_blank,
    records,
    repeats_names,
    take_first_lines,
)
from agent.workers.data.column_buffer import Cells
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.text_encoding_detection import encoding_of_file, open_text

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
        layout = find_layout(take_first_lines(lines))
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
    cells.separator = layout.separator
    cells.has_sure_text = encoding != CODE_PAGE
    return cells


def _cells(name: str, lines: TextIO, layout: Layout, *, is_lenient: bool) -> Cells:
    cells, width, line = Cells(name, layout.names, "line"), len(layout.names), layout.lines
    try:
        for last, row in records(lines, layout.separator, is_strict=True):
            if len(row) != width and not is_blank(row):
                try:
                    _fit(row, width, f"{name} line {line + 1}")
                except DatasetUnreadable as error:
                    if not is_lenient:
                        raise
                    cells.skipped.append(f"{name} line {line + 1}: {error.why}")
            if len(row) == width and not repeats_names(row, layout):
                cells.add(row, line + 1)
            line = layout.lines + last
    except csv.Error as error:
        raise _bad(
            f"{name} line {line + 1}", str(error), "close the quotation mark there, or write those inside a text twice"
        ) from None
    cells.pack()
    return cells


def _fit(row: list[str], width: int, where: str) -> None:
    """A single cell is rather a note than a sample."""
    if len(row) == 1 or not fit_row(row, width):
        raise _bad(
            where,
            f"it has {len(row)} cells, the line of names has {width}",
            "correct or delete the line; a text that contains the separator needs quotation marks",
        )


def _bad(what: str, why: str, mend: str) -> DatasetUnreadable:
    return DatasetUnreadable(f"cannot read {what}", why=why, mend=mend)
