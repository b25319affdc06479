"""Simulated standing jobs."""

from dataclasses import replace
from functools import partial
from random import Random

import job_scenarios
import pytest

from agent.logic.federation.rounds.aggregator import OPENING_SOUGHT_S
from agent.logic.federation.rounds.publication_check import LACKS_SERVED_METRICS
from agent.logic.federation.state.events import AttemptEnded, BlobStored, Export, ForgetBlob, RowsCounted, WorkFailed
from agent.logic.federation.state.job_register_transitions import ServedVersion
from agent.simulation import job_fleet
from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site_effects import SimulatedContext, SimulatedEffects
from agent.simulation.job_world import JobWorld, simulate
from agent.wire.boosted_trees import Trees
from agent.wire.catalog_documents import Job, Repeat
from tests.effort import portion

BAD = replace(job_scenarios.BAD, rounds=2, repeat=Repeat(2, 0.0, 3), train_mean_s=0.5, seconds=60.0, patience_s=3000.0)
SCENARIOS = {
    "faults": replace(BAD, outer="momentum", has_code=True),
    "secure sums": replace(BAD, secure_sum=True, sites_min=3, poison=0),
    "sampling": replace(BAD, sites=12, sites_per_round=3),
    "late updates": replace(BAD, staleness_max=2),
    "new members": replace(BAD, sites=10, turnover=2, gone=0),
    "small results": replace(BAD, outer="momentum", result_bits=4, ranges=3),
}


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", range(portion(20, 20)))
def test_every_cycle_publishes_once_despite_faults(name, seed):
    report = simulate(seed, SCENARIOS[name])
    assert report.violations == []
    end = max(report.evidence.chosen, key=lambda choice: choice.ballot).value
    assert [(version.cycle, version.round) for version in end.cycle.versions] == [(1, 2), (2, 4), (3, 6)]


class Standing:
    """Six sites without faults, whose counts a test sets; ``rows`` has each site's for a cycle."""

    def __init__(self, hours_min=0.0, cycles_max=99, **scenario):
        self.failing_rounds = self.failing_exports = ()
        self.rows, self.spent, self.counts = {1: 10}, set(), 0
        outer = self

        class Counting(SimulatedEffects):
            def train(self, site, effect):
                if site.index and effect.round in outer.failing_rounds:
                    ended = AttemptEnded(effect.round, "no loss", "no loss", cause="code")
                    outer.world.later(site, outer.world.network.now + 0.1, ended)
                else:
                    super().train(site, effect)

            def work(self, site, effect):
                if isinstance(effect, Export) and site.machine.cycle.number in outer.failing_exports:
                    failed = WorkFailed(effect.token, "no number", (), "code")
                    outer.world.later(site, outer.world.network.now + 0.1, failed)
                else:
                    super().work(site, effect)

            def new_rows(self, site, cycle):
                outer.counts += 1
                if site.index in outer.spent:
                    return RowsCounted(cycle, 0, "its budget is 3", is_spent=True)
                return RowsCounted(cycle, outer.rows.get(cycle, 0))

        calm = replace(job_scenarios.CALM, sites=6, rounds=1, idle_sites=0.0, repeat=Repeat(40, hours_min, cycles_max))
        self.world = JobWorld(Random(1), replace(calm, **scenario), JobsUnderTest(effects=Counting))
        for site in self.world.sites:
            self.world.start(site)

    def after(self, seconds):
        """The state and the last published cycle, on which all living sites must agree."""
        self.world.network.run_until(self.world.network.now + seconds)
        values = [site.machine.value for site in self.world.sites if site.is_up]
        self.value = values[0]
        (found,) = {(state.state, max((v.cycle for v in state.cycle.versions), default=0)) for state in values}
        return found


def test_a_cycle_waits_for_enough_rows_and_outlives_its_aggregator():
    job = Standing()
    job.rows[2] = 6
    assert job.after(100) == ("resting", 1)
    job.world.crash(next(site for site in job.world.sites if site.id == job.value.aggregator))
    assert job.after(100) == ("resting", 1)
    job.rows[2] = 8
    assert job.after(100) == ("resting", 2)


