"""What the learning worker is told to compare, and what its verdicts do to a site."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.config.layers import parse_own
from agent.daemon.models.rollout_status import AdminRollouts
from agent.features.learning.daemon.comparisons import follow_comparisons, may_look_back
from agent.features.learning.logic.learning_messages import LossBudget
from agent.logic.site.site_events_and_effects import ModelFailed
from agent.wire.gateway_control_messages import model_key
from tests.unit.logic.catalog.test_own_versions import BETTER, NOT_BETTER, TERMS, Three

COLLECTS = '[datasets.door]\ncollect = "m"\n'


class Follower(Three):
    def follow(self, *verdicts, settings=COLLECTS, account=None):
        node = self.nodes[0]
        driver = SimpleNamespace(feed=lambda event: self.world.feed(node, event))
        self.core = SimpleNamespace(site=node.site, driver=driver, settings=parse_own(settings).settings)
        results = [{"holder": of.holder, "verdict": verdict, "reason": "recall fell"} for of, verdict in verdicts]
        watched = follow_comparisons(self.core, {"datasets": {"door": {"comparisons": results, "account": account}}})
        self.world.run(5)
        return watched[0] if watched else None


@pytest.fixture
def sites():
    return Follower()


def test_a_verdict_by_another_metric_does_not_count(sites):
    before = sites.follow().candidate
    sites.publish("2", replace(TERMS, metric="f1"))
    assert sites.follow((before, BETTER)).candidate.metric == "f1"
    assert sites.serving() == "111"


def test_the_metric_is_known_before_the_first_candidate(sites):
    sites.publish("1", replace(TERMS, previous="", metric="f1"))
    watched = sites.follow()
    assert (watched.metric, watched.candidate) == ("f1", None)


@pytest.mark.parametrize("floor", ["", "privacy.secure_sum = true"])
def test_the_status_says_why_a_candidate_was_declined_unless_there_is_a_floor(sites, floor):
    sites.follow((sites.follow().candidate, NOT_BETTER), settings=COLLECTS + floor)
    here = AdminRollouts(sites.nodes[0].site).rollouts("m")[0]["here"]
    assert (here["stage"], "recall fell" in here["waiting"]) == ("declined", not floor)


def test_a_return_voids_a_win_over_the_version_that_is_left(sites):
    sites.find(BETTER)
    previous = sites.follow().previous
    assert (previous.version, previous.served, previous.is_previous) == ("1", "2", True)
    sites.publish("3")
    watched = sites.follow((sites.follow().candidate, BETTER), (previous, BETTER))
    assert (watched.serving, watched.candidate.served, watched.previous) == ("m:1", "1", None)
    assert sites.loaded() == "1(3)"


def test_a_return_waits_until_the_previous_version_is_loaded(sites):
    sites.find(BETTER)
    previous = sites.follow().previous
    sites.world.feed(sites.nodes[0], ModelFailed(model_key("m", "1"), "it waits for a model", is_temporary=True))
    assert sites.follow((previous, BETTER)).previous == replace(previous, is_ready=False)
    assert sites.serving() == "211"


def test_a_site_that_no_longer_collects_unloads_the_previous_version(sites):
    sites.find(BETTER)
    sites.follow()
    assert may_look_back(sites.core)
    sites.follow(settings="")
    assert (sites.loaded(), may_look_back(sites.core)) == ("2", False)


def test_a_site_with_a_loss_budget_keeps_its_first_version_loaded_until_the_budget_is_lost(sites):
    sites.publish("2", replace(TERMS, loss_budget=0.5))
    assert sites.follow().budget == LossBudget("m", first="1", served="1", points=0.5)
    sites.find(BETTER)
    watched = sites.follow((sites.follow().previous, NOT_BETTER))
    assert (watched.budget.served, sites.loaded()) == ("2", "(1)2")
    lost = {"model": "m", "first": "1", "served": "2", "must_return": True}
    sites.follow(account=lost | {"served": "an earlier one"})
    assert sites.serving() == "211"
    sites.follow(account=lost)
    assert sites.serving() == "111"


@pytest.mark.parametrize("is_crash", [False, True])
def test_a_first_version_that_fails_stays_the_measure_of_the_account(sites, is_crash):
    sites.publish("2", replace(TERMS, loss_budget=0.5))
    sites.find(BETTER)
    sites.world.feed(sites.nodes[0], ModelFailed(model_key("m", "1"), "it has run out of memory", is_crash=is_crash))
    sites.follow()
    watched = sites.follow()
    assert (watched.budget.first, watched.budget.served, watched.previous.is_ready) == ("1", "2", False)
    assert sites.serving() == "211"
    if is_crash:
        assert model_key("m", "1") not in sites.nodes[0].site.site_models.items


def test_a_site_whose_own_version_does_not_load_takes_an_accepted_candidate(sites):
    assert not sites.follow().candidate.is_served_refused
    sites.world.feed(sites.nodes[0], ModelFailed(model_key("m", "1"), "a file is gone"))
    candidate = sites.follow().candidate
    assert candidate.is_served_refused
    sites.follow((candidate, BETTER))
    sites.world.run(60)
    assert sites.follow().serving == "m:2"
