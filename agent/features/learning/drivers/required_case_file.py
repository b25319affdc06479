"""Reads a data set's ``required_cases``, for the learning worker and for ``atoll doctor``."""

from pathlib import Path
from typing import Any, Final, NamedTuple

from agent.features.learning.logic.labels import Label, LabelRules, checked_label
from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import decode_spreadsheet
from agent.logic.bundles.column_kinds import column_name
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.text_table import choose_layout, read_table

FILE_BYTES_MAX: Final = 16 << 20
CASES_MAX: Final = 5000
"""Each is a request for every candidate, during which nothing else is compared."""


class RequiredCase(NamedTuple):
    """A row of the file."""

    line: int
    cells: dict[str, Any]
    label: Label


def read_cases(path: Path, rules: LabelRules) -> list[RequiredCase]:
    """Return the rows of a CSV file; raises ``UsageError`` if anything is unclear."""
    if rules.task != "class":
        why = "required cases are for models that give rows a class"
        raise UsageError(f"{path} cannot be used", why=why, mend="remove `required_cases`")
    text = _read_text(path)
    table = read_table(text, path, choose_layout(text, path))
    names = [column_name(name) for name in table.names]
    label_names = [name for name in (column_name(rules.column), "label") if name in names]
    if not label_names:
        raise UsageError(f"{path} has no column {rules.column}", mend="add it, with each row's class")
    if not 0 < len(table.lines) <= CASES_MAX:
        raise UsageError(f"{path} has {len(table.lines)} cases", mend=f"give it 1 to {CASES_MAX}")
    label_place = names.index(label_names[0])
    reader = ValueReader(table.columns, table.separator)
    try:
        columns = {
            name.strip(): reader.read_numbers(cells)
            for place, (name, cells) in enumerate(zip(table.names, table.columns, strict=True))
            if place != label_place
        }
    except AmbiguousCell as error:
        raise UsageError(f"{path} line {table.lines[error.row]}: {error}", mend="write it in another way") from None
    cases = []
    for row, line in enumerate(table.lines):
        try:
            label = checked_label(table.columns[label_place][row], "class", rules.classes, None)
        except UsageError as error:
            raise UsageError(f"{path} line {line}: {error.what}", why=error.why, mend=error.mend) from None
        cases.append(RequiredCase(line, {name: cells[row] for name, cells in columns.items()}, label))
    return cases


def _read_text(path: Path) -> str:
    try:
        if not path.is_file() or path.stat().st_size > FILE_BYTES_MAX:
            what = f"{path} is no file of up to {FILE_BYTES_MAX >> 20} MiB"
            raise UsageError(what, mend="correct `required_cases`, and run atoll reload")
        text, _ = decode_spreadsheet(path.read_bytes(), path)
    except OSError as error:
        raise UsageError(f"cannot read {path}", why=error.strerror or "", mend="let the agent read it") from None
    return text
