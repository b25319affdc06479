"""Falls and moves on made-up days."""

from collections import Counter

import pytest

from agent.features.learning.logic.metrics import added
from agent.features.learning.logic.quality_alerts import falls, moves, quality_of, settled, share_keys, shown_value
from agent.features.learning.logic.sampling import DAY_S

BOX = {"label": "dog", "box": [0, 0, 9, 9]}


def dated(days):
    return {number * DAY_S: totals for number, totals in enumerate(days)}


def payments(found, missed, honest=1000, flagged=0):
    cases = (("fraud", "fraud", found), ("ok", "fraud", missed), ("ok", "ok", honest), ("fraud", "ok", flagged))
    return added(quality_of(*case) for case in cases if case[2])


def fallen(days, metric="balanced_accuracy", raised=()):
    return {alert["name"] or metric for alert in falls(metric, dated(days), raised)}


def answers(*counted):
    return added(dict.fromkeys(share_keys(answer), count) for answer, count in counted)


def moved(days):
    return {alert["name"] for alert in moves(dated(days))}


def test_a_rare_class_alerts_although_accuracy_hardly_falls():
    days = [payments(1, 0)] * 4 + [payments(0, 1)] + [payments(1, 0)] * 25
    assert not fallen([*days, payments(0, 1)], "accuracy")
    (alert,) = falls("accuracy", dated(days + [payments(0, 1)] * 7))
    assert alert == {"kind": "recall", "name": "fraud", "since_s": 30 * DAY_S, "before": 29 / 30, "now": 0}


def test_an_alert_lasts_until_the_recovery_and_comes_again():
    good, bad = [payments(16, 4)], [payments(0, 20)]
    assert fallen(good * 20 + bad * 60) == {"balanced_accuracy", "fraud"}
    assert not fallen(good * 20 + bad * 10 + good, raised={"fraud"}) - {"balanced_accuracy"}
    assert not fallen(good * 20 + bad * 10 + good * 2, raised={"", "fraud"})
    assert "fraud" in fallen(good * 20 + bad * 10 + good * 10 + bad * 2)


def test_the_users_metric_decides_whether_a_trade_is_a_fall():
    days = [payments(10, 10)] * 14 + [payments(20, 0, 900, 100)] * 3
    assert [fallen(days, metric) for metric in ("balanced_accuracy", "accuracy", "f1")] == [set(), {"accuracy"}, {"f1"}]


@pytest.mark.parametrize("metric", ["f1", "balanced_accuracy"])
def test_labels_without_a_failure_have_no_mean_of_classes(metric):
    assert shown_value(metric, payments(0, 0), "OK") is None
    assert shown_value(metric, payments(0, 0, 990, 10), "ok") is None
    assert shown_value(metric, payments(5, 0, honest=0), "ok") == 1
    assert shown_value(metric, payments(5, 0), "ok") == 1


def test_without_a_normal_class_only_f1_needs_two_classes():
    metrics = ("f1", "balanced_accuracy", "accuracy")
    assert [shown_value(metric, payments(0, 0)) for metric in metrics] == [None, 1, 1]
    assert shown_value("f1", quality_of([BOX], [BOX])) == 1


def test_the_first_failures_are_no_fall_from_a_perfect_f1():
    assert not fallen([payments(0, 0)] * 14 + [payments(10, 10)] * 3, "f1")


def test_false_alarms_in_a_time_without_failures_alert_by_accuracy():
    (alert,) = falls("f1", dated([payments(0, 0)] * 14 + [payments(0, 0, 900, 100)] * 3), normal="ok")
    assert (alert["metric"], alert["before"], alert["now"]) == ("accuracy", 1, 0.9)


def test_hard_weekends_raise_no_alert_however_many_labels_show_them():
    days = ([payments(9000, 1000)] * 5 + [payments(6000, 4000)] * 2) * 3
    assert not any(fallen(days[:count]) for count in range(len(days)))


@pytest.mark.parametrize("metric", ["mae", "rmse"])
def test_larger_errors_alert_but_one_absurd_label_does_not(metric):
    usual, large, exact = (quality_of(0, error, 100) for error in (1.0, 2.0, 0.0))
    assert fallen([usual] * 9 + [large], metric) == fallen([exact] * 9 + [usual], metric) == {metric}
    assert not fallen([usual] * 9 + [added([usual, quality_of(0, 1e300)])], metric)
    assert not fallen([large] * 9 + [exact], metric)


def test_false_boxes_lower_the_metric_and_missed_ones_also_the_recall():
    days = [quality_of([BOX], [BOX], 30)] * 9
    assert fallen([*days, quality_of([BOX, BOX], [BOX], 30)], "f1") == {"f1"}
    assert fallen([*days, quality_of([], [BOX], 30)], "f1") == {"f1", "dog"}


def test_days_of_which_only_the_mistakes_are_reported_yet_wait():
    days = dated([payments(16, 4)] * 9 + [payments(0, 4, 0)] * 20)
    assert len(settled(days, 8 * DAY_S)) == 9
    assert settled(days, 28 * DAY_S) == days


@pytest.mark.parametrize(("usual", "rare"), [("ok", "fraud"), ([], [BOX])])
def test_shares_move_without_labels_and_their_return_is_no_move(usual, rare):
    week = [answers((usual, 9800), (rare, 200))] * 5 + [answers((usual, 960), (rare, 40))] * 2
    assert not moved(week * 3)
    for changed in (answers((usual, 10_000)), answers((usual, 1400), (rare, 8600))):
        assert moved(week * 3 + [changed])
        assert not moved(week * 3 + [changed] * 3 + week)


def test_a_forecast_that_sticks_at_its_mean_moves_the_shares():
    days = [answers(*Counter(range(-50, 51)).items())] * 9
    assert not moved(days)
    assert {"lowest quarter", "highest quarter"} <= moved([*days, answers((0.0, 101))])
