"""Simulated clusters of ten sites under random faults, and mutants that must break a rule.

A broken rule is printed with its seed: ``python -m agent.simulation membership --seed N`` replays it.
"""

import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest
from membership_mutants import MUTANTS, SHOWN_BY

from agent.simulation.membership_chaos import Chaos, MembershipSeedResult, MembershipUnderTest, live
from tests.effort import portion

ROOT = Path(__file__).parents[2]
SEEDS, SEEDS_EACH = portion(2000, 250), 8
MUTANT_SEEDS = 1000

TRACES = """
from agent.simulation.membership_chaos import live
print([live(seed).trace for seed in range(1, 5)])
"""


@cache
def unchanged(seed: int) -> MembershipSeedResult:
    """The life of a cluster without a mutant, which several tests need."""
    return live(seed)


def test_sites_do_not_count_as_agreed_while_one_is_still_stopped():
    chaos = Chaos(1, sites=10, seconds=0.0, parts=MembershipUnderTest())
    chaos._begin()
    chaos.world.suspend(chaos.ids[1], 8)
    chaos._stands_still(chaos.ids[1], 8)
    assert chaos.world.has_converged()
    chaos._end()
    assert chaos.result.agreed_after_s >= 8


@pytest.mark.timeout(300)
@pytest.mark.parametrize("first", range(1, SEEDS + 1, SEEDS_EACH))
def test_clusters_keep_every_rule_and_agree_in_the_end(first: int) -> None:
    lives = [unchanged(seed) for seed in range(first, first + SEEDS_EACH)]
    broken = [ending for ending in lives if ending.broken]
    for ending in broken[:3]:
        sys.stdout.write("\n".join((f"seed {ending.seed}", *ending.account[-40:], "")))
    assert {ending.seed: ending.broken for ending in broken} == {}
    assert len({ending.trace for ending in lives}) == SEEDS_EACH, "no two seeds are alike"


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_breaks_a_rule_that_the_same_seed_keeps_without_it(name: str) -> None:
    for seed in (SHOWN_BY.get(name, 1), *range(1, MUTANT_SEEDS + 1)):
        if live(seed, parts=MUTANTS[name]).broken:
            assert not unchanged(seed).broken
            return
    pytest.fail(f"no rule is broken within {MUTANT_SEEDS} seeds")


def test_one_seed_gives_one_trace_whatever_the_hash_seed() -> None:
    environment = {**os.environ, "PYTHONHASHSEED": "1"}
    ran = subprocess.run(
        [sys.executable, "-c", TRACES], cwd=ROOT, env=environment, check=True, capture_output=True, text=True
    )
    assert ran.stdout.strip() == str([unchanged(seed).trace for seed in range(1, 5)])
