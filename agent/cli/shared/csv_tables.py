"""Writes CSV with exact cells, and refuses a table in which a spreadsheet would run a text as a formula.

Source: OWASP, "CSV Injection".
"""

import argparse
import csv
import io
import re
from collections.abc import Iterable, Sequence

from agent.foundation.errors import UsageError

_FORMULA = re.compile(r"""(?:^|[;\t\r\n])[ "]*[=+\-@\uff1d\uff0b\uff0d\uff20].""", re.DOTALL)
"""Where a formula could begin. In many locales a semicolon begins a cell, whatever the quotes say."""
_OTHER_BLANK = re.compile(r"[^\S \t\r\n]")
_SIGNED_NUMBER = re.compile(r"[+-][0-9]+([.,][0-9]+)?([eE][+-]?[0-9]+)?")
"""Such as the class ``-1``, which is stored as text."""


def csv_text(
    header: Sequence[str], rows: Iterable[Sequence[object]], line_end: str = "\n", *, mend: str = "use --json"
) -> str:
    """Return the table.

    Raises:
        UsageError: a text looks like a formula; ``mend`` names a format that can hold it.
    """
    lines = (header, *rows)
    for number, line in enumerate(lines, 1):
        for column, cell in zip(header, line, strict=True):
            if isinstance(cell, str) and _is_formula(cell):
                raise UsageError(
                    f"CSV cannot hold the text {cell!r:.60} in row {number}, column {column!r:.60}",
                    why="a spreadsheet would run it as a formula",
                    mend=mend,
                )
    text = io.StringIO()
    csv.writer(text, lineterminator=line_end).writerows(lines)
    return text.getvalue()


def _is_formula(cell: str) -> bool:
    return bool(_FORMULA.search(_OTHER_BLANK.sub(" ", cell))) and not _SIGNED_NUMBER.fullmatch(cell)


def export_table(args: argparse.Namespace, header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Write the workbook that ``--spreadsheet`` names, or else print CSV."""
    if args.spreadsheet:
        from agent.cli.shared.workbooks import save_workbook  # noqa: PLC0415 - zipfile, which few commands need

        save_workbook(args.spreadsheet, header, rows)
    else:
        print(csv_text(header, rows, "\r\n", mend="use --spreadsheet FILE.xlsx"), end="")
