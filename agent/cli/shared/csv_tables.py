"""Writes CSV in which a spreadsheet takes no text for a formula.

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


def csv_text(header: Sequence[str], rows: Iterable[Sequence[object]], line_end: str = "\n") -> str:
    """Return the table; text that looks like a formula gets an apostrophe, numbers stay as they are."""
    text = io.StringIO()
    csv.writer(text, lineterminator=line_end).writerows(
        [
            _FORMULA.sub("'", cell) if isinstance(cell, str) and not _NEGATIVE_NUMBER.fullmatch(cell) else cell
            for cell in row
        ]
        for row in (header, *rows)
    )
    return text.getvalue()
