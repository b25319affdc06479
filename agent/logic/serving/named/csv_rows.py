"""Reads the rows of a request in CSV, by the rules for all tables in ``agent.logic.bundles``."""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import nan
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import decode_spreadsheet
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.column_values import ValueReader
from agent.logic.bundles.delimited_layout import SEPARATORS, UNNAMED, is_blank
from agent.logic.bundles.notation import unite_notations
from agent.logic.bundles.text_table import TextTable, choose_layout, read_table
from agent.logic.bundles.total_rows import COLUMNS_SUMMED_MIN, ends_with_bare_total, is_beyond_chance
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.form_data import FormField
from agent.logic.serving.named.columns import Columns
from agent.logic.serving.named.model_names import CLASS, INTEGER, NUMBER, TEXT, Column
from agent.logic.serving.named.rows import RowReader
from agent.logic.serving.named.written_cells import read_written

CSV: Final = "text/csv"
CSV_BYTES_MAX, LINES_MAX, CELLS_MAX = 4 << 20, 20_000, 400_000
"""The gateway answers nobody else while it reads. Twice the rows and values that a model takes at once."""
_SOURCE: Final = "the CSV"
_CODE_PAGE: Final = re.compile(
    r';\s*charset="?((?:iso-8859-|windows-|cp|latin-?)\d{1,4}|shift_jis|euc-(?:jp|kr)|gbk|gb18030|big5|koi8-[ru])',
    re.IGNORECASE | re.ASCII,
)
_TWO_LINES: Final = re.compile(
    rb'(?:\xef\xbb\xbf)?[\r\n]{0,99}+(?:"?sep=."?|[^\s={\[][^=\r\n]{0,65536}+)[\r\n]{1,99}+[^\r\n]'
)


def is_csv(body: bytes, content_type: str) -> bool:
    """Whether a body is declared as CSV, or has lines and is neither JSON nor a form. curl calls all bodies forms."""
    return content_type.partition(";")[0].strip().lower() == CSV or bool(_TWO_LINES.match(body))


def is_uploaded_csv(form: Sequence[FormField]) -> bool:
    """Whether a form has nothing but a file of lines."""
    return len(form) == 1 and is_csv(form[0].content, "")


def has_column(body: bytes, name: str, *, may_have_title: bool) -> bool:
    """Whether a text is CSV with this column."""
    found = _TWO_LINES.match(body)
    if not found:
        return False
    start = body[: found.end() - 1].decode("utf-8-sig", "replace").strip()
    if may_have_title:
        start = _decode(body)[0]
    with suppress(UsageError):
        layout = choose_layout(start, _SOURCE, lambda cells: name in map(column_name, cells))
        return name in map(column_name, layout.names)
    return False


def read_csv_column(body: bytes, name: str) -> Sequence[str]:
    """Return a column's cells as they are written; none if there is no such column. Raises like ``read_csv``."""
    table = _split(_decode(body)[0], lambda cells: name in map(column_name, cells)).drop_total()
    return dict(zip(map(column_name, table.names), table.columns, strict=True)).get(name, ())


def read_csv(body: bytes, reader: RowReader, stated: int = 0) -> Columns:
    """Return the values that JSON would have in each column; ``stated`` is the notation that the client has named.

    Raises:
        UsageError: the body is no table, or a cell has two meanings.
    """
    text, is_unicode = _decode(body)
    table = _split(text, reader.count_named)
    columns = {name: column for name in table.names if (column := reader.find_column(name))}
    table = table.drop_total({name: column.classes for name, column in columns.items()})
    written = _name_columns(table, reader)
    texts = {name for name, column in columns.items() if column.type in (TEXT, CLASS)}
    # An ignored column may have anything, such as addresses that look like 192.168.100.200.
    expected = {name for name in written if reader.knows(name) and not reader.unread({name: None})}
    evidence = (cells for name, cells in written.items() if name in expected and name not in texts)
    trained = unite_notations([column.notation for column in columns.values()])
    value_reader = ValueReader(evidence, table.separator, stated, trained=trained)
    values: dict[str, Sequence[Any]] = dict(written)
    for name, column in columns.items():
        if not is_unicode and name in texts:
            _check_letters(column, written[name], table.lines, "".join(columns))
        values[name] = read_written(column, written[name], value_reader)
    numbers = [values[name] for name, column in columns.items() if column.type in (NUMBER, INTEGER)]
    _check_total(numbers, table)
    return values


