"""Simulated jobs under random faults, judged by independent rules.

A broken rule is told with its seed: ``python -m agent.simulation chaos --seed N --runs 1`` replays it.
"""

import os
import subprocess
import sys
from argparse import ArgumentParser
from pathlib import Path

import pytest

from agent.simulation.job_chaos import add_arguments, live, live_all, run, scenario_of, totals_of
from tests.effort import PROVES

ROOT = Path(__file__).parents[2]
SEEDS = range(1, 501) if PROVES else range(88, 97)
"""These nine have a job of every kind."""

TRACES = """
from agent.simulation.job_chaos import live
print([live(seed).trace for seed in (1, 2)])
"""


@pytest.mark.timeout(600)
def test_jobs_keep_every_rule_and_end_in_trouble_of_every_kind() -> None:
    lives = live_all(SEEDS)
    assert {ending.seed: ending.broken for ending in lives if ending.broken} == {}
    assert len({ending.trace for ending in lives}) == len(SEEDS), "no two seeds are alike"
    totals = totals_of(lives)
    assert totals["epochs"] > totals["jobs"] * 2, "aggregators died"
    assert totals["members replaced"] > len(SEEDS) / 10
    assert 0 < totals["cancelled"] < len(SEEDS) / 5
    scenarios = [scenario_of(seed) for seed in SEEDS]
    assert {scenario.committee for scenario in scenarios} == {1, 3, 5}
    assert any(scenario.gone for scenario in scenarios)
    assert sum(scenario.recover for scenario in scenarios) >= len(SEEDS) / 50
    assert sum(scenario.correction == "scaffold" for scenario in scenarios) >= len(SEEDS) / 50
    assert sum(scenario.ranges > 1 for scenario in scenarios) > len(SEEDS) / 10
    for ending, scenario in zip(lives, scenarios, strict=True):
        assert ending.is_cancelled or ending.rounds == ending.counted == scenario.rounds


def test_a_seed_gives_the_same_job_in_any_process() -> None:
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    ran = subprocess.run(
        [sys.executable, "-c", TRACES], cwd=ROOT, env=environment, check=True, capture_output=True, text=True
    )
    assert ran.stdout.strip() == str([live(seed).trace for seed in (1, 2)])


def test_the_command_replays_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    parser = ArgumentParser()
    add_arguments(parser)
    assert run(parser.parse_args(["--seed", "3", "--runs", "2"])) == 0
    assert "2 of 2 seeds are good" in capsys.readouterr().out
