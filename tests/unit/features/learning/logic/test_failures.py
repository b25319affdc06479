"""How readings become failures and false alarms, and what these prove."""

from dataclasses import replace

import pytest

from agent.features.learning.logic import failure_decision
from agent.features.learning.logic.failure_decision import add_counts, compare_on_failures, inherit
from agent.features.learning.logic.failures import Reading, Score, find_episodes, score
from agent.wire.membership_records import Comparison

NAMES = {".": "ok", "x": "failing", "y": "leaking"}
CLASSES = ("ok", "failing")


def series(labels, *versions, device="pump", step_s=3600, first=0):
    """Each character is one reading."""
    return [
        Reading(device, (first + place) * step_s, NAMES[label], tuple(NAMES[answer] for answer in answers))
        for place, (label, *answers) in enumerate(zip(labels, *versions, strict=True))
    ]


def cases(won=0, lost=0, both=0, cleared=0, hours=4, first=0):
    """Failures that only the candidate, only the served version or both find, and false alarms of the served one."""
    on, off, rest = "x" * hours, "." * hours, "." * 30
    parts = [(on, off, on)] * won + [(on, on, off)] * lost + [(on, on, on)] * both + [(off, on, off)] * cleared
    return series(*(rest * 4 + "".join(part[side] + rest for part in parts) for side in range(3)), first=first)


def decided(fresh, inherited=(), elsewhere=None, metric="f1"):
    return compare_on_failures(metric, "ok", CLASSES, fresh, inherited, elsewhere).decision


@pytest.mark.parametrize(
    ("labels", "answers", "expected"),
    [
        pytest.param("..xxxxxx..", ".....x....", (1, 1, 0), id="one alarm finds a failure"),
        pytest.param("..xx.xxx..", "..xxxxxx..", (1, 1, 0), id="a slip in the log splits nothing"),
        pytest.param("xx...xx...", "xx........", (2, 1, 0), id="three usual readings end a failure"),
        pytest.param("..........", "x.x.x...xx", (0, 0, 2), id="a flickering alarm counts once"),
        pytest.param("..xxxx....", "..yyyx....", (1, 0, 0), id="the alarm must name the failure"),
        pytest.param("...xxx....", "xxxxxxxxxx", (1, 1, 2), id="an alarm that never ends is false outside"),
        pytest.param("....xxxx....", "...xxxxxxx..", (1, 1, 0), id="an alarm may begin early and end late"),
        pytest.param("....xxxx....", "...x.xxx....", (1, 1, 1), id="an alarm that ends before the failure is false"),
    ],
)
def test_readings_are_grouped_into_failures_and_false_alarms(labels, answers, expected):
    assert score(series(labels, answers)[::-1], "ok")[:3] == expected


def test_each_device_has_its_own_failures():
    readings = series("xx", "x.", device="a") + series("xx", "..", device="b", first=1)
    found = [(episode.readings[0].device, episode.answers) for episode in find_episodes(readings, "ok")]
    assert found == [("a", ("failing",)), ("b", ("ok",))]


def test_false_alarms_within_an_hour_count_once_however_often_the_device_reports():
    assert score(series("." * 100, ("x" + "." * 9) * 10, step_s=60), "ok").false_alarms == 1


def test_the_rate_of_false_alarms_leaves_out_the_time_without_readings():
    week = "." * 168, "x" + "." * 167
    assert score(series(*week) + series(*week, first=10_000), "ok").days == pytest.approx(15, abs=0.1)


@pytest.mark.parametrize(
    ("found", "text"),
    [
        (Score(5, 4, 4, 14), "found 4 of 5 failures, with 2 false alarms a week"),
        (Score(1, 0, 1, 21), "found 0 of 1 failure, with 0.33 false alarms a week"),
        (Score(2, 2, 1, 2.1), "found 2 of 2 failures, with 1 false alarm in 2 days"),
        (Score(0, 0, 0, 7), "had no failure, with no false alarm"),
    ],
)
def test_a_score_is_a_phrase(found, text):
    assert found.describe() == text


@pytest.mark.parametrize("metric", ["f1", "balanced_accuracy", "accuracy"])
def test_long_failures_prove_no_more_than_short_ones(metric):
    assert decided(cases(won=2, hours=200), metric=metric)[:2] == (Comparison.RUNNING, failure_decision.TOO_FEW)
    assert decided(cases(won=20, hours=1), metric=metric).verdict is Comparison.BETTER
    assert decided(cases(lost=20, hours=1), metric=metric).verdict is Comparison.NOT_BETTER


