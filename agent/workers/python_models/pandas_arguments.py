"""Makes a DataFrame or a Series of records, columns or CSV, with the pandas that the model's code has imported."""

import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import EXACT_MAX, TRUTH
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.text_table import choose_layout, read_table
from agent.logic.serving.named.written_cells import MISSING_IN_PANDAS
from agent.workers.python_models.pandas_parameters import PandasParameter

CELLS_MAX: Final = 5_000_000
"""Records with different keys are filled up, so a short request could ask for a table of any size."""
_CODE: Final = re.compile(r"\s*0\d+\s*")
_WHOLE_NUMBER: Final = re.compile(r"\s*[-+]?\d+\s*")
_TABLES: Final = 'send records as [{"a": 1}, {"a": 2}], columns as {"a": [1, 2]}, or CSV with a line of names'
_SERIES: Final = 'send values as [1, 2], labelled values as {"a": 1, "b": 2}, or a table with one column'


def to_pandas(value: Any, name: str, parameter: PandasParameter) -> Any:
    """Return the argument for a value of JSON, in which CSV is a text.

    Raises:
        UsageError: it is no such table, or can be read in two ways.
    """
    pandas = sys.modules["pandas"]
    if value is None:
        return None
    if parameter.is_series and isinstance(value, list) and _are_cells(value):
        return _make_series(value)
    if isinstance(value, dict) and value and _are_cells(value.values()):
        if parameter.is_series:
            return _make_series([*value.values()]).set_axis([*value])
        if not parameter.takes_record:
            return value
        value = [value]
    columns = _read_columns(value, name)
    if columns is None or (parameter.is_series and len(columns) != 1):
        if not parameter.is_required:  # the code may pass it to a library that takes lists too
            return value
        what, mend = ("one column", _SERIES) if parameter.is_series else ("a table with named columns", _TABLES)
        raise UsageError(f"input {name!r} is not {what}", mend=mend)
    if len({*map(len, columns.values())}) > 1:
        raise UsageError(f"the columns of input {name!r} have different lengths", mend="send null for a missing value")
    frame = pandas.DataFrame({label: _make_series(cells) for label, cells in columns.items()})
    return frame.iloc[:, 0] if parameter.is_series else frame


def _are_cells(values: Any) -> bool:
    return not any(isinstance(value, list | dict) for value in values)


def _make_series(cells: Sequence[Any]) -> Any:
    """Beside a float or a missing value, pandas would round a long integer."""
    would_round = any(type(cell) is int and abs(cell) > EXACT_MAX for cell in cells) and {*map(type, cells)} != {int}
    if would_round:
        return sys.modules["pandas"].Series(cells, dtype=object)
    # A column of only missing values must still allow arithmetic.
    return sys.modules["pandas"].Series(cells, dtype=float if all(cell is None for cell in cells) else None)


def _read_columns(value: Any, name: str) -> Mapping[str, Sequence[Any]] | None:
    """Return the cells by column; None if the value does not tell which are columns, or what they are called."""
    if isinstance(value, str):
        return _read_csv(value, f"the CSV of input {name!r}")
    if isinstance(value, list) and all(isinstance(row, dict) for row in value):
        labels = dict.fromkeys(label for row in value for label in row)
        if len(labels) * len(value) > CELLS_MAX:
            raise UsageError(f"input {name!r} has more than {CELLS_MAX:,} cells", mend="send several requests")
        return {label: [row.get(label) for row in value] for label in labels}
    if isinstance(value, dict) and all(isinstance(cells, list) for cells in value.values()):
        is_split = {"columns", "data"} <= value.keys() and not _are_cells(value["data"])  # to_json(orient="split")
        return None if is_split else value
    return None


def _read_csv(text: str, source: str) -> dict[str, Sequence[Any]]:
    text = re.sub(r"\r\n?", "\n", text.removeprefix("\ufeff")).replace("\0", "")
    table = read_table(text, source, choose_layout(text, source), is_positional=True)
    if not table.lines:
        raise UsageError(f"{source} has no rows", mend="with curl, use --data-binary, since -d removes line breaks")
    # pandas writes the rows' numbers into a first column without a name.
    named = [*zip(table.names, table.columns, strict=True)][0 if table.names[0] else 1 :]
    if len({label for label, _ in named if label}) < len(named):
        raise UsageError(f"{source} has a column twice, or one without a name", mend="name each in the first line")
    reader = ValueReader(table.columns, table.separator)
    try:
        return {label: _read_cells(cells, reader) for label, cells in named}
    except AmbiguousCell as error:
        raise UsageError(f"{source}, line {table.lines[error.row]}: {error}", mend="send the rows as JSON") from None


def _read_cells(cells: Sequence[str], reader: ValueReader) -> Sequence[Any]:
    """Return the values that JSON would have; a column with a code such as 0042 stays text."""
    filled = {cell for cell in cells if cell and cell not in MISSING_IN_PANDAS}
    if all(cell.lower() in TRUTH for cell in filled):
        return [bool(TRUTH[cell.lower()]) if cell in filled else None for cell in cells]
    if not any(_CODE.fullmatch(cell) or cell.lower() in TRUTH for cell in filled):
        numbers = reader.read_numbers(cells)
        if not any(isinstance(number, str) for number in numbers) and any(number is not None for number in numbers):
            is_whole = all(map(_WHOLE_NUMBER.fullmatch, filled))
            return [int(number) if is_whole and number is not None else number for number in numbers]
    return [cell or None for cell in cells]
