"""Finds the separator and the column names of delimited text.

Each separator is tried on the first lines. It is the right one if a line of names is followed by lines with as many
cells. A reader that expects certain names looks for those instead. Lines above the names are a title.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import itemgetter

from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.cell_values import MISSING, plain
from agent.logic.bundles.number_and_date_parsing import COMMA, POINT

SEPARATORS = "\t;|,"
"""In order of preference: commas also stand in numbers and texts."""
NONE = "\x1f"
"""Separator of a single column; does not occur in text."""
REGULAR_SHARE_MIN = 0.8
"""Share of lines with equally many cells; in running text it is lower."""
HINT = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
"""A first line that tells Excel the separator."""
LINES_LOOKED_AT, CHARS_LOOKED_AT = 500, 1 << 20
LINES_LOOKED_AT_MIN = 20
"""Separator and names are found from this many lines, or fewer if they are long."""
TITLE_ROWS_MAX = 50
"""Expected names are looked for in this many rows that have text."""
UNNAMED = re.compile(r"|unnamed: \d+|__index_level_\d+__")
"""Columns without a name, also as pandas names them. They number the rows, which says nothing about a sample."""


class Layout(Struct):
    """How a file is divided into cells."""

    separator: str
    names: tuple[str, ...]
    """As in the file; empty for a column without a name."""
    lines: int
    """Lines up to the names and including them."""


def records(
    lines: Iterable[str], separator: str, *, is_strict: bool = False, keeps_blanks: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield the cells of each record with the number of its last line.

    Raises:
        csv.Error: a cell is too long. With ``is_strict``, also for a quotation mark that is not closed.
    """
    if separator == " ":  # columns are often aligned with several spaces
        lines = (" ".join(line.split()) for line in lines)
    skips_blanks = separator != " " and not keeps_blanks
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=skips_blanks, strict=is_strict)
    for cells in reader:
        yield reader.line_num, cells


def is_blank(cells: Iterable[str]) -> bool:
    """Whether no cell has any text."""
    return not any(map(str.strip, cells))


def repeats_names(row: Sequence[str], layout: Layout) -> bool:
    """Whether a row is the line of names again, as in files that were joined. Names such as 0 and 1 may be cells."""
    if len(row) <= 1 or row[0] != layout.names[0]:
        return False
    return [*map(str.strip, row)] == [*map(str.strip, layout.names)] and not any(map(_is_number, row))


def fit_row(row: list[str], width: int) -> bool:
    """Give a row the table's width, unless it has more cells. Spreadsheets leave out empty last cells.

    A further cell may be empty only because a separator inside another has shifted the rest.
    """
    row += [""] * (width - len(row))
    return len(row) == width


def take_first_lines(lines: Iterable[str]) -> list[str]:
    """Return the lines from which the layout is found."""
    first = []
    chars = 0
    for line in islice(lines, LINES_LOOKED_AT):
        first.append(line)
        chars += len(line)
        if chars > CHARS_LOOKED_AT and len(first) > LINES_LOOKED_AT_MIN:
            break
    return first


def find_known_layout(lines: Iterable[str], count_known: Callable[[Sequence[str]], int]) -> Layout | None:
    """Choose the separator and the line that give the most expected names; None if no line has any."""
    first = take_first_lines(lines)
    hint = HINT.fullmatch(first[0]) if first else None
    best = None
    most = 0
    for separator in hint[1] if hint else reversed(SEPARATORS):
        rows = ((line, cells) for line, cells in records(first, separator) if not is_blank(cells))
        with suppress(csv.Error):  # with the wrong separator, a line may be too long for a cell
            for line, cells in islice(rows, TITLE_ROWS_MAX):
                count = count_known(cells)
                if count > most:
                    best = Layout(separator, tuple(cells), line)
                    most = count
                if count == most == len(cells) > 1:
                    return best
    if best and len(best.names) == 1:
        with_commas = [line for line in first[best.lines :] if "," in line]
        if all(map(_is_number, with_commas)):
            return Layout(NONE, best.names, best.lines)
    return best


def find_layout(lines: Sequence[str]) -> Layout | None:
    """Return the layout of the file that starts with ``lines``; None if no line has names for its cells."""
    if lines and (hint := HINT.fullmatch(lines[0])):
        return _layout(lines, hint[1])
    found = [(_regular(lines, layout), layout) for layout in map(partial(_layout, lines), SEPARATORS) if layout]
    share, best = max(found, key=itemgetter(0), default=(0.0, None))
    if share >= REGULAR_SHARE_MIN:
        return best
    if (spaced := _layout(lines, " ")) and spaced.lines == 1 and _regular(lines, spaced) == 1:
        return spaced
    single = _layout(lines, NONE)
    return single if single and not set(SEPARATORS) & set(single.names[0]) else best


def _layout(lines: Sequence[str], separator: str) -> Layout | None:
    return layout_of(records(lines, separator), separator)


def layout_of(first: Iterable[tuple[int, list[str]]], separator: str = NONE) -> Layout | None:
    """As ``find_layout``, for records that are divided into cells already, each with its number."""
    rows = [row for row in first if any(map(str.strip, row[1]))]
    widths = Counter(len(cells) for _, cells in rows)
    if not rows or ((width := widths.most_common(1)[0][0]) < 2 and separator != NONE):  # noqa: PLR2004
        return None
    for at, (line, names) in enumerate(rows):
        below = [cells for _, cells in rows[at + 1 :] if len(cells) == width]
        if len(names) == width - 1 and below and _are_numbered(below):
            names.insert(0, "")  # R writes no name above the numbers of rows
        used = {column for cells in below for column, cell in enumerate(cells) if cell.strip()}
        if len(names) == width and all(names[column].strip() for column in used - {0}):
            return Layout(separator, tuple(names), line) if _are_names(names, below) else None
    return None


def _regular(lines: Sequence[str], layout: Layout) -> float:
    """Return the share of records below the names that have as many cells."""
    widths = [
        len(cells)
        for line, cells in records(lines, layout.separator)
        if line > layout.lines and any(map(str.strip, cells))
    ]
    return widths.count(len(layout.names)) / max(1, len(widths))


def _are_numbered(rows: Sequence[Sequence[str]]) -> bool:
    return all(cells[0] == str(number) for number, cells in enumerate(rows, start=1))


def _are_names(names: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
    """Tell a line of names from data: it has words above numbers, or no numbers at all."""
    is_number = [_is_number(name) for name in names]
    if not any(is_number) or list(filter(None, names)) == [str(at) for at in range(len(names) - (not names[0]))]:
        return True
    return any(
        names[column].strip() and not is_number[column] and any(_is_number(cells[column]) for cells in below)
        for column in range(len(names))
    )


def _is_number(cell: str) -> bool:
    text = plain(cell).strip()
    return text not in MISSING and any(reading.cell.fullmatch(text) for reading in (POINT, COMMA))