def recode_csv(body: bytes, content_type: str) -> bytes:
    """Return a body in UTF-8 if its type names a code page.

    One that is Unicode already stays, since some clients name ISO 8859-1 whatever they send.
    """
    named = _CODE_PAGE.search(content_type)
    if named and not _decode(body)[1]:
        with suppress(LookupError, UnicodeError):  # its doubtful cells are refused later
            return body.decode(named[1]).encode()
    return body


def _decode(body: bytes) -> tuple[str, bool]:
    if len(body) > CSV_BYTES_MAX:
        raise _too_large()
    text, is_unicode = decode_spreadsheet(body, _SOURCE)
    if text.count("\n") > LINES_MAX or max(map(text.count, SEPARATORS)) > CELLS_MAX:
        raise _too_large()
    return text.replace("\0", ""), is_unicode  # fixed-width exports leave such characters


def _split(text: str, count_known: Callable[[Sequence[str]], int]) -> TextTable:
    layout = choose_layout(text, _SOURCE, count_known)
    if text.count(layout.separator) > CELLS_MAX:  # a first line such as sep=: can name any separator
        raise _too_large()
    table = read_table(text, _SOURCE, layout, is_positional=True)
    if not table.lines:
        raise UsageError("the CSV has no rows", mend="with curl, use --data-binary, since -d removes line breaks")
    return table


def _name_columns(table: TextTable, reader: RowReader) -> dict[str, Sequence[str]]:
    """Leave out the numbers of rows, and the empty columns that a separator at the end of each line makes."""
    named: dict[str, Sequence[str]] = {}
    for place, (name, cells) in enumerate(zip(table.names, table.columns, strict=True)):
        if UNNAMED.fullmatch(column_name(name)) and not reader.find_column(name):
            if place and not name.strip() and not is_blank(cells):
                raise UsageError(f"column {place + 1} of the CSV has no name", mend="name it, or delete it")
        elif name in named and reader.knows(name):
            raise UsageError(f"the CSV has a column twice: {name!r:.80}", why=reader.describe_columns())
        else:
            named[name] = cells
    return named


def _check_letters(column: Column, cells: Sequence[str], lines: Sequence[int], headings: str) -> None:
    """In a file that is not Unicode, only a known class or heading proves that its letters were decoded rightly."""
    proven = dict.fromkeys(map(ord, headings))
    classes = set(map(column_name, column.classes))
    for line, cell in zip(lines, cells, strict=True):
        if not cell.translate(proven).isascii() and column_name(cell) not in classes:
            raise UsageError(
                f"line {line} of the CSV: {cell!r:.60} may be other letters",
                why="the file does not tell its code page",
                mend="save the file as UTF-8 (in Excel: Save as, CSV UTF-8), or name its charset in the Content-Type",
            )


def _check_total(columns: Sequence[Sequence[Any]], table: TextTable) -> None:
    filled = sum(bool(cells[-1].strip()) for cells in table.columns)
    is_half_empty = 2 * filled <= len(table.columns)
    sums_min = 1 if is_half_empty else COLUMNS_SUMMED_MIN
    ending = [values for values in columns if isinstance(values[-1], float)]
    numbers = ([value if isinstance(value, float) else nan for value in values] for values in ending)
    if ends_with_bare_total(numbers, sums_min) and any(is_beyond_chance(values[-1]) for values in ending):
        what = f"line {table.lines[-1]} of the CSV has the sums of the rows above"
        raise UsageError(what, mend="delete it; if it is an ordinary row, move it up")


def _too_large() -> TooLarge:
    why = f"the limits are {CSV_BYTES_MAX >> 20} MiB, {LINES_MAX:,} lines and {CELLS_MAX:,} cells"
    return TooLarge("the CSV is too large", why=why, mend="send several requests")
