"""The three results of a check: a gate of a rollout, a test before a model is published, or a finding of the doctor."""

from enum import StrEnum


class CheckResult(StrEnum):
    """The values are those of the key ``result`` in JSON, and never change."""

    PASSED = "passed"
    FAILED = "failed"
    NOT_MEASURED = "not_measured"
    """The check could not run, or had too little to judge by. Whoever reports this also says why."""

    @property
    def text(self) -> str:
        """What people read."""
        return self.replace("_", " ")
