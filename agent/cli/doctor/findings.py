"""The result of one check of ``atoll doctor``."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from agent.foundation.check_result import CheckResult
from agent.foundation.errors import AtollError
from agent.wire.answers.health import CheckRow, Checks

_NOT_ALLOWED = (
    "run `sudo atoll doctor`. If that fails too, the file belongs to another user: make the agent's user"
    " its owner (sudo chown atoll FILE)"
)


@dataclass(frozen=True, slots=True)
class Finding:
    """Passed, passed with advice (``mend`` is set), failed, or not measured."""

    check: str
    ok: bool
    evidence: str
    """What was seen, so that a person can judge it too."""
    mend: str = ""
    is_measured: bool = True
    """False if the check could not be made. ``ok`` then says whether that leaves the exit code at 0."""

    @property
    def result(self) -> CheckResult:
        """Advice counts as passed."""
        if not self.is_measured:
            return CheckResult.NOT_MEASURED
        return CheckResult.PASSED if self.ok else CheckResult.FAILED

    @property
    def word(self) -> str:
        """What its line begins with."""
        if not self.ok:
            return "PROBLEM"
        if not self.is_measured:
            return self.result.text
        return "advice" if self.mend else "ok"

    def as_json(self) -> CheckRow:
        """Return its row in ``--json``."""
        return CheckRow(check=self.check, ok=self.ok, evidence=self.evidence, mend=self.mend, result=self.result)


def fine(evidence: str, advice: str = "") -> Finding:
    """A passed check; ``guarded`` adds its name."""
    return Finding("", ok=True, evidence=evidence, mend=advice)


def not_measured(evidence: str, advice: str = "") -> Finding:
    """A check that could not be made, for a reason that need not be a fault of the site."""
    return Finding("", ok=True, evidence=evidence, mend=advice, is_measured=False)


def problem(evidence: str, mend: str) -> Finding:
    """A failed check, and how to fix it."""
    return Finding("", ok=False, evidence=evidence, mend=mend)


def fine_if(ok: bool, evidence: str, mend: str) -> Finding:  # noqa: FBT001 - reads as a condition
    """A passed check if ``ok``, otherwise a problem with ``mend``."""
    return fine(evidence) if ok else problem(evidence, mend)


def failed_with(check: str, error: AtollError) -> Finding:
    """The problem that an error describes."""
    why = f": {error.why}" if error.why else ""
    return Finding(check, ok=False, evidence=f"{error.what}{why}", mend=error.mend)


def read_findings(answer: Checks) -> list[Finding]:
    """The findings in the JSON of an agent, or of ``atoll doctor --json``."""
    return [
        Finding(row.check, row.ok, row.evidence, row.mend, row.result != CheckResult.NOT_MEASURED)
        for row in answer.checks
    ]


def guarded(check: str, look: Callable[[], Finding]) -> Finding:
    """The finding of ``look``; a check that cannot be made is a problem, never a crash."""
    try:
        return replace(look(), check=check)
    except AtollError as error:
        return failed_with(check, error)
    except OSError as error:
        mend = _NOT_ALLOWED if isinstance(error, PermissionError) else "check this disk (dmesg)"
        return Finding(check, ok=False, evidence=f"cannot be checked: {error}", mend=mend, is_measured=False)
