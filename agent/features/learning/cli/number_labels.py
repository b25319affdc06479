"""Reads the labels of a file for a model that predicts a number."""

import sys
from collections.abc import Mapping
from pathlib import Path

from agent.foundation.errors import UsageError
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.notation import parse_notation
from agent.logic.bundles.text_table import TextTable


def make_label_reader(table: TextTable, decimal: str) -> ValueReader:
    """Return the reader for a file's labels.

    Its other columns may have anything, such as the list ``1,2``. They only confirm what semicolons suggest.
    """
    evidence = table.columns if table.separator == ";" else ()
    return ValueReader(evidence, table.separator, parse_notation(decimal))


def read_number_labels(
    labels: Mapping[int, str], wanted: set[int], reader: ValueReader, path: Path
) -> dict[int, float]:
    """Return the numbers of the ``wanted`` lines. The labels of the other lines only show the file's notation.

    Raises:
        UsageError: a label is no number, or has two meanings.
    """
    lines = sorted(wanted)
    cells = [labels[line] for line in lines]
    try:
        values = reader.read_numbers([*cells, *labels.values()])
    except AmbiguousCell as error:
        if error.row < len(lines):
            mend = "give --decimal point or --decimal comma"
            raise UsageError(f"{path} line {lines[error.row]}: {error}", mend=mend) from None
        return read_number_labels(dict(zip(lines, cells, strict=True)), wanted, reader, path)
    numbers = {}
    for line, value in zip(lines, values, strict=False):
        if not isinstance(value, int | float) or abs(value) > sys.float_info.max:
            mend = "write a plain number such as 1234.5, with the mark that --decimal names if you give it"
            raise UsageError(f"{path} line {line}: {labels[line]!r:.60} is no label", mend=mend)
        numbers[line] = float(value)
    return numbers
