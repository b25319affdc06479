"""Reads the files of ``--rows`` and ``--answers``."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd
from scipy.sparse import load_npz

from agent.features.tables.workers.samples import Sample, take_sample
from agent.foundation.errors import UsageError
from agent.foundation.magic_numbers import ZIP
from agent.foundation.text_file_encoding import decode_spreadsheet
from agent.foundation.zip_errors import ZIP_ERRORS
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.text_table import choose_layout, read_table

FILE_BYTES_MAX: Final = 256 << 20
"""The file is read into memory, although only some thousand rows are used."""
_FROM_CLIENT: Final = b'{"columns": [{"label"'
_FORMATS: Final = "save it with to_csv(index=False), to_parquet, numpy.save or scipy.sparse.save_npz"


def read_sample(rows_file: Path, answers_file: Path | None) -> Sample:
    """Return the sample in these files; raise ``UsageError`` if they have none."""
    rows, texts = _read_file(rows_file)
    if isinstance(rows, Sample):
        return rows
    answers = None
    if answers_file is not None:
        answers, written = _read_file(answers_file)
        if written is not None:
            answers = _keep_labels(answers, written)
    return take_sample(rows, answers, texts)


def _keep_labels(answers: Any, written: Any) -> Any:
    """A class may be called ``none`` or ``007``."""
    is_label = answers.isna() | written.apply(lambda cells: cells.str.match(r"0\d"))
    return answers.astype(object).mask(is_label, written)


def _read_file(path: Path) -> tuple[Any, Any]:
    """Return the table, and for CSV also its cells as texts."""
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise UsageError(f"{path} has more than {FILE_BYTES_MAX >> 20} MiB", mend="some thousand rows suffice")
        content = path.read_bytes()
        if content.startswith(_FROM_CLIENT):
            return Sample.read(content), None
        if content.startswith(b"PAR1"):
            return pd.read_parquet(path), None
        if content.startswith(b"\x93NUMPY"):
            return np.load(path, allow_pickle=False), None
        if path.suffix.lower() in (".xlsx", ".xls", ".ods"):
            raise UsageError(f"{path.name} is a workbook", mend="save its sheet as CSV")
        if content.startswith(ZIP):
            return load_npz(path), None
    except (ImportError, OSError, ValueError, *ZIP_ERRORS) as error:
        raise UsageError(f"{path} cannot be read", why=str(error)[:200], mend=_FORMATS) from None
    return _read_csv(decode_spreadsheet(content, path)[0], path)


def _read_csv(text: str, path: Path) -> tuple[Any, Any]:
    table = read_table(text, path, choose_layout(text, path), is_positional=True)
    if len({*table.names}) < len(table.names):
        raise UsageError(f"{path} has a column twice", why="its first line must name the columns", mend=_FORMATS)
    reader = ValueReader(table.columns, table.separator)
    # pandas writes the rows' numbers into a column without a name.
    texts = {name: cells for name, cells in zip(table.names, table.columns, strict=True) if name}
    try:
        columns = {name: _read_column(reader, cells) for name, cells in texts.items()}
    except AmbiguousCell as error:
        raise UsageError(f"{path}, line {table.lines[error.row]}: {error}", mend=_FORMATS) from None
    return pd.DataFrame(columns), pd.DataFrame(texts, dtype=object)


def _read_column(reader: ValueReader, cells: Sequence[str]) -> Any:
    """Give a column the type that ``pandas.read_csv`` would."""
    numbers = reader.read_numbers(cells)
    if any(isinstance(number, str) for number in numbers):
        return pd.Series([cell or np.nan for cell in cells], dtype=object)
    if {*cells} <= {"True", "False"}:
        return pd.Series(numbers).astype(bool)
    if all(cell.removeprefix("-").isdecimal() for cell in cells):
        return pd.Series([*map(int, cells)])
    return pd.Series(numbers, dtype=float)
