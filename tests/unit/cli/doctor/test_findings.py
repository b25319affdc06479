"""``agent.cli.doctor.findings``: a check that cannot be made is a finding."""

import pytest

from agent.cli.doctor.findings import Finding, fine, guarded, not_measured, problem, read_findings
from agent.foundation.errors import ConfigError
from agent.wire.answers.health import Checks


def test_an_error_of_ours_keeps_its_words() -> None:
    def look() -> Finding:
        raise ConfigError("w", why="y", mend="m")

    assert guarded("x", look) == Finding("x", ok=False, evidence="w: y", mend="m")


def test_an_error_of_the_system_is_a_finding() -> None:
    def look() -> Finding:
        raise PermissionError(13, "Permission denied", "/secret")

    found = guarded("x", look)
    assert (found.ok, found.result) == (False, "not_measured")
    assert "/secret" in found.evidence


def test_a_defect_of_a_check_is_not_hidden() -> None:
    def look() -> Finding:
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        guarded("x", look)


def test_json_has_three_results_and_ok_keeps_its_meaning():
    findings = [fine("a", "advice"), problem("b", "mend"), not_measured("c")]
    rows = [finding.as_json() for finding in findings]
    assert [(row["ok"], row["result"]) for row in rows] == [(True, "passed"), (False, "failed"), (True, "not_measured")]
    assert read_findings(Checks.read({"checks": rows})) == findings
