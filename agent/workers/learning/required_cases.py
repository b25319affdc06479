"""Checks a version on the rows that the operator requires every version to get right."""

from pathlib import Path
from typing import Any, Final, NamedTuple

from agent.bundles.column_kinds import column_name
from agent.bundles.column_values import AmbiguousCell, ValueReader
from agent.bundles.text_table import choose_layout, read_table
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.text_file_encoding import decode_spreadsheet
from agent.learning.labels import Label, checked_label
from agent.wire.internal.learning_messages import Candidate
from agent.workers.learning.collector import Collector
from agent.workers.learning.local_models import LocalModels
from agent.workers.learning.replay import NOT_NOW, ask_version

FILE_BYTES_MAX: Final = 16 << 20
CASES_MAX: Final = 5000
"""Each is a request for every candidate, during which nothing else is compared."""


class RequiredCase(NamedTuple):
    """A row of the file."""

    line: int
    cells: dict[str, Any]
    label: Label


class RequiredCases:
    """The check of one candidate. It is repeated when the file changes."""

    def __init__(self, collector: Collector, models: LocalModels) -> None:
        self._collector, self._models = collector, models
        self._checked: object = None
        self.count = 0
        self.wrong_lines: list[int] = []
        self.problem = ""
        """Why the cases cannot be checked. It may quote the file."""

    def is_due(self, candidate: Candidate) -> bool:
        """Whether the result is not that of the present file."""
        return self._checked != self._fingerprint(candidate)

    async def run(self, candidate: Candidate) -> None:
        """Renew the result; raises the errors of ``NOT_NOW``."""
        fingerprint, cases, wrong_lines, problem = self._fingerprint(candidate), [], [], ""
        try:
            cases = read_cases(Path(candidate.required_cases), self._collector) if candidate.required_cases else []
            wrong_lines = [case.line for case in cases if not await self._is_right(case, candidate)]
        except NOT_NOW:
            raise
        except AtollError as error:
            problem = str(error)
        self._checked, self.count, self.wrong_lines, self.problem = fingerprint, len(cases), wrong_lines, problem

    async def _is_right(self, case: RequiredCase, candidate: Candidate) -> bool:
        try:
            answer = await ask_version(case.cells, candidate, candidate.version, self._collector, self._models)
        except NOT_NOW:
            raise
        except AtollError as error:
            what = f"the model does not take line {case.line} of {candidate.required_cases}"
            raise UsageError(what, why=error.what, mend="give the file the model's columns") from None
        return answer == case.label

    def _fingerprint(self, candidate: Candidate) -> object:
        if not candidate.required_cases:
            return None
        terms = candidate.required_cases, self._collector.task, [*self._collector.classes], self._collector.label_column
        try:
            status = Path(candidate.required_cases).stat()
        except OSError:
            return terms
        return terms, status.st_size, status.st_ctime_ns


def read_cases(path: Path, collector: Collector) -> list[RequiredCase]:
    """Return the rows of a CSV file; raises ``UsageError`` if anything is unclear."""
    if collector.task != "class":
        raise UsageError("required cases are for models that give rows a class", mend="remove `required_cases`")
    text = _read_text(path)
    table = read_table(text, path, choose_layout(text, path))
    names = [column_name(name) for name in table.names]
    label_names = [name for name in (column_name(collector.label_column), "label") if name in names]
    if not label_names:
        raise UsageError(f"{path} has no column {collector.label_column}", mend="add it, with each row's class")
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
            label = checked_label(table.columns[label_place][row], "class", collector.classes, None)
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
