"""Which periods' silence is trusted."""

from collections import Counter

import pytest

from agent.features.learning.logic.implicit_feedback import Outcome, outcome_of, unconfirmed


def period(flags, confirmed, missed=5):
    counts = {Outcome.FLAGGED: flags - confirmed, Outcome.CONFIRMED: confirmed, Outcome.MISSED: missed}
    return Counter(counts | {Outcome.QUIET: 1000 - missed})


def test_an_answer_that_cannot_be_read_is_no_flag():
    pairs = (None, "ok"), ("ok", "fraud"), ("fraud", "ok"), ("fraud", "stolen")
    assert [outcome_of(*pair, "ok") for pair in pairs] == [*Outcome]


@pytest.mark.parametrize(
    ("periods", "verdicts"),
    [
        pytest.param([period(10, 0)], [False], id="too few flags to tell"),
        pytest.param([period(10, 0)] * 3, [True] * 3, id="all flags are blocked"),
        pytest.param([period(25, 0), period(25, 5)], [False] * 2, id="the first flags were false alarms"),
        pytest.param([period(30, 6)] * 2 + [period(30, 0)] * 2, [False, False, True, True], id="blocking begins"),
        pytest.param([period(50, 1), period(50, 0), period(50, 0)] * 3, [True] * 9, id="a few flags get through"),
        pytest.param([period(100, 30, missed=300)], [False], id="a model that guesses"),
        pytest.param([period(100, 0, missed=0)], [True], id="no reports arrive at all"),
    ],
)
def test_flags_must_be_confirmed(periods, verdicts):
    assert unconfirmed(periods) == verdicts
