"""A year in an hour: eight real sites behind NAT use everything at once, through faults, while their clocks jump.

``year_plan`` turns a seed into steps of ``year_actions`` and ``year_faults``. ``year_run`` carries them out under
``year_traffic``, and gives ``year_observations`` to ``year_checks``. A smaller fleet also suffers ``year_losses``,
and must keep its ``year_stakes``. See docs/contribute.md for seeds and lengths.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from daemon_cluster import ROOT
from nat_networks import NEEDS_ROUTERS
from year_machines import isolated
from year_plan import STEPS_MIN

from tests import mosquitto

pytestmark = NEEDS_ROUTERS

HERE = Path(__file__).parent
SEEDS = [int(seed) for seed in os.environ.get("ATOLL_YEAR_SEEDS", "1").split(",")]
STEP_DAYS = 13
"""Each step needs a renewal of the certificates, which last 14 days."""
STEPS = int(os.environ.get("ATOLL_YEAR_STEPS", 365 // STEP_DAYS + 1))


def check_run(folder: Path, seed: int, steps: int, hubs: int = 2) -> None:
    mosquitto.program("mosquitto")  # the run has no network to fetch it
    # The run forks its sites from servers of its own, which have its clock.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ATOLL_PRELOADED")}
    environment["PYTHONPATH"] = f"{ROOT}:{HERE.parent}"
    words = [sys.executable, HERE / "year_run.py", folder, str(seed), str(steps), str(STEP_DAYS), str(hubs)]
    subprocess.run([*isolated(folder), *words], cwd=ROOT, env=environment, check=True)
    violations = json.loads((folder / "violations.json").read_text())
    assert not violations, "\n".join([f"seed {seed}, {steps} steps; the logs are in {folder}", *violations])


@pytest.mark.timeout(1800)
def test_each_action_and_fault_once(tmp_path):
    check_run(tmp_path, 0, STEPS_MIN)


@pytest.mark.timeout(1200)
def test_a_fleet_with_one_hub_recovers_from_dead_disks_and_a_damaged_database(tmp_path):
    check_run(tmp_path, 0, 1, hubs=1)


@pytest.mark.prove
@pytest.mark.timeout(600 + STEPS * 600)
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("hubs", [2, 1])
def test_a_whole_year(tmp_path, seed, hubs):
    check_run(tmp_path, seed, STEPS, hubs)
