"""Reads the rows of a request in CSV, whose first line names the columns."""

import csv
import io
import re
from collections.abc import Sequence
from typing import Final

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import decode_text
from agent.serving.error_responses import TooLarge
from agent.serving.form_data import FormField

CSV: Final = "text/csv"
CSV_BYTES_MAX, LINES_MAX, CELLS_MAX = 4 << 20, 20_000, 400_000
"""The gateway answers nobody else while it reads. Twice the rows and values that a model takes at once."""
_TWO_LINES: Final = re.compile(rb"[^\s={\[][^=\r\n]{0,65536}+[\r\n]{1,3}[^\r\n]")


def is_csv(body: bytes, content_type: str) -> bool:
    """Whether a body is declared as CSV, or has lines and is neither JSON nor a form. curl calls all bodies forms."""
    return content_type.partition(";")[0].strip().lower() == CSV or bool(_TWO_LINES.match(body))


def is_uploaded_csv(form: Sequence[FormField]) -> bool:
    """Whether a form has nothing but a file of lines."""
    return len(form) == 1 and is_csv(form[0].content, "")


def first_cells(body: bytes) -> list[str]:
    """Return what would be the names of the columns if a text were CSV."""
    found = _TWO_LINES.match(body)
    line = found[0].splitlines()[0].decode("utf-8-sig", "replace") if found else ""
    return [cell.strip('"') for cell in re.split("[,;\t]", line)]


def read_csv(body: bytes) -> list[dict[str, bytes]]:
    """Return the cells of each row, like the fields of a form; raise ``UsageError`` if they are no table."""
    if len(body) > CSV_BYTES_MAX:
        raise _too_large()
    text = decode_text(body, "the CSV")
    separator = max(",;\t", key=re.sub(r'"[^"]*"', "", text.partition("\n")[0]).count)
    if text.count("\n") > LINES_MAX or text.count(separator) > CELLS_MAX:
        raise _too_large()
    lines = csv.reader(io.StringIO(text.rstrip("\n")), delimiter=separator, strict=True)
    rows = []
    try:
        header = next(lines, [])
        if len({*header}) < len(header):
            raise UsageError("the CSV has a column twice", why="its first line must name the columns")
        # With one column, an empty line is a missing value.
        for cells in (line or [""] for line in lines if line or len(header) == 1):
            if len(cells) != len(header):
                why = f"its first line has {len(header)}"
                raise UsageError(f"line {lines.line_num} of the CSV has {len(cells)} cells", why=why)
            rows.append(dict(zip(header, map(str.encode, cells), strict=True)))
            if len(header) > 1 and not header[0]:  # pandas and R write the rows' numbers there
                del rows[-1][""]
    except csv.Error as error:
        raise UsageError(f"line {lines.line_num} of the CSV cannot be read", why=str(error)) from None
    if not rows:
        raise UsageError("the CSV has no rows", mend="with curl, use --data-binary, since -d removes line breaks")
    return rows


def _too_large() -> TooLarge:
    why = f"the limits are {CSV_BYTES_MAX >> 20} MiB, {LINES_MAX:,} lines and {CELLS_MAX:,} cells"
    return TooLarge("the CSV is too large", why=why, mend="send several requests")
