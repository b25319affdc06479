"""The verdict on given answers and labels. benchmarks/learning_situations.py measures how often it is wrong."""

import numpy as np
import pytest

from agent.features.learning.logic.decision import DISPUTES_MAX, PICKS_MAX, PICKS_MAX_IF_LEADING, decide
from agent.features.learning.logic.evidence import RISK, Evidence, boundary, case_of
from agent.features.learning.logic.metrics import value
from agent.wire.membership_records import Comparison
from tests.unit.features.learning.logic.test_disagreements import boxes

BETTER, RUNNING, DECLINED = Comparison.BETTER, Comparison.RUNNING, Comparison.NOT_BETTER


def cases(**counts):
    """A key's letters are the served answer, the candidate's answer, and the label if there is one."""
    return [case_of(*letters) for letters, count in counts.items() for _ in range(count)]


def evidence(rows):
    return Evidence(
        [row for row in rows if row.label is not None], [case_of(row.served, row.candidate) for row in rows]
    )


def test_a_fair_coin_seldom_crosses_the_boundary_at_any_of_its_looks():
    chances = np.ones(1)
    for count in range(1, 1001):
        chances = np.convolve(chances, [0.5, 0.5])
        chances[2 * np.arange(count + 1) - count > boundary(count) * count**0.5] = 0
    assert RISK / 2 < 1 - chances.sum() < RISK


@pytest.mark.parametrize(
    ("metric", "counts", "verdict", "reason"),
    [
        ("balanced_accuracy", {"aaa": 50, "bbb": 20, "abb": 30}, BETTER, ""),
        ("f1", {"aaa": 50, "bbb": 20, "abb": 30}, BETTER, ""),
        ("balanced_accuracy", {"aaa": 50, "bbb": 43, "abb": 7}, RUNNING, ""),
        ("balanced_accuracy", {"aaa": 200, "bbb": 200, "bab": 30}, DECLINED, "is worse"),
        ("accuracy", {"aaa": 900, "baa": 60, "bab": 16}, DECLINED, "recall of class 'b' collapses"),
        ("accuracy", {"aaa": 300, "baa": 30, "aab": 1}, RUNNING, "recall of class 'b' holds"),
        ("balanced_accuracy", {"aaa": 3000, "aba": 400, "bbb": 30, "abb": 30}, DECLINED, "precision of class 'b'"),
        ("accuracy", {"aaa": 90, "bbb": 90, "abb": 90, "cac": 20}, DECLINED, "recall of a class collapses"),
        ("accuracy", {"aaa": 90, "bbb": 90, "abb": 90, "cd": 20, "dc": 20}, RUNNING, "recall of a class holds"),
        ("accuracy", {"aaa": 300, "bbb": 300, "caa": 300}, BETTER, ""),
        (
            "balanced_accuracy",
            {"bba": 900, "aab": 900, "aaa": 90, "bbb": 90, "baa": 90, "abb": 90},
            RUNNING,
            "no better than guessing",
        ),
        ("accuracy", {"aaa": 900, "baa": 300}, RUNNING, "of one class"),
        ("accuracy", dict.fromkeys(("aba", "abb", "baa", "bab"), DISPUTES_MAX // 4), DECLINED, "have not shown"),
    ],
)
def test_classes(metric, counts, verdict, reason):
    decision = decide(metric, evidence(cases(**counts)), ("a", "b"))
    assert decision.verdict is verdict
    assert reason in decision.reason


def test_a_class_that_the_served_version_only_guesses_may_lose_half_its_recall():
    others = {"aaa": 900, "bbb": 900, "ccc": 300, "cac": 300, "aac": 400}
    guessed = evidence(cases(caa=700, cbb=700, **others))
    known = evidence(cases(baa=700, abb=700, caa=100, **others))
    assert decide("balanced_accuracy", guessed).verdict is BETTER
    assert decide("balanced_accuracy", known, "abc").reason == "the recall of class 'c' collapses"


def test_only_a_leading_candidate_may_ask_for_more_labels():
    in_doubt, level = evidence(cases(aaa=300, baa=30, aab=1)), evidence(cases(aaa=300, bbb=300, baa=30, aba=30))
    assert [decide("accuracy", rows, "ab").picks_max for rows in (in_doubt, level)] == [PICKS_MAX_IF_LEADING, PICKS_MAX]


def test_the_metric_decides_a_trade_between_classes():
    rows = evidence(cases(aaa=5000, baa=200, bbb=300, bab=80))
    assert [decide(metric, rows).verdict for metric in ("accuracy", "balanced_accuracy")] == [BETTER, DECLINED]


def test_a_thousand_classes_reach_a_verdict():
    rng = np.random.default_rng(0)
    truths, luck = rng.integers(1000, size=2000), rng.random(2000)
    answers = np.stack([truths + (luck > 0.6), truths + (luck > 0.8), truths], 1).astype(str).tolist()
    rows = [case_of(*row[: 2 + (number < 400)]) for number, row in enumerate(answers)]
    assert decide("balanced_accuracy", evidence(rows)).verdict is BETTER


def test_labels_of_disputes_are_weighted_by_their_share_of_the_traffic():
    found = evidence(cases(abb=100, aaa=9, aa=891))
    assert [value("accuracy", totals) for totals in found.totals] == pytest.approx([0.9, 1])


def test_a_huge_disagreement_without_a_label_keeps_a_nearer_forecast_waiting():
    nearer = [case_of(11.0, 10.8, 10.0)] * 600
    assert decide("mae", evidence(nearer)).verdict is BETTER
    assert "500 more inputs" in decide("mae", evidence(nearer[:100])).reason
    assert "200 more inputs" in decide("mae", evidence([case_of(11.0, 10.2, 10.0)] * 100)).reason
    assert decide("mae", evidence([*nearer, case_of(11.0, 500.0)])).verdict is RUNNING
    assert decide("mae", evidence(nearer + [case_of(11.0, 500.0, 10.0)] * 30)).verdict is DECLINED


def test_batches_that_contradict_each_other_count_as_few_cases():
    rows = [(12.0, answer, 10.0, 1, str(answer)) for answer in (10.0, 10.5, 13.0)] * 100
    assert decide("rmse", evidence([case_of(*row[:3]) for row in rows * 3])).verdict is BETTER
    assert decide("rmse", evidence([case_of(*row) for row in rows * 3])).verdict is RUNNING


def test_more_people_do_not_make_up_for_the_bicycles():
    people, bicycle = [case_of(boxes(0), boxes(0, 30), boxes(0, 30))] * 100, boxes(60, label="bicycle")
    assert decide("f1", evidence(people)).verdict is BETTER
    assert decide("f1", evidence(people + [case_of(bicycle, [], bicycle)] * 15)).verdict is DECLINED
