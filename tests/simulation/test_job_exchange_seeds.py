"""Simulated jobs with ``result_bits`` and ``overlap`` under random faults.

``python -m agent.simulation chaos --small --seed N --runs 1`` replays a seed; ``--shared`` adds a shared dataset.
"""

from dataclasses import replace

import job_scenarios
import pytest

from agent.simulation.job_chaos import live
from agent.simulation.job_site import SharedData
from agent.simulation.job_world import simulate
from tests.effort import portion

BAD = replace(job_scenarios.BAD, update_bits=4, result_bits=4, ranges=3, overlap=0.2, outer="momentum")
STEPS = SharedData((300,) * 10, round_steps=10)
SCENARIOS = {
    "groups": replace(BAD, sites=40, rounds=2, ranges=1, late=0.0, idle_sites=0.0, fault_every_s=6.0),
    "early stopping": replace(BAD, rounds=12, patience=2),
    "early stopping on shared data": replace(BAD, rounds=12, patience=2, shared=STEPS),
    "the same job twice": replace(BAD, again=True),
    "own code": replace(BAD, has_code=True),
    "a hub": replace(BAD, hub="committee", committee=1, gone=0, patience_s=1500.0),
}


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("seed", range(1, portion(300, 50) + 1))
def test_jobs_keep_every_rule_whatever_fails(seed, is_shared):
    assert live(seed, is_shared=is_shared, is_small=True).broken == ()


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", range(portion(20, 20)))
def test_other_kinds_of_jobs_keep_every_rule(name, seed):
    assert simulate(seed, SCENARIOS[name]).violations == []
