"""Scenarios that several tests of simulated jobs share, and the search for a seed that shows a mutant."""

from collections.abc import Iterable
from dataclasses import replace

from agent.simulation.job_site import JobScenario
from agent.simulation.job_world import simulate

CALM = JobScenario(
    fault_every_s=1e9,
    kills=0,
    gone=0,
    loss=0,
    duplicate=0,
    fetch_failure=0,
    attempt_failure=0,
    poison=0,
    work_failure=0,
)
BAD = JobScenario(fault_every_s=1.5, kills=6, seconds=40.0)
LATE = replace(BAD, staleness_max=2, outer="momentum", rounds=6, sites_min=3, train_mean_s=4.0)
SEEDS = range(1, 41)


def first_violations(
    scenario: JobScenario = BAD, saying: str = "", seeds: Iterable[int] = SEEDS, first: int = 1
) -> list[str]:
    """Violations of the first seed that has any; ``first`` is known to have some, so it is tried before the others."""
    for seed in dict.fromkeys((first, *seeds)):
        found = [violation for violation in simulate(seed, scenario).violations if saying in violation]
        if found:
            return found
    return []
