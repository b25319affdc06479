"""Simulated jobs end although regions are cut off, majorities are lost, or sites miss a recovery."""

from dataclasses import replace

import pytest
from job_scenarios import BAD

from agent.simulation.job_world import simulate
from tests.effort import portion

BOTH = replace(
    BAD,
    sites=8,
    regions=2,
    has_loners=False,
    sites_min=2,
    rounds=5,
    idle_sites=0.0,
    poison=0.0,
    gone=0,
    staleness_max=2,
    local_rounds_max=3,
)
FAST = replace(BOTH, train_mean_s=0.3, seconds=120.0, kills=2, fault_every_s=3.0, local_rounds_max=6, staleness_max=4)
LOST = replace(
    BAD,
    sites=10,
    gone=0,
    recover=True,
    seconds=60.0,
    staleness_max=2,
    sites_min=2,
    rounds=10,
    loss=0.0,
    fetch_failure=0.4,
)


@pytest.mark.parametrize("seed", [5, 7, 26])
def test_two_regions_that_are_cut_off_now_and_then_end_their_job(seed: int) -> None:
    assert simulate(seed, FAST).violations == []


def test_with_one_local_round_the_same_seeds_end() -> None:
    """The control: the case above needs a second local round."""
    for seed in (5, 7, 26)[: portion(3, 3)]:
        assert simulate(seed, replace(FAST, local_rounds_max=1)).violations == []


def test_a_majority_that_is_lost_with_the_newest_parameters_is_recovered_from() -> None:
    assert simulate(70, LOST).violations == []


@pytest.mark.parametrize("seed", [15, 30])
def test_who_was_away_during_a_recovery_learns_the_end_from_tombstones(seed: int) -> None:
    lost = replace(BAD, sites=10, gone=0, recover=True, seconds=60.0, staleness_max=2, rounds=3, jobs_kept=0)
    assert simulate(seed, lost).violations == []
