"""Writes CSV in which a spreadsheet takes no text for a formula, and identifiers keep their digits.

Source: OWASP, "CSV Injection".
"""

import csv
import io
import re
from collections.abc import Iterable, Sequence

_FORMULA = re.compile(r"""(?:^|(?<=[;\t\r\n]))(?=[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20].)""", re.DOTALL)
"""Where a formula could begin. In many locales a semicolon begins a cell, whatever the quotes say."""
_NEGATIVE_NUMBER = re.compile(r"-[0-9]+(\.[0-9]+)?")
"""Such as the class ``-1``, which is stored as text."""
_IDENTIFIER = re.compile(r"0[0-9]+(\.[0-9]+)?|\+[0-9]+|[0-9]{12,}|[0-9]+[eE][0-9]+")
"""A text that changes if it is read as a number: ``0042``, ``+4930123``, a long serial number, or ``12e3``."""


def csv_text(
    header: Sequence[str], rows: Iterable[Sequence[object]], line_end: str = "\n", *, is_for_spreadsheet: bool = False
) -> str:
    """Return the table; text that looks like a formula gets an apostrophe, numbers stay as they are.

    Excel reads an identifier as a number, even in quotes. So ``is_for_spreadsheet`` writes ``="0042"``, which other
    programs do not understand.
    """
    text = io.StringIO()
    csv.writer(text, lineterminator=line_end).writerows(
        [_protect(cell, is_for_spreadsheet=is_for_spreadsheet) for cell in row] for row in (header, *rows)
    )
    return text.getvalue()


def _protect(cell: object, *, is_for_spreadsheet: bool) -> object:
    if not isinstance(cell, str) or _NEGATIVE_NUMBER.fullmatch(cell):
        return cell
    return f'="{cell}"' if is_for_spreadsheet and _IDENTIFIER.fullmatch(cell) else _FORMULA.sub("'", cell)
