"""Whatever sites do, each request ends once and in time, stays in its jurisdictions, and runs once if it has a key."""

import pytest

from agent.logic.routing.decisions import site_rules
from agent.simulation.request_world import RequestScenario, RequestWorld, find_violations
from tests.effort import portion


def share_answered(journeys):
    return sum(journey.endings[0][1] == 200 for journey in journeys) / len(journeys)


@pytest.mark.parametrize("seed", range(portion(300, 50)))
def test_no_request_breaks_a_promise(seed):
    journeys = RequestWorld(RequestScenario(seed)).run()
    assert list(find_violations(journeys)) == []
    assert any(len(journey.reached) > 1 for journey in journeys)


def test_further_attempts_save_requests(monkeypatch):
    plan = RequestScenario(1, sites=12, requests=600)
    with_failover = share_answered(RequestWorld(plan).run())
    monkeypatch.setattr(site_rules, "SITES_MAX", 1)
    monkeypatch.setattr(site_rules, "ATTEMPTS_MAX", 1)
    assert with_failover > share_answered(RequestWorld(plan).run()) + 0.05


@pytest.mark.parametrize(
    ("patched", "mutant", "violation"),
    [
        ("agent.logic.routing.site_eligibility.is_within", lambda *_: True, "has reached"),
        ("agent.logic.routing.decisions.site_rules.may_repeat", lambda _: True, "despite its idempotency key"),
    ],
)
def test_the_checker_catches_a_broken_rule(monkeypatch, patched, mutant, violation):
    monkeypatch.setattr(patched, mutant)
    assert any(violation in found for found in find_violations(RequestWorld(RequestScenario(1, 12, 1500)).run()))
