"""Feedback in bulk: joins a CSV file with the rows that a site has, by request id or by a key column."""

import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agent.cli.shared.spreadsheet_rows import Sheet, heading, plain_cell, read_sheet
from agent.features.learning.cli.number_labels import make_label_reader, read_number_labels
from agent.features.learning.logic.labels import Task
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import MISSING
from agent.logic.bundles.column_values import AmbiguousCell

_ID_HEADINGS = ("atollrequestid", "requestid", "request", "id")
_ROUNDED = re.compile(r"\d[.,]\d+E\+\d+")
_LOCAL_NUMBER = re.compile(r"-?(?!0\d)[\d.]++[,'\s][\d.,'\s]++")
"""Other keys are compared as texts, because 007 and 7, or 1.10 and 1.1, may name different rows."""


class Line(NamedTuple):
    """A line of the file that has a label."""

    number: int
    label: str


class _Target(NamedTuple):
    """What a line labels."""

    key: str
    """A request id, or a cell of the key column."""
    row: str
    """The number of a row within its request; empty if the line names none."""


class LabelTable:
    """Raises ``UsageError`` for whatever is unclear, with its line."""

    def __init__(
        self, text: str, path: Path, key: str, label_names: Sequence[str], classes: Sequence[str], decimal: str = ""
    ) -> None:
        self._path = path
        self._has_key = bool(key)
        self._lines: dict[_Target, Line] = {}
        self.unlabelled = 0
        self.unknown = 0

        missing_labels = _list_missing_labels(classes)
        table, rows = _read_sheet(text, path, key, label_names)
        self._values = make_label_reader(table, decimal)
        for number, cells in rows:
            row = "" if key else cells.get("row", "")
            target = _Target(_key(cells[key or "id"]), _key(row))
            self._add_line(target, Line(number, cells[label_names[0]]), missing_labels)
        self._number_keys = self._read_number_keys() if key else {}

    def _read_number_keys(self) -> dict[str, str]:
        """Return keys such as ``1234,56`` by the number that a request has made of the same cell."""
        cells = [target.key for target in self._lines]
        try:
            numbers = self._values.read_numbers(cells)
        except AmbiguousCell:
            return {}
        keys = [_key(str(number)) for number in numbers]
        counts = Counter(keys)
        pairs = zip(keys, cells, strict=True)
        return {key: cell for key, cell in pairs if counts[key] == 1 and _LOCAL_NUMBER.fullmatch(cell)}

    def _add_line(self, target: _Target, line: Line, missing_labels: set[str]) -> None:
        if _ROUNDED.fullmatch(target.key):
            raise self._error(line, f"a spreadsheet has rounded the key to {target.key}", "format the column as text")
        if line.label.lower() in missing_labels:
            self.unlabelled += 1
        elif not target.key:
            self.unknown += 1
        else:
            first = self._lines.setdefault(target, line)
            if first.label != line.label:
                raise self._error(line, f"line {first.number} has another label for it", "keep one, or add `row`")

    def joined(self, rows: Iterable[Sequence[Any]], task: Task) -> list[list[Any]]:
        """Return the labelled ones of the site's rows, as the worker's ``sample_routes`` has both."""
        matches = self._match_rows(rows)
        self.unknown += len(self._lines) - len(matches)
        labels = self._parse_labels(matches, task)
        labelled: list[list[Any]] = []
        for line, addresses in matches.items():
            labelled.extend([*address, line.number, labels[line.number]] for address in addresses)
        return sorted(labelled)

    def _match_rows(self, rows: Iterable[Sequence[Any]]) -> dict[Line, set[tuple[Any, ...]]]:
        """Return the addresses of each line's rows. An address ends with the request's digest and the row's number."""
        matches: dict[Line, set[tuple[Any, ...]]] = {}
        for keys, count, *address in rows:
            target = self._find_target(keys, row_number=address[-1])
            if target is None:
                continue
            line = self._lines[target]
            if count > 1 and not (self._has_key or target.row):
                raise self._error(line, f"the request had {count} rows", "add a column `row`, from 0, or give --key")
            addresses = matches.setdefault(line, set())
            addresses.add(tuple(address))
            distinct_rows = {other[-2:] for other in addresses}  # a request that was sent again has the same digest
            if len(distinct_rows) > 1:
                mend = "use an id or key that names one row"
                raise self._error(line, f"different rows have {target.key!r:.80}", mend)
        return matches

    def _find_target(self, keys: Iterable[str], row_number: int) -> _Target | None:
        """A line that names the row comes before one that names only its key."""
        for cell in keys:
            key = _key(plain_cell(cell))
            key = self._number_keys.get(key, key)
            for target in (_Target(key, str(row_number)), _Target(key, "")):
                if target in self._lines:
                    return target
        return None

    def _parse_labels(self, lines: Iterable[Line], task: Task) -> dict[int, Any]:
        if task == "class":
            return {line.number: line.label for line in lines}
        if task == "boxes":
            return {line.number: self._parse_boxes(line) for line in lines}
        wanted = {line.number for line in lines}
        return read_number_labels(dict(self._lines.values()), wanted, self._values, self._path)

    def _parse_boxes(self, line: Line) -> Any:
        try:
            label = json.loads(line.label)
            json.dumps(label, allow_nan=False)
        except (ValueError, RecursionError):
            raise self._error(line, f"{line.label!r:.60} is no label", "write boxes as JSON, as in feedback") from None
        return label

    def _error(self, line: Line, what: str, mend: str) -> UsageError:
        return UsageError(f"{self._path} line {line.number}: {what}", mend=mend)


def _read_sheet(text: str, path: Path, key: str, label_names: Sequence[str]) -> Sheet:
    """Without a ``key`` column, a line names a request and perhaps one of its rows."""
    if key:
        key_column = key
        headings = {key_column: [heading(key)]}
    else:
        key_column = "id"
        headings = {"row": ["row"], key_column: list(_ID_HEADINGS)}
    label_column = label_names[0]
    headings[label_column] = [heading(name) for name in label_names]
    options = {key_column: "--key COLUMN", label_column: "--label COLUMN"}
    return read_sheet(text, path, headings, options, has_comments=False)


def _list_missing_labels(classes: Sequence[str]) -> set[str]:
    """Return the words that stand for no label. While the classes are not known, ``none`` may be one of them."""
    if not classes:
        return set(MISSING) - {"none"}
    return set(MISSING) - {name.lower() for name in classes if name}


def _key(cell: str) -> str:
    """A model that takes numbers has the key 7 as 7.0."""
    return re.sub(r"^(-?\d+)\.0+$", r"\1", cell)
