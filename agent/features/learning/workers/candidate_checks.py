"""What a candidate must pass besides the metric: the required cases, and the alarms of the served version."""

from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.features.learning.logic.answers import CheckDetails, LostAlarm
from agent.features.learning.logic.learning_messages import Candidate
from agent.features.learning.workers.alarm_regression import AlarmRegressionCheck
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.required_cases import RequiredCases

SAMPLES_PER_S: Final = 1000
"""The check of the alarms reads all labels, so it then rests a second for so many samples."""
LINES_SHOWN, SYMPTOMS_SHOWN = 10, 100


class CandidateChecks:
    """Of one comparison. Other sites may get ``fault`` and ``doubt``, so these name no column and quote no file."""

    def __init__(self, candidate: Candidate, collector: Collector, models: LocalModels) -> None:
        self._collector = collector
        self._required = RequiredCases(collector, models)
        self._alarms = AlarmRegressionCheck(candidate, collector, models)
        self._rests_until = 0.0

    def is_due(self, candidate: Candidate) -> bool:
        """Whether a result is missing, or may be outdated."""
        return self._required.is_due(candidate) or self._are_alarms_due(candidate)

    async def run_next(self, candidate: Candidate) -> bool:
        """Run a check that is due, and return whether there was one; raises the errors of ``NOT_NOW``."""
        if self._required.is_due(candidate):
            await self._required.run(candidate)
            return True
        if self._are_alarms_due(candidate) and monotonic_s() >= self._rests_until:
            await self._alarms.run()
            self._rests_until = monotonic_s() + self._collector.store.count / SAMPLES_PER_S
            return True
        return False

    def fault(self) -> str:
        """Say why the candidate must be declined; empty if nothing is known against it."""
        if not (lines := self._required.wrong_lines):
            return ""
        shown = ", ".join(map(str, lines[:LINES_SHOWN])) + ", ..." * (len(lines) > LINES_SHOWN)
        return f"it gets {len(lines)} of the {self._required.count} required cases wrong: line {shown}"

    def doubt(self) -> str:
        """Say what keeps the site from accepting the candidate by itself."""
        look = f"see atoll learning review {self._collector.name}"
        if self._required.problem:
            return f"the required cases cannot be checked; {look}"
        if self._alarms.lost:
            return f"it lacks alarms of the served version that no label refutes; {look}"
        return ""

    def find_problem(self, candidate: Candidate) -> str:
        """Say why the required cases cannot be checked; empty if nothing is known against their file."""
        return self._required.find_problem(candidate)

    def veto(self, candidate: Candidate) -> str:
        """Say why not even a person may accept the candidate now."""
        if self._required.is_due(candidate) or (self._alarms.lost is None and self._are_alarms_due(candidate)):
            return "it is still being checked"
        return self._required.problem or self.fault()

    def details(self, candidate: Candidate) -> CheckDetails:
        """Return what a person should know before deciding."""
        lost = [LostAlarm(symptom=symptom) for symptom in (self._alarms.lost or ())[:SYMPTOMS_SHOWN]]
        return CheckDetails(
            lost_alarms=lost,
            required_cases=self._required.count,
            problem=self.find_problem(candidate),
            is_checking=self.is_due(candidate),
        )

    def _are_alarms_due(self, candidate: Candidate) -> bool:
        """The alarms of a previous version are known, and a served version that does not load cannot be asked."""
        if candidate.is_previous or candidate.is_served_refused:
            return False
        return bool(self._collector.normal_class) and self._alarms.is_due
