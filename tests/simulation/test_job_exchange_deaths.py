"""Simulated jobs with ``result_bits`` and ``overlap``, in which one site dies at each step of a round."""

from collections import Counter
from dataclasses import replace

import pytest
from job_exchange_world import SMALL, ExchangeWorld

from agent.logic.federation.state import events
from agent.simulation.job_site import SharedData
from tests.effort import PROVES, only_first

ROUND = 2
BASE = replace(SMALL, sites=5, rounds=4, ranges=2, overlap=0.2, publish="")
SCENARIOS = {
    "own data": BASE,
    "shared data": replace(BASE, shared=SharedData((3000,) * 5, round_steps=30, speeds=(40.0,))),
    "timed rounds": replace(BASE, ranges=1, shared=SharedData((3000,) * 5, round_seconds=3.0)),
}
DEATHS = [
    ("timed rounds", "aggregator"),
    ("shared data", "aggregator"),
    ("shared data", "owner"),
    ("own data", "trainer"),
    ("own data", "aggregator"),
    ("own data", "owner"),
    ("shared data", "trainer"),
    ("timed rounds", "trainer"),
]


class DyingWorld(ExchangeWorld):
    """Notes the steps of each site in ``ROUND``, and kills ``victim`` before its step number ``step``."""

    def __init__(self, seed, scenario, victim=None, step=None, back_after_s=None):
        super().__init__(seed, scenario)
        self.steps = {site.index: [] for site in self.sites}
        self._death, self._back_after_s = (victim, step), back_after_s

    def _perform(self, site, effect):
        rounds = [train.round for index, train in self.attempts if index == site.index]
        is_step = not isinstance(effect, events.Progressed | events.Label | events.ForgetBlob)
        if is_step and rounds and rounds[-1] == ROUND and site.boot_epoch == 1:
            steps = self.steps[site.index]
            if (site.index, len(steps)) == self._death:
                self._kill(site)
                return
            carried = getattr(effect, "message", None) or getattr(effect, "reply", None)
            steps.append((type(effect).__name__, type(carried).__name__, bool(getattr(carried, "result", None))))
        super()._perform(site, effect)

    def _kill(self, site):
        if self._back_after_s is None:
            self._destroy(site)
        else:
            self.leave(site)
            self.network.call_at(self.network.now + self._back_after_s, self.come_back, site)


def find_victim(world, content, role):
    aggregator = world.index[content.aggregator]
    owners = {world.index[part.site] for part in content.result.ranges}
    others = [site.index for site in world.sites if site.index != aggregator]
    if role == "aggregator":
        return aggregator
    return next(index for index in others if (index in owners) == (role == "owner"))


def choose_steps(steps):
    """Every step in ``make prove``; otherwise the first of each kind."""
    return range(len(steps)) if PROVES else sorted({steps.index(step) for step in steps})


@pytest.mark.timeout(300)
@pytest.mark.parametrize("back_after_s", [None, 4.0])
@pytest.mark.parametrize(("name", "role"), only_first(4, DEATHS))
def test_a_death_at_any_step_costs_no_full_fetch_and_no_other_sites_training(name, role, back_after_s):
    undisturbed = DyingWorld(1, SCENARIOS[name])
    victim = find_victim(undisturbed, undisturbed.checked_rounds()[ROUND - 1], role)
    steps = undisturbed.steps[victim]
    assert {"Offer", "Keep"} & {message for _, message, _ in steps}
    assert "ApplyResult" in {effect for effect, _, _ in steps}
    for step in choose_steps(steps):
        world = DyingWorld(1, SCENARIOS[name], victim, step, back_after_s)
        rounds = world.checked_rounds()
        assert world.sites[victim].is_gone or world.sites[victim].boot_epoch > 1
        assert not world.full_fetches(), step
        counted = {world.index[entry.site] for entry in rounds[ROUND - 1].entries}
        assert counted | {victim} == {site.index for site in world.sites}, step
        attempts = Counter((site, train.round) for site, train in world.attempts if site != victim)
        assert set(attempts.values()) == {1}, step
        dropped = set(world.evidence.begun_early) - set(world.evidence.taken_over)
        assert {site for site, _ in dropped} <= {victim}, step
        evaluating = Counter(train.round for _, train in world.attempts if train.evaluates)
        assert min(evaluating[content.round] for content in rounds) >= 2, step
