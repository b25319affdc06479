"""Simulated jobs that stop early, or only evaluate."""

from dataclasses import replace
from random import Random

import job_scenarios
import pytest

from agent.logic.federation.rounds import aggregator
from agent.logic.federation.state import events
from agent.simulation.job_checks import chain
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario, JobSite
from agent.simulation.job_site_effects import SimulatedEffects
from agent.simulation.job_world import JobReport, JobWorld, simulate
from tests.effort import portion

STOPS = replace(job_scenarios.BAD, rounds=30, patience=2, outer="momentum", train_mean_s=1.0)
CALM = replace(job_scenarios.CALM, rounds=30, patience=2, late=0.0, idle_sites=0.0, seconds=5.0)
EVALUATES = replace(job_scenarios.BAD, rounds=1, evaluate_only=True, has_code=True, publish="", gone=0, sites_min=4)
SCENARIOS = {
    "faults": STOPS,
    "regions": replace(STOPS, sites=12, regions=2, gone=0),
    "sampling": replace(STOPS, sites=12, sites_per_round=3),
    "late updates": replace(STOPS, staleness_max=2, sites_min=3, train_mean_s=3.0),
    "new members": replace(STOPS, sites=10, turnover=2, gone=0),
}


def end_of(report: JobReport):
    assert report.violations == []
    return max(report.evidence.chosen, key=lambda choice: choice.ballot).value


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", range(portion(12, 12)))
def test_a_job_stops_when_it_has_to_and_publishes_its_best_round(name: str, seed: int):
    end = end_of(simulate(seed, SCENARIOS[name]))
    assert end.round < STOPS.rounds
    assert end.exported is not None


def test_sites_in_regions_train_with_the_number_of_the_whole_jobs_round():
    asked = []

    class Noting(SimulatedEffects):
        def train(self, site: JobSite, effect: events.Train) -> None:
            asked.append(effect)
            super().train(site, effect)

    world = JobWorld(
        Random(3), replace(CALM, sites=9, regions=2, patience=0, rounds=8, seconds=40.0), JobsUnderTest(effects=Noting)
    )
    for site in world.sites[::3]:  # a region that misses rounds counts fewer of its own
        world.network.call_at(1.0, world.crash, site)
        world.network.call_at(12.0, world.start, site)
    report = world.run()
    numbers = {content.base: number for number, (_, content) in chain(report.evidence)[0].items()}
    assert all((request.whole_round or request.round) == numbers[request.base] for request in asked)
    assert any(request.whole_round not in (0, request.round) for request in asked)


class Dying(SimulatedEffects):
    """The first site that exports is killed."""

    has_killed = False

    def work(self, site: JobSite, effect: events.Work) -> None:
        super().work(site, effect)
        if isinstance(effect, events.Export) and not self.has_killed:
            self.has_killed, site.kill_after = True, 1


@pytest.mark.parametrize("seed", range(portion(6)))
def test_a_successor_publishes_the_best_round_and_trains_no_further(seed: int):
    report = JobWorld(Random(seed), CALM, JobsUnderTest(effects=Dying)).run()
    end = end_of(report)
    stop = next(chosen.value for chosen in report.evidence.chosen if chosen.value.state == "exporting")
    assert (end.state, end.round) == ("finished", stop.round)
    assert end.epoch > stop.epoch


def test_a_committee_of_sites_that_refuse_the_job_only_votes():
    """So do sites of 0.1, and they read every value, since it has no new field."""
    world = JobWorld(Random(1), CALM, JobsUnderTest())
    for site in world.sites:
        site.is_idle = site.id in world.job.committee
    end = end_of(world.run())
    assert end.aggregator not in world.job.committee
    assert end.round < CALM.rounds


class Losing(SimulatedEffects):
    """The best round's parameters vanish from all disks while the sites evaluate the last ones."""

    def evaluate(self, site: JobSite, effect: events.Evaluate | events.Check) -> None:
        for member in self._fleet.sites:
            member.blobs.discard(site.machine.value.best.parameters)
        super().evaluate(site, effect)


def test_a_job_whose_best_parameters_are_lost_ends_and_says_so():
    scenario = replace(CALM, patience_s=1000.0)
    worlds = (JobWorld(Random(n), scenario, JobsUnderTest(effects=Losing)) for n in range(5))
    # The last round may turn out to be the best.
    end = next(one for world in worlds if (one := end_of(world.run())).exported is None)
    assert "no living site has the parameters of the best round" in end.reason


@pytest.mark.parametrize(
    ("name", "mutant", "saying"),
    [
        ("has_stalled", lambda *_: False, "had to stop after"),
        ("has_stalled", lambda _job, best, *_: best is not None, "had to stop after"),
        ("result_of", lambda _job, _best, last: last, "not that of the best round"),
    ],
)
def test_the_checks_notice_a_wrong_stop_or_result(monkeypatch, name, mutant, saying):
    monkeypatch.setattr(aggregator, name, mutant)
    assert job_scenarios.first_violations(replace(CALM, rounds=12), saying, range(1, 6))


@pytest.mark.parametrize("scenario", [EVALUATES, replace(EVALUATES, sites=12, sites_per_round=5)])
@pytest.mark.parametrize("seed", range(portion(10)))
def test_an_evaluation_waits_for_enough_sites_and_ends_with_its_round(scenario: JobScenario, seed: int):
    report = simulate(seed, scenario)
    end, (_, content) = end_of(report), chain(report.evidence)[0][1]
    assert (end.state, end.parameters) == ("finished", content.base)
    assert len(content.entries) >= scenario.sites_min
    assert "exporting" not in {chosen.value.state for chosen in report.evidence.chosen}
