"""Compares the outcomes of a release's tests with the differences that are explained."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from xml.etree import ElementTree as ET


@dataclass(frozen=True)
class Explanation:
    """An entry of ``differences.toml``."""

    test: str
    fails_with: str
    why: str
    cases: int = 1

    def __post_init__(self) -> None:
        if not (self.fails_with.strip() and self.why.strip() and self.cases > 0):
            raise ValueError(f"the entry for {self.test} needs fails_with, why and at least one case")

    def covers(self, test: str, failure: str) -> bool:
        return test.partition("[")[0] == self.test and self.fails_with in failure


def read_explanations(text: str, release: str) -> list[Explanation]:
    """Return the entries for the release with this full commit id."""
    found = []
    for commit, entries in tomllib.loads(text).items():
        if release.startswith(commit):
            found += [Explanation(**entry) for entry in entries]
    return found


def read_outcomes(report: str) -> dict[str, str]:
    """Return why each test in pytest's JUnit report has failed or was skipped; empty if it has passed."""
    outcomes: dict[str, str] = {}
    for case in ET.fromstring(report).iter("testcase"):
        test = f"{case.get('file')}::{case.get('name')}"
        outcomes.setdefault(test, "")  # an error in the teardown lists a test again
        for part in case:
            if part.tag in ("failure", "error", "skipped"):
                outcomes[test] += f"{part.tag}: {part.get('message')}\n"
    return outcomes


def find_problems(outcomes: Mapping[str, str], explanations: Sequence[Explanation], paths: Sequence[str]) -> list[str]:
    """Return all that fails the run; ``paths``: the files and folders that were to be tested."""
    failures = {test: failure for test, failure in outcomes.items() if failure}
    passed = outcomes.keys() - failures.keys()
    problems = [f"NO TEST HAS PASSED in {path}" for path in paths if not any(test.startswith(path) for test in passed)]
    for test, failure in failures.items():
        if not any(explanation.covers(test, failure) for explanation in explanations):
            problems.append(f"UNEXPLAINED: {test}: {failure.splitlines()[0]:.300}")
    for explanation in explanations:
        cases = sum(explanation.covers(test, failure) for test, failure in failures.items())
        if cases != explanation.cases:
            problems.append(f"STALE: {explanation.test}: {cases} cases fail as explained, not {explanation.cases}")
    return problems