def test_no_site_counts_before_hours_min_and_the_rest_takes_few_calls(monkeypatch):
    monkeypatch.setattr("agent.logic.election.committee_selection.SIZES", (3,))  # the limit is for a committee of three
    job = Standing(hours_min=1.0)
    job.rows[2] = 10
    job.after(100)
    counts, asks = job.counts, job.world.asks
    assert job.after(3400) == ("resting", 1)
    assert job.counts == counts
    assert (job.world.asks - asks) / 6 / (3400 / 60) < 5, "calls of a site in a minute"
    assert job.after(300) == ("resting", 2)


def test_many_cycles_are_checked_and_only_the_last_versions_are_kept():
    job = Standing()
    job.rows = dict.fromkeys(range(16), 10)
    assert job.after(600) == ("resting", 15)
    assert [version.cycle for version in job.value.cycle.versions] == [12, 13, 14, 15]


def test_the_job_ends_with_a_reason_once_too_few_sites_have_a_budget():
    job = Standing()
    job.after(100)
    job.spent = {0, 1, 2, 3}
    job.world.sites[4].is_idle = True  # as while it is too hot
    assert job.after(100) == ("resting", 1)
    job.spent.add(4)
    job.world.sites[4].is_idle = False
    assert job.after(100) == ("finished", 1)
    assert job.value.reason == "the privacy budget covers no further cycle at 5 of 6 sites: its budget is 3"


def test_a_resting_job_lets_another_job_make_the_same_first_parameters():
    job = Standing()
    job.rows[2] = 10
    assert job.after(200) == ("resting", 2)
    first = next(chosen.value.parameters for chosen in job.world.evidence.chosen if chosen.value.parameters)
    for site in job.world.sites:
        tries = [site.machine.step(BlobStored(first), job.world.network.now) for _ in range(2)]
        assert ForgetBlob(first) not in tries[1]


@pytest.mark.parametrize("scenario", [{}, {"secure_sum": True, "sites_min": 3}, {"staleness_max": 2}])
def test_a_failed_cycle_is_tried_again_without_new_rows_and_does_not_count_as_the_last(scenario):
    job = Standing(cycles_max=1, **scenario)
    job.failing_rounds = {1}
    assert job.after(300) == ("finished", 2)


def test_a_cycle_that_no_site_can_begin_leaves_the_job_resting():
    job = Standing(faulty_code=6, fault="code")
    assert job.after(600) == ("resting", 0)
    assert "has failed" in job.value.reason


def test_a_failed_cycle_gives_up_what_its_earlier_rounds_have_learned():
    job = Standing(hours_min=0.2, rounds=4, outer="momentum")
    assert job.after(300) == ("resting", 1)
    good, job.rows[2], job.failing_rounds = job.value.parameters, 10, {8}
    assert job.after(900) == ("resting", 1)
    assert (job.value.round, job.value.parameters, job.value.carried) == (8, good, None)
    job.world.crash(next(site for site in job.world.sites if site.id == job.value.aggregator))
    assert job.after(900) == ("resting", 3)


def test_cycles_that_keep_failing_need_changed_rows_and_become_rare():
    job = Standing()
    job.failing_rounds = range(99)
    job.after(600)
    assert job.value.cycle.number == 2
    job.rows = dict.fromkeys(range(99), 1)
    job.after(2000)
    assert 4 < job.value.cycle.number < 10


def test_a_cycle_that_cannot_export_does_not_count_as_the_last():
    job = Standing(cycles_max=1)
    job.failing_exports = {1}
    assert job.after(300) == ("resting", 0)
    assert job.world.sites[0].machine.has_failed_cycle
    job.rows[2] = 10
    assert job.after(300) == ("finished", 2)


