"""Simulated jobs with ``overlap``: early attempts are taken over, and a few sites evaluate each round."""

from dataclasses import replace
from itertools import pairwise

import pytest
from job_exchange_world import SMALL, ExchangeWorld

from agent.simulation.job_site import SharedData
from agent.wire.catalog_documents import ROUNDS_MAX

OVERLAP = replace(SMALL, overlap=0.2)
STEPS = SharedData((5000,) * 8, round_steps=40, speeds=(40.0,))
TIMED = SharedData((5000,) * 8, round_seconds=4.0)
SCENARIOS = {
    "own data": OVERLAP,
    "whole results": replace(OVERLAP, result_bits=32, update_bits=32, ranges=1),
    "steps": replace(OVERLAP, shared=STEPS),
    "seconds": replace(OVERLAP, shared=TIMED),
    "steps over three epochs": replace(OVERLAP, rounds=ROUNDS_MAX, shared=replace(STEPS, shards=(700, 900), passes=3)),
    "late updates": replace(OVERLAP, staleness_max=1, shared=replace(STEPS, shards=(700, 900))),
}


def evaluators(content):
    return {entry.site for entry in content.entries if entry.metrics}


@pytest.mark.parametrize("name", SCENARIOS)
def test_every_attempt_after_the_first_has_begun_early(name):
    """The leases of a timed round wait until the first has measured the sites' speeds."""
    world = ExchangeWorld(1, SCENARIOS[name])
    world.checked_rounds()
    first = 3 if name == "seconds" else 2
    later = sorted((site, train.round) for site, train in world.attempts if train.round >= first)
    assert len(later) >= 4 * OVERLAP.sites
    assert sorted(world.evidence.taken_over) == sorted(world.evidence.begun_early) == later


def test_overlap_shortens_rounds():
    took_ms = [
        sum(content.took_ms for content in ExchangeWorld(1, replace(OVERLAP, overlap=share)).checked_rounds())
        for share in (0.0, 0.5)
    ]
    assert took_ms[1] < 0.85 * took_ms[0]


def test_two_sites_in_turn_evaluate_each_round_of_a_shared_dataset():
    rounds = ExchangeWorld(1, SCENARIOS["steps"]).checked_rounds()
    assert [len(evaluators(content)) for content in rounds] == [2] * OVERLAP.rounds
    assert len(set().union(*map(evaluators, rounds))) == OVERLAP.sites


def test_every_site_evaluates_on_its_own_data():
    rounds = ExchangeWorld(1, OVERLAP).checked_rounds()
    assert {len(evaluators(content)) for content in rounds} == {OVERLAP.sites}


def test_the_job_stops_early_and_publishes_its_best_round():
    """The checks compare the last round and the model with the scores."""
    world = ExchangeWorld(1, replace(SCENARIOS["steps"], patience=2, rounds=30))
    rounds = world.checked_rounds()
    end = world.sites[0].machine.value
    assert end.best.round < len(rounds) < 30
    assert end.exported is not None


def test_a_round_knows_its_own_share_of_the_passes_although_the_next_is_leased_already():
    world = ExchangeWorld(1, SCENARIOS["steps over three epochs"])
    rounds = world.checked_rounds()
    planned = {train.round: train.passes_planned for _, train in world.attempts}
    for before, content in pairwise(rounds):
        assert planned[content.round] == pytest.approx(content.totals.passes - before.totals.passes, rel=0.05)