def test_fewer_false_alarms_win_only_once_failures_show_that_the_recall_holds():
    assert decided(cases(cleared=40, both=1)).verdict is Comparison.RUNNING
    assert decided(cases(cleared=40, both=15)).verdict is Comparison.BETTER


def test_a_version_that_always_alarms_neither_wins_nor_has_a_better_one_declined():
    week = cases(won=60, both=5)
    always = [reading._replace(answers=(reading.answers[0], "failing")) for reading in week]
    assert decided(always, metric="balanced_accuracy").verdict is not Comparison.BETTER
    swapped = [reading._replace(answers=reading.answers[::-1]) for reading in always]
    assert decided(swapped, metric="balanced_accuracy").verdict is not Comparison.NOT_BETTER


def test_a_candidate_that_finds_failures_only_in_their_last_hour_is_left_to_a_person():
    failure, last_hour, nothing = "x" * 20 + "." * 30, "." * 19 + "x" + "." * 30, "." * 50
    readings = series(failure * 40, (failure + nothing) * 20, last_hour * 40)
    assert decided(readings)[:2] == (Comparison.RUNNING, failure_decision.LEADS_ONLY_BY_CASES)


def test_a_line_of_the_log_with_a_mistyped_end_changes_no_verdict():
    weeks = "x" * 2000
    assert decided(cases(won=25) + series(weeks, weeks, "." * 2000, device="other")).verdict is Comparison.BETTER


def test_a_candidate_inherits_only_the_wins_that_it_repeats_and_that_its_predecessor_has_earned():
    def inherited(earlier, present):
        pairs = zip(earlier, present, strict=True)
        return [inherit(reading, before.answers[1]) for before, reading in pairs]

    good, fresh = cases(won=18), cases(won=2, first=10_000)
    blind = [reading._replace(answers=("ok", "ok")) for reading in good]
    assert decided(fresh, inherited(good, good)).verdict is Comparison.BETTER
    assert decided(fresh, inherited(good, blind)).verdict is Comparison.RUNNING
    assert decided(fresh, inherited(blind, good)).verdict is Comparison.RUNNING
    assert decided(cases(first=10_000), inherited(good, good)).reason == failure_decision.NO_LEAD_OF_ITS_OWN


def test_the_cases_of_other_sites_count_unless_this_site_sees_the_opposite():
    other = compare_on_failures("f1", "ok", CLASSES, cases(won=8)).counts
    elsewhere = add_counts([other] * 3)
    assert decided(cases(won=2), elsewhere=other).verdict is Comparison.RUNNING
    assert decided(cases(won=2), elsewhere=elsewhere).verdict is Comparison.BETTER
    assert decided(cases(lost=1), elsewhere=elsewhere)[:2] == (Comparison.RUNNING, failure_decision.TRAILS_HERE)
    assert decided([], elsewhere=elsewhere).verdict is Comparison.RUNNING
    worse = replace(other, only_candidate_found=0, only_served_found=50)
    assert decided(cases(won=2), elsewhere=worse).verdict is Comparison.RUNNING


def test_a_candidate_that_is_stuck_in_a_false_alarm_at_one_device_is_left_to_a_person():
    quiet, alarm = "." * 49, "x" * 49
    stuck = series(quiet, quiet, alarm, device="fan")
    assert decided(cases(won=30))[0] is Comparison.BETTER
    assert decided(cases(won=30) + stuck)[:2] == (Comparison.RUNNING, failure_decision.STUCK)
    assert decided(cases(won=30) + series(quiet, alarm, alarm, device="fan"))[0] is Comparison.BETTER
    assert score(stuck, "ok", 1).describe().endswith("it stayed in a false alarm for 2 days")


def test_earlier_wins_and_other_sites_do_not_outweigh_new_failures_that_the_candidate_misses_here():
    elsewhere = add_counts([compare_on_failures("f1", "ok", CLASSES, cases(won=8)).counts] * 4)
    decision = decided(cases(lost=2, first=10_000), cases(won=5), elsewhere)
    assert decision[:2] == (Comparison.RUNNING, failure_decision.TRAILS_HERE)
