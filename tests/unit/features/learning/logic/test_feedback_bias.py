"""Ways in which applications choose the requests that get feedback."""

import json
from random import Random

import pytest

from agent.features.learning.logic.feedback_bias import PERIODS_MAX, FeedbackCounts


def payment(random, fraud=0.02):
    label = "fraud" if random.random() < fraud else "ok"
    return "fraud" if random.random() < (0.7 if label == "fraud" else 0.02) else "ok", label


def digit(random):
    label = random.choice("0123456789")
    return label if random.random() < 0.8 else random.choice("0123456789"), label


def price(random):
    return (answer := random.gauss(100, 20)), answer + random.gauss(0, 5)


def scene(random):
    label = [{"label": "person", "box": [20 * at, 0, 20 * at + 9, 9]} for at in range(random.randrange(3))]
    return [box for box in label if random.random() < 0.7], label


def traffic(counts, case, chance, times=range(3000), seed=1):
    """Return the times of the requests with feedback, which comes after all of them."""
    random = Random(seed)
    cases = [(*case(random), at) for at in times]
    for answer, _, at in cases:
        counts.answered([answer], at)
    cases = [row for row in cases if random.random() < chance(*row[:2])]
    for row in cases:
        counts.labelled(*row)
    return [at for *_, at in cases]


@pytest.mark.parametrize("case", [payment, digit, price, scene])
@pytest.mark.parametrize("share", [0.1, 0.95, 1])
def test_complete_and_random_feedback_counts(case, share):
    times = traffic(counts := FeedbackCounts(), case, lambda *_: share, range(1500))
    assert not any(map(counts.bias_at, times))


ONE_SIDED = {
    "chargebacks": (payment, lambda _, label: label == "fraud"),
    "chargebacks and some confirmations": (payment, lambda _, label: label == "fraud" or 0.02),
    "reviews of flagged payments": (payment, lambda answer, _: answer == "fraud"),
    "nothing on blocked payments": (payment, lambda answer, _: answer == "ok"),
    "corrections and a few confirmations": (digit, lambda answer, label: answer != label or 0.05),
    "large errors": (price, lambda answer, label: abs(answer - label) > 5),
    "high prices": (price, lambda answer, _: answer > 110),
    "wrong scenes": (scene, lambda answer, label: answer != label),
    "scenes with an alarm": (scene, lambda answer, _: bool(answer)),
}


@pytest.mark.parametrize("name", ONE_SIDED)
def test_one_sided_feedback_is_left_out(name):
    times = traffic(counts := FeedbackCounts(), *ONE_SIDED[name])
    assert counts.bias()
    assert all(map(counts.bias_at, times))


@pytest.mark.parametrize("share", [0.2, 1])
def test_good_months_count_before_and_after_a_bad_one(share):
    traffic(counts := FeedbackCounts(), payment, lambda *_: share)
    bad = traffic(counts, *ONE_SIDED["chargebacks"], range(3000, 6000))
    assert counts.bias()
    traffic(counts, payment, lambda *_: share, range(6000, 8000))
    assert all(counts.bias_at(at) for at in bad if 3050 <= at < 5950)
    assert not any(map(counts.bias_at, [*range(2300), *range(6700, 8000)]))


def test_early_reports_count_once_the_confirmations_have_come():
    traffic(counts := FeedbackCounts(), *ONE_SIDED["chargebacks"])
    random = Random(1)
    for at in range(1500):
        if (case := payment(random))[1] == "ok":
            counts.labelled(*case, at)
    assert (bool(counts.bias()), any(map(counts.bias_at, range(1500)))) == (True, False)


@pytest.mark.parametrize(("before", "after", "is_biased"), [(1, 0.02, False), (0, 1, True)])
def test_a_run_of_labels_after_other_traffic_counts_unless_it_has_only_the_unusual_class(before, after, is_biased):
    traffic(counts := FeedbackCounts(), lambda random: payment(random, before), lambda *_: 0, range(225))
    times = traffic(counts, lambda random: payment(random, after), lambda *_: 1, range(225, 525))
    assert {bool(counts.bias_at(at)) for at in times} == {is_biased}


def test_the_counts_are_bounded_and_survive_saving():
    counts, saved = FeedbackCounts(), {}
    for at in range(300):
        counts.answered(["ok"] * 60, at)
        counts.labelled("ok", "fraud", at)
        saved |= counts.unsaved()
    periods = json.loads(json.dumps([item for item in saved.items() if item[1]]))
    assert len(periods) == PERIODS_MAX
    assert FeedbackCounts("class", periods).verdicts() == counts.verdicts()
