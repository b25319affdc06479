"""Writes CSV in which a spreadsheet takes no text for a formula, and identifiers keep their digits.

Source: OWASP, "CSV Injection".
"""

import re
from collections.abc import Iterable, Sequence

_FORMULA = re.compile(r"""(?:^|(?<=[;\t\r\n]))(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20].)""", re.DOTALL)
"""Where a formula could begin. In many locales a semicolon begins a cell, whatever the quotes say."""
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")
"""Such as the class ``-1``, which is stored as text."""
_IDENTIFIER = re.compile(r"0[0-9]+(\.[0-9]+)?|\+[0-9]+|[0-9]{12,}|[0-9]+[eE][0-9]+")
"""A text that changes if it is read as a number: ``0042``, ``+4930123``, a long serial number, or ``12e3``."""
_NEEDS_QUOTES = re.compile(r'[",\r\n]')


def csv_text(
    header: Sequence[str], rows: Iterable[Sequence[object]], line_end: str = "\n", *, is_for_spreadsheet: bool = False
) -> str:
    """Return the table; text that looks like a formula gets an apostrophe, numbers stay as they are.

    An identifier is quoted. Excel reads it as a number all the same, so ``is_for_spreadsheet`` writes ``="0042"``,
    which other programs do not understand.
    """
    lines = ([_write_cell(cell, is_for_spreadsheet=is_for_spreadsheet) for cell in row] for row in (header, *rows))
    return "".join(('""' if cells == [""] else ",".join(cells)) + line_end for cells in lines)


def _write_cell(cell: object, *, is_for_spreadsheet: bool) -> str:
    text = "" if cell is None else str(cell)
    if isinstance(cell, str) and _IDENTIFIER.fullmatch(text):
        return _quote(f'="{text}"' if is_for_spreadsheet else text)
    if isinstance(cell, str) and not _NEGATIVE_NUMBER.fullmatch(text):
        text = _FORMULA.sub("'", text)
    return _quote(text) if _NEEDS_QUOTES.search(text) else text


def _quote(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'
