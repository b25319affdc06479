"""Which requests meet a target, and when an application misses it."""

import pytest

from agent.features.applications.logic.usage.latency_targets import RecentVerdicts
from agent.logic.serving.request_endings import Ending
from agent.logic.serving.target_verdict import meets_target
from agent.wire.documents.application import ApplicationEntry

FIRST = ApplicationEntry("application", "shop", first_token_ms=500)
BOTH = ApplicationEntry("application", "shop", first_token_ms=500, answer_ms=4000)
NEITHER = ApplicationEntry("application", "shop")


@pytest.mark.parametrize(
    ("entry", "ending", "times_s", "verdict"),
    [
        (BOTH, Ending.ANSWERED, (0.5, 4), True),
        (BOTH, Ending.ANSWERED, (0.501, 1), False),
        (BOTH, Ending.ANSWERED, (0.1, 4.001), False),
        (FIRST, Ending.ANSWERED, (0.1, 90), True),
        (FIRST, Ending.FAILED, (0.1, 0.2), False),
        (FIRST, Ending.OVERLOADED, (0, 0.001), False),
        (FIRST, Ending.INVALID, (0, 9), None),
        (FIRST, Ending.STOPPED, (0, 0.6), False),
        (FIRST, Ending.STOPPED, (0, 0.1), None),
        (FIRST, Ending.STOPPED, (0.1, 2), True),
        (BOTH, Ending.STOPPED, (0.1, 2), None),
        (NEITHER, Ending.FAILED, (0, 1), None),
    ],
)
def test_a_request_is_judged_by_its_ending_and_both_times(entry, ending, times_s, verdict):
    assert meets_target(entry, ending, *times_s) is verdict


def shortfalls(verdicts, now, entry=FIRST):
    return [(found.met, found.missed) for found in verdicts.find_shortfalls({"shop": entry}, now)]


def test_a_shortfall_begins_below_the_share_and_ends_after_a_good_window():
    verdicts = RecentVerdicts()
    verdicts.note("shop", (95, 5), 0)
    assert shortfalls(verdicts, 0) == []
    verdicts.note("shop", (0, 50), 60)
    assert shortfalls(verdicts, 60) == [(95, 55)]
    verdicts.note("shop", (20, 0), 1000)
    assert shortfalls(verdicts, 1000) == []


def test_rare_requests_make_a_shortfall_until_they_are_old_or_the_target_is_removed():
    verdicts = RecentVerdicts()
    for hour in range(3):
        assert shortfalls(verdicts, 3600 * hour) == []
        verdicts.note("shop", (0, 1), 3600 * hour)
    assert shortfalls(verdicts, 7200) == [(0, 3)]
    assert shortfalls(verdicts, 86_400) == []
    assert shortfalls(verdicts, 7200, NEITHER) == []
