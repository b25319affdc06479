"""Feedback in bulk: joins a CSV file with the rows that a site has, by request id or by a key column."""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from agent.bundles.cell_values import MISSING, plain
from agent.cli.shared.spreadsheet_rows import heading, plain_cell, read_rows
from agent.foundation.errors import UsageError
from agent.learning.labels import Task

_ID_HEADINGS = ("atollrequestid", "requestid", "request", "id")
_ROUNDED = re.compile(r"\d[.,]\d+E\+\d+")
_THOUSANDS = re.compile(r"[-+]?[1-9]\d{0,2}[.,]\d{3}")


class Line(NamedTuple):
    """A line of the file that has a label."""

    number: int
    label: str


class LabelTable:
    """Raises ``UsageError`` for whatever is unclear, with its line."""

    def __init__(self, text: str, path: Path, key: str, label_names: Sequence[str], classes: Sequence[str]) -> None:
        self._path, self._has_key = path, bool(key)
        self._lines: dict[tuple[str, str], Line] = {}
        self.unlabelled = self.unknown = 0
        key_name, label_name = key or "id", label_names[0]
        headings = {} if key else {"row": ["row"]}
        headings |= {key_name: [heading(key)] if key else [*_ID_HEADINGS], label_name: [*map(heading, label_names)]}
        missing = MISSING - {name.lower() for name in classes if name} - (set() if classes else {"none"})
        options = {key_name: "--key COLUMN", label_name: "--label COLUMN"}
        for number, cells in read_rows(text, path, headings, options, has_comments=False):
            line, place = Line(number, cells[label_name]), (_key(cells[key_name]), "" if key else cells.get("row", ""))
            if _ROUNDED.fullmatch(place[0]):
                raise self._error(line, f"a spreadsheet has rounded the key to {place[0]}", "format the column as text")
            if line.label.lower() in missing:
                self.unlabelled += 1
            elif not place[0]:
                self.unknown += 1
            elif (first := self._lines.setdefault((place[0], _key(place[1])), line)).label != line.label:
                raise self._error(line, f"line {first.number} has another label for it", "keep one, or add `row`")
        # Where semicolons separate cells, a point usually separates thousands.
        self._unclear = ".," if text.count(";") > len(self._lines) else ","

    def joined(self, rows: Iterable[Sequence[Any]], task: Task) -> list[list[Any]]:
        """Return the labelled ones of the site's rows, as ``agent.workers.learning.sample_routes`` has both."""
        found: dict[Line, set[tuple[Any, ...]]] = {}
        for keys, count, *address in rows:
            places = [(_key(plain_cell(key)), row) for key in keys for row in (str(address[-1]), "")]
            if (place := next(filter(self._lines.__contains__, places), None)) is None:
                continue
            line = self._lines[place]
            if count > 1 and not (self._has_key or place[1]):
                raise self._error(line, f"the request had {count} rows", "add a column `row`, from 0, or give --key")
            found.setdefault(line, set()).add(tuple(address))
            if len({other[-2:] for other in found[line]}) > 1:  # a request that was sent again has the same digest
                raise self._error(line, f"different rows have {place[0]!r:.80}", "use an id or key that names one row")
        self.unknown += len(self._lines) - len(found)
        marks = {mark for line in found if not _THOUSANDS.fullmatch(line.label) for mark in ".," if mark in line.label}
        return sorted([*row, line.number, self._label(line, task, marks)] for line in found for row in found[line])

    def _label(self, line: Line, task: Task, marks: set[str]) -> Any:
        """``marks`` are the decimal marks that other lines prove."""
        if task == "class":
            return line.label
        if _THOUSANDS.fullmatch(line.label) and marks != {mark := line.label[-4]} and (marks or mark in self._unclear):
            raise self._error(line, f"{line.label} may mean thousands", "leave out the mark, or add a fourth decimal")
        try:
            label = json.loads(line.label) if task == "boxes" else float(plain(line.label).replace(",", "."))
            json.dumps(label, allow_nan=False)
        except (ValueError, RecursionError):
            mend = "write boxes as JSON, as in feedback" if task == "boxes" else "write a plain number such as 1234.5"
            raise self._error(line, f"{line.label!r:.60} is no label", mend) from None
        return label

    def _error(self, line: Line, what: str, mend: str) -> UsageError:
        return UsageError(f"{self._path} line {line.number}: {what}", mend=mend)


def _key(cell: str) -> str:
    """A model that takes numbers has the key 7 as 7.0."""
    return re.sub(r"^(-?\d+)\.0+$", r"\1", cell)
