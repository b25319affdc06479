"""Simulated jobs with their own code, which one site has at first and each operator approves later."""

from dataclasses import replace
from random import Random

import pytest

from agent.simulation.job_fleet import JobsUnderTest
from agent.simulation.job_site import JobScenario
from agent.simulation.job_world import JobWorld, simulate
from tests.effort import portion

OWN = JobScenario(has_code=True, gone=0, sites=8, rounds=4, seconds=40.0)


@pytest.mark.parametrize("seed", range(portion(6, 3)))
def test_a_job_ends_though_its_code_is_approved_late(seed):
    report = simulate(seed, OWN)
    assert report.violations == []
    assert report.rounds == 4


def test_more_sites_have_the_code_than_are_asked_at_once():
    report = simulate(1, replace(OWN, sites=40, kills=0, fault_every_s=1e9, late=0.0))
    assert report.violations == []


CALM = replace(
    OWN, kills=0, fault_every_s=1e9, late=0.0, work_failure=0.0, attempt_failure=0.0, idle_sites=0.0, seconds=10.0
)


@pytest.mark.parametrize("fault", ["code", "site"])
@pytest.mark.parametrize("seed", range(portion(3, 3)))
def test_a_job_whose_code_or_data_fail_at_every_site_ends_within_seconds(seed, fault):
    report = simulate(seed, replace(CALM, sites=5, has_code=False, faulty_code=5, fault=fault))
    assert report.violations == []
    assert report.rounds == 0
    assert report.finished_at is not None
    assert report.finished_at < 20.0


@pytest.mark.parametrize("seed", range(portion(3, 3)))
def test_a_job_whose_code_fails_at_most_sites_is_trained_by_the_others(seed):
    report = simulate(seed, replace(CALM, sites=6, has_code=False, faulty_code=4))
    assert report.violations == []
    assert report.rounds == 4


@pytest.mark.parametrize("seed", range(portion(3, 3)))
def test_a_job_fails_and_says_why_when_its_regions_have_given_up(seed):
    stuck = replace(CALM, sites=6, regions=2, has_loners=False, has_code=False, faulty_code=5)
    world = JobWorld(Random(seed), replace(stuck, seconds=90.0, secure_sum=True), JobsUnderTest())
    world.run()
    values = [site.site_jobs.machines[world.job.id].value for site in world.sites]
    assert {state.state for state in values} == {"failed"}
    assert "in region" in values[0].reason
    assert "0, 2, 4 gave up (it failed)" in values[0].reason
