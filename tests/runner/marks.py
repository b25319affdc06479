"""Refuses marks with which a test would silently drop out of the runs that must have it."""

from collections.abc import Sequence

import pytest

from tests.runner.promises import read_compliance_tests
from tests.runner.tiers import TESTS, RecordedFile

LEFT_TO_PROVE = {
    # These show that the search for leaks works. Their sites run old commits, and not today's program.
    "test_canaries_process.py::test_the_search_finds_the_leaks_of_an_earlier_release",
    "test_canaries_process.py::test_the_search_finds_the_leaks_of_streams_and_samples_in_an_earlier_version",
    # It builds the package and boots a fleet with it. CI runs the three other tests of the same promise.
    "test_fleet_life_process.py::test_every_site_restarts_and_nothing_has_changed",
}


def select_quick(items: Sequence[pytest.Item], files: Sequence[RecordedFile]) -> list[pytest.Item]:
    """Return the tests that need neither root nor the system; the others must be in files of ``make test-system``."""
    only_quick = {TESTS / file.name for file in files if file.tier == "quick"}
    chosen = []
    for item in items:
        if not item.get_closest_marker("root") and not item.get_closest_marker("system"):
            chosen.append(item)
        elif item.path in only_quick:
            raise pytest.UsageError(
                f"no tier would run {item.nodeid}, which is marked root or system; "
                "give its file a row with the tier both in tests/times.csv"
            )
    return chosen


def check_promises_always_run(items: Sequence[pytest.Item]) -> None:
    """Refuse a test of a compliance promise that has the mark ``prove``. Its further cases may have it."""
    promised = read_compliance_tests() - LEFT_TO_PROVE
    for item in items:
        if f"{item.path.name}::{item.originalname}" not in promised:
            continue
        marks = [*item.parent.iter_markers(), *getattr(item.function, "pytestmark", ())]
        if any(mark.name == "prove" for mark in marks):
            raise pytest.UsageError(
                f"CI must run {item.nodeid}, which tests a compliance promise; remove its mark prove"
            )
