"""Simulated jobs that are extended, also just as their last round is committed, or while they are paused."""

from dataclasses import replace
from random import Random

import job_scenarios
import pytest

from agent.logic.federation.rounds import aggregator
from agent.logic.federation.state.events import Extended, Paused
from agent.logic.federation.state.job_register_transitions import length_of
from agent.simulation.job_checks import chain
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import SharedData
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import JobWorld
from agent.wire.catalog_documents import JobLength
from tests.effort import portion

FAULTS = replace(job_scenarios.BAD, rounds=3, outer="momentum", train_mean_s=1.0)
CALM = replace(job_scenarios.CALM, rounds=3, outer="momentum", seconds=5.0)
SHARED = replace(FAULTS, rounds=500, shared=SharedData((60, 45, 80), passes=1, round_steps=4))
SCENARIOS = {
    "faults": FAULTS,
    "regions": replace(FAULTS, sites=12, regions=2, gone=0),
    "late updates": replace(FAULTS, staleness_max=2, sites_min=3),
    "secure sums": replace(CALM, secure_sum=True, sites_min=3),
    "epochs": SHARED,
    "small results": replace(FAULTS, result_bits=4, ranges=3, overlap=0.2),
    "epochs with overlap": replace(SHARED, result_bits=4, overlap=0.2),
}


class ExtendedWorld(JobWorld):
    """Only the committee hears of the extension, and a member that restarts has lost it."""

    has_asked = False

    def extend(self, within_s):
        self.has_asked = True
        length = JobLength(passes=2) if self.scenario.shared else JobLength(6)
        for site in self.sites:
            if site.id in self.job.committee:
                self.later(site, self.network.now + self.rng.uniform(0.0, within_s), Extended(length))

    @property
    def _rounds_expected(self):
        """The checks expect the length that the register has ever had."""
        for choice in self.evidence.chosen:
            length = length_of(self.job, choice.value)
            self.evidence.rounds = max(self.evidence.rounds, length.rounds)
            self.evidence.passes = max(self.evidence.passes, length.passes)
        return super()._rounds_expected


def run(seed, scenario, round_):
    """Extend the job when an aggregator begins to average ``round_``."""

    class Extending(SimulatedEffects):
        def work(self, site, effect):
            super().work(site, effect)
            if getattr(effect, "round", 0) >= round_ and effect.job.id == world.job.id and not world.has_asked:
                world.extend(within_s=world.rng.uniform(0.0, 0.6))

    world = ExtendedWorld(Random(seed), scenario, JobsUnderTest(effects=Extending))
    if scenario.secure_sum:
        world.network.call_at(0.5, world.extend, 1.0)
    report = world.run()
    return report, max(report.evidence.chosen, key=lambda choice: choice.ballot).value


@pytest.mark.parametrize("name", SCENARIOS)
def test_an_extension_outlives_aggregators_and_the_document(name):
    extended = 0
    for seed in range(portion(12, 4)):
        report, end = run(seed, SCENARIOS[name], 1)
        assert report.violations == [], seed
        extended += end.totals.passes == 2 if SCENARIOS[name].shared else end.round == 6
    assert extended


def test_either_the_extension_or_the_last_round_comes_first():
    ends = set()
    for seed in range(20):
        report, end = run(seed, CALM, 3)
        assert report.violations == [], seed
        ends.add((end.round, end.extension.rounds))
    assert ends == {(3, 0), (6, 6)}


@pytest.mark.parametrize("exchange", [{}, {"result_bits": 4, "ranges": 2, "overlap": 0.2}])
@pytest.mark.parametrize("length", [{"round_steps": 4}, {"round_seconds": 1.0}])
def test_a_paused_job_with_a_shared_dataset_counts_each_sample_once(length, exchange):
    data = SharedData((300, 450, 280), passes=1, **length)
    scenario = replace(CALM, rounds=500, seconds=60.0, shared=data, **exchange)
    for seed in range(portion(8, 4)):
        world = ExtendedWorld(Random(seed), scenario, JobsUnderTest())

        def tell(is_paused, world=world):
            for site in world.sites:
                world.later(site, world.network.now + world.rng.uniform(0.0, 0.5), Paused(is_paused))

        world.network.call_at(3.0, tell, True)
        world.network.call_at(10.0, world.extend, 1.0)
        world.network.call_at(50.0, tell, False)
        report = world.run()
        assert report.violations == [], seed
        rounds = [content for _, (_, content) in sorted(chain(report.evidence)[0].items())]
        assert rounds[-1].totals.passes == 2
        assert max(content.took_ms for content in rounds) < 40_000


def test_without_the_guard_a_last_round_overrules_a_confirmed_extension(monkeypatch):
    monkeypatch.setattr(aggregator, "unless_extended", lambda change, _: change)
    ends = (run(seed, replace(CALM, patience_s=30.0), 3)[1] for seed in range(20))
    assert any((end.round, end.extension.rounds) == (3, 6) for end in ends)
