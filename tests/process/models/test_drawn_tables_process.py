"""Drawn pipelines answer unseen rows as their libraries do. ``pytest -s`` prints the figures."""

import json
from collections import Counter

import pytest
from threadpoolctl import threadpool_limits

from tests.drawn_outcomes import find_outcome
from tests.effort import portion
from tests.older_tables import run_with

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800), pytest.mark.filterwarnings("ignore")]


def check_outcomes(outcomes):
    counts = Counter(outcome for outcome, _ in outcomes)
    refusals = [reason for outcome, reason in outcomes if outcome == "refused"]
    print(dict(counts), *refusals, sep="\n")  # noqa: T201 - the manual's figures
    assert [reason for outcome, reason in outcomes if outcome == "differs"] == []
    assert len(refusals) <= 0.02 * len(outcomes)
    return counts


def test_no_drawn_pipeline_differs_and_nearly_all_are_served():
    with threadpool_limits(1):
        counts = check_outcomes([find_outcome(seed) for seed in range(portion(300, 25))])
    assert counts["onnx"], "otherwise nothing has tested the conversion"


@pytest.mark.parametrize(("age", "first_seed"), [("older", 1000), ("oldest", 2000)])
def test_the_same_holds_with_older_versions_of_each_library(age, first_seed):
    printed = run_with(age, "tests.drawn_outcomes", "check", first_seed, portion(32, 8))
    check_outcomes(json.loads(printed.splitlines()[-1]))
