"""Checks a version on the rows that the operator requires every version to get right."""

from pathlib import Path

from agent.features.learning.drivers.required_case_file import RequiredCase, read_cases
from agent.features.learning.logic.learning_messages import Candidate
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.replay import NOT_NOW, ask_version
from agent.foundation.errors import AtollError, UsageError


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

    def find_problem(self, candidate: Candidate) -> str:
        """Return ``problem`` for the present file. Reading it needs no model, so it does not wait for ``run``."""
        if not self.is_due(candidate):
            return self.problem
        try:
            self._read(candidate)
        except AtollError as error:
            return str(error)
        return ""

    async def run(self, candidate: Candidate) -> None:
        """Renew the result; raises the errors of ``NOT_NOW``."""
        fingerprint, cases, wrong_lines, problem = self._fingerprint(candidate), [], [], ""
        try:
            cases = self._read(candidate)
            wrong_lines = [case.line for case in cases if not await self._is_right(case, candidate)]
        except NOT_NOW:
            raise
        except AtollError as error:
            problem = str(error)
        self._checked, self.count, self.wrong_lines, self.problem = fingerprint, len(cases), wrong_lines, problem

    def _read(self, candidate: Candidate) -> list[RequiredCase]:
        path = candidate.required_cases
        return read_cases(Path(path), self._collector.label_rules) if path else []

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
