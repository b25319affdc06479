"""The tests of what we promise to users, which CI runs for every commit."""

import tomllib
from collections.abc import Iterable
from pathlib import PurePath

from tests.runner.tiers import TESTS, RecordedFile

UPGRADE = "process/upgrades/test_last_release_process.py"


def read_compliance_tests() -> set[str]:
    """Return each as ``test_file.py::test_name``."""
    pages = tomllib.loads((TESTS / "tidy/compliance_promises.toml").read_text())
    tests = set()
    for sections in pages.values():
        for promises in sections.values():
            tests.update(*promises.values())
    return tests


def select_promised(files: Iterable[RecordedFile]) -> list[RecordedFile]:
    """Return whole files, because the tests of a file may build on each other."""
    cited = {test.partition("::")[0] for test in read_compliance_tests()}
    return [file for file in files if file.name == UPGRADE or PurePath(file.name).name in cited]
