"""``atoll learning status`` and ``review`` for data sets that lack figures, or have small ones."""

import json
from unittest.mock import Mock

import pytest

from agent.features.learning.cli import review, status
from agent.foundation.fleet_answers import FleetAnswers
from agent.wire.answers.learning import LossAccount


def test_a_data_set_that_has_not_reported_is_named(monkeypatch, capsys):
    answer = {"site": "shop", "datasets": [], "unreported": ["door"]}
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    status.status(Mock(model="", json=False, fleet=False))
    assert "No metrics of door yet" in capsys.readouterr().out


def test_a_data_set_with_labels_but_no_quality_is_named(monkeypatch, capsys):
    row = {"dataset": "door", "serving": [], "samples": 300, "labelled": 200, "model_labelled": 0}
    answer = {"site": "shop", "datasets": [row | {"drift": None, "comparisons": []}]}
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    status.status(Mock(model="", json=False, fleet=False))
    assert "shop: door: it has labels, but reports no quality" in capsys.readouterr().out


def test_another_site_whose_samples_are_not_open_is_named(monkeypatch, capsys):
    own = {"site": "hub", "datasets": [], "members": [{"name": "shop", "status": "alive"}]}
    found = FleetAnswers({"shop": {"datasets": [], "unreported": ["door"]}})
    client = Mock(get=Mock(return_value=own), ask_fleet=Mock(return_value=found))
    monkeypatch.setattr(status, "admin_client", lambda _: client)
    status.status(Mock(model="", json=False, fleet=True))
    assert "shop: dataset door is not open" in capsys.readouterr().out
    status.status(Mock(model="", json=True, fleet=True))
    assert json.loads(capsys.readouterr().out)["unanswered"][0]["sites"] == ["shop"]


def print_review(monkeypatch, capsys, **more):
    found = {"comparison": {"model": "m", "version": "2", "served": "1", "obstacle": ""}, "problem": ""}
    found |= {"disputes": [], "disputes_total": 0, "lost_alarms": [], "is_checking": True} | more
    monkeypatch.setattr(review, "admin_client", lambda _: Mock(get=Mock(return_value=found)))
    review.review(Mock(dataset="door", json=False))
    return capsys.readouterr().out


def test_a_review_does_not_ask_to_wait_or_accept_while_the_required_cases_are_unusable(monkeypatch, capsys):
    assert "still checking" in print_review(monkeypatch, capsys)
    text = print_review(monkeypatch, capsys, problem="/srv/cases.csv has 0 cases")
    assert ("/srv/cases.csv" in text, "still checking" in text, "learning accept" in text) == (True, False, False)


@pytest.mark.parametrize(
    ("loss", "budget", "shown"), [(0.00123, 0.003, "0.0012"), (0.123, 0.25, "0.12"), (0, 5, "0.00")]
)
def test_the_loss_has_as_many_decimals_as_its_budget_needs(loss, budget, shown):
    account = {"gain": 0, "labels": 0, "loss": loss, "budget": budget, "obstacle": "", "is_spent": False}
    assert next(status._describe_account(LossAccount.read(account))).startswith(
        f"{shown} of the loss budget of {budget} points"
    )


def test_a_decline_and_the_next_review_say_that_earlier_cases_do_not_count(monkeypatch, capsys):
    client = Mock(post=Mock(return_value={"model": "m", "version": "2"}))
    monkeypatch.setattr(review, "admin_client", lambda _: client)
    review.decline(Mock(json=False))
    assert "cases compared so far no longer count" in capsys.readouterr().out
    assert "Cases from before it began may not count" in print_review(monkeypatch, capsys)