def test_a_failed_cycle_ends_a_long_job_only_if_another_does_not_fit():
    job = Standing(cycles_max=1, rounds=6000)
    job.failing_rounds = {1, 2}
    assert job.after(200) == ("resting", 0)


def test_a_job_with_secure_sums_keeps_its_last_result_but_never_trains_from_it_again():
    job = Standing(hours_min=0.2, rounds=3, secure_sum=True, sites_min=3)
    assert job.after(300) == ("resting", 1)
    result, job.rows[2], job.failing_rounds = job.value.parameters, 10, {5}
    assert job.after(900) == ("resting", 1)
    assert job.value.cycle.fallback == result != job.value.parameters
    assert job.after(900) == ("resting", 3)


@pytest.mark.parametrize("rounds", [1, 12])
def test_a_worse_cycle_is_held_back_and_the_next_starts_from_the_served_model_at_any_aggregator(rounds):
    job = Standing(is_gated=True, rounds=rounds)
    job.after(300)
    served = job.value.parameters
    held_back = 0
    for cycle in range(2, 8):
        job.rows[cycle] = 10
        state, version = job.after(300)
        value = job.value
        assert (state, value.cycle.number, value.cycle.fallback) == ("resting", cycle, served)
        assert value.is_held_back == (version < cycle)
        loss = (served[0] - value.parameters[0]) / 257  # see ``metrics_of``
        if value.is_held_back:
            assert loss > 0.02
            held_back += 1
            aggregator = job.world.sites[job.world.index[value.aggregator]]
            job.world.crash(aggregator)
            job.after(60)
            job.world.start(aggregator)
        else:
            assert loss < 0.15
            served = value.parameters
    assert held_back


def test_no_forest_replaces_a_far_better_one_although_each_cycle_begins_anew(monkeypatch):
    trees = Trees("y", ("x",), depth=2, bins=16, leaf_rows_min=1, l2=1.0)
    monkeypatch.setattr(job_fleet, "Job", partial(Job, trees=trees))
    job = Standing(is_gated=True)
    job.after(300)
    served = job.value.parameters
    held_back = 0
    for cycle in range(2, 14):
        job.rows[cycle] = 10
        _, version = job.after(300)
        assert job.value.cycle.number == cycle
        if version < cycle:
            assert "worse than the served version" in job.value.reason
            held_back += 1
        else:
            assert (served[0] - job.value.parameters[0]) / 257 < 0.15  # see ``metrics_of``
            served = job.value.parameters
    assert 0 < held_back < 12


@pytest.mark.parametrize(("is_read", "versions"), [(True, 1), (False, 0)])
def test_the_aggregator_waits_to_read_the_job_of_the_served_version_but_not_for_ever(monkeypatch, is_read, versions):
    unread = True

    def find_served(_context, new):
        metrics = () if unread else (("score", 0.0), ("holdout", 500.0))
        return ServedVersion(replace(new, id="earlier"), metrics, is_unread=unread)

    monkeypatch.setattr(SimulatedContext, "find_served", find_served)
    job = Standing(is_gated=True)
    assert job.after(OPENING_SOUGHT_S - 10) == ("exporting", 0)
    unread = not is_read
    assert job.after(OPENING_SOUGHT_S) == ("resting", versions)
    assert (LACKS_SERVED_METRICS in job.value.reason) != is_read


def test_with_secure_sums_no_cycle_replaces_a_better_version_although_none_starts_from_it():
    job = Standing(is_gated=True, rounds=2, patience=2, secure_sum=True, sites_min=3)
    job.after(300)
    served = job.value.best.parameters
    held_back = 0
    for cycle in range(2, 14):
        job.rows[cycle] = 10
        _, version = job.after(300)
        assert job.value.cycle.number == cycle
        if version < cycle:
            held_back += 1
        else:
            assert (served[0] - job.value.best.parameters[0]) / 257 < 0.15  # see ``metrics_of``
            served = job.value.best.parameters
    assert 0 < held_back < 12
