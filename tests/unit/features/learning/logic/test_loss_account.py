"""The balance of a loss account, for days whose figures are known."""

import numpy as np
import pytest
from sklearn.metrics import balanced_accuracy_score, f1_score, root_mean_squared_error

from agent.features.learning.logic.loss_account import Day, strike_balance
from agent.features.learning.logic.metrics import added, totals_of

BUDGET = 0.25


def days_of(*periods):
    """Each period has a number of days, and the points of accuracy by which the served answers lead on them."""
    leads = [lead for length, lead in periods for _ in range(length)]
    return {
        number: Day({"samples": 100, "labels": 100, "hits": 70 + lead}, {"labels": 100, "hits": 70})
        for number, lead in enumerate(leads)
    }


@pytest.mark.parametrize(
    ("periods", "loss"),
    [
        ([], 0),
        ([(73, -1)], 0.2),
        ([(73, -2)], 0.4),
        ([(73, -2), (73, 1)], 0.2),
        ([(73, 1), (73, -2)], 0.2),
        ([(146, 10), (73, -2)], 0),
        ([(146, 10), (73, -4)], 0.3),
    ],
)
def test_earlier_gains_pay_for_at_most_two_budgets(periods, loss):
    balance = strike_balance("accuracy", days_of(*periods), 0, BUDGET)
    assert balance.loss == pytest.approx(loss)
    assert balance.is_spent == balance.must_return == (loss > BUDGET)


@pytest.mark.parametrize(("own_days", "must_return"), [(0, False), (5, False), (30, True)])
def test_a_version_is_not_left_for_the_losses_of_its_predecessors(own_days, must_return):
    balance = strike_balance("accuracy", days_of((73, -2), (own_days, -1)), 73, BUDGET)
    assert (balance.is_spent, balance.must_return) == (True, must_return)


def test_a_day_with_labels_stands_for_a_week_at_most():
    weekly = {7 * number: day for number, day in days_of((11, -2)).items()}
    assert strike_balance("accuracy", weekly, 0, BUDGET).loss == pytest.approx(2 * 71 / 365)
    seasons = {100 * number: day for number, day in days_of((2, -2)).items()}
    assert strike_balance("accuracy", seasons, 0, BUDGET).loss == pytest.approx(2 * 8 / 365)


def test_a_loss_counts_by_its_days_although_labels_have_become_rare():
    rare = {5 + 7 * number: day for number, day in days_of((6, -10)).items()}
    balance = strike_balance("accuracy", days_of((5, 5)) | rare, 0, BUDGET)
    assert balance.loss == pytest.approx((36 * 10 - 5 * 5) / 365, rel=0.2)


def test_one_wrong_answer_in_a_week_with_one_label_spends_no_budget():
    unlucky = Day({"samples": 1, "labels": 1, "hits": 0}, {"labels": 1, "hits": 1})
    days = days_of((30, 0))
    assert not strike_balance("accuracy", days | {36: unlucky, 43: days[0]}, 0, BUDGET).is_spent


def year_of(served, first, labels):
    def totals(answers, rows):
        return added(map(totals_of, answers[rows].tolist(), labels[rows].tolist())) | {"samples": len(rows)}

    days = np.array_split(np.arange(len(labels)), 365)
    return {number: Day(totals(served, rows), totals(first, rows)) for number, rows in enumerate(days)}


@pytest.mark.parametrize(
    ("metric", "score"),
    [("balanced_accuracy", balanced_accuracy_score), ("f1", lambda *pair: f1_score(*pair, average="macro"))],
)
def test_the_loss_of_a_year_is_that_of_scikit_learn_although_most_days_lack_the_rare_class(metric, score):
    random = np.random.default_rng(0)
    labels = random.choice(["ok", "fraud"], 3650, p=[0.98, 0.02])
    first, served = (np.where(random.random(3650) < missed, "ok", labels) for missed in (0.2, 0.5))
    balance = strike_balance(metric, year_of(served, first, labels), 0, BUDGET)
    assert balance.loss == pytest.approx(100 * (score(labels, first) - score(labels, served)))


def test_a_point_of_a_number_is_a_hundredth_of_the_first_model_s_error():
    random = np.random.default_rng(0)
    labels = random.normal(size=3650)
    first, served = (labels + random.normal(scale=spread, size=3650) for spread in (1.0, 1.2))
    ratio = root_mean_squared_error(labels, served) / root_mean_squared_error(labels, first)
    assert strike_balance("rmse", year_of(served, first, labels), 0, BUDGET).loss == pytest.approx(100 * (ratio - 1))
    assert strike_balance("mae", year_of(served, labels, labels), 0, BUDGET).must_return
