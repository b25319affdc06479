"""The tests of what we promise to users, which CI runs for every commit."""

import tomllib
from collections.abc import Iterable, Sequence
from pathlib import PurePath

import pytest

from tests.runner.tiers import TESTS, RecordedFile

UPGRADE = "process/upgrades/test_last_release_process.py"
REAL_VLLM = "process/language/test_contract_vllm_process.py"
WHOLE_FILES = (UPGRADE, REAL_VLLM)


def read_compliance_tests() -> set[str]:
    """Return each as ``test_file.py::test_name``."""
    pages = tomllib.loads((TESTS / "tidy/compliance_promises.toml").read_text())
    tests = set()
    for sections in pages.values():
        for promises in sections.values():
            tests.update(*promises.values())
    return tests


def select_promised(files: Iterable[RecordedFile]) -> list[RecordedFile]:
    """Return the files that have such tests."""
    cited = {test.partition("::")[0] for test in read_compliance_tests()}
    return [file for file in files if file.name in WHOLE_FILES or PurePath(file.name).name in cited]


def select_up_to_promised(items: Sequence[pytest.Item]) -> list[pytest.Item]:
    """Return each file's tests up to the last one that a promise cites, which may build on those before it."""
    cited = read_compliance_tests()
    last_positions = {}
    for position, item in enumerate(items):
        if any(map(item.path.match, WHOLE_FILES)) or f"{item.path.name}::{item.originalname}" in cited:
            last_positions[item.path] = position
    return [item for position, item in enumerate(items) if position <= last_positions.get(item.path, -1)]
