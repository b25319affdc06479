"""A copy of examples/factory runs its whole story, in which it checks the new version against the first model."""

import os
import re
import subprocess

import pytest
from daemon_cluster import ROOT
from example_copies import copy_examples

from tests import mosquitto


@pytest.mark.process
@pytest.mark.timeout(900)
def test_two_plants_learn_from_their_maintenance_logs(tmp_path):
    forked = copy_examples(tmp_path, "factory")
    command = [forked, tmp_path / "factory/run.py", "--short", "--exit", "--cache", ROOT / ".cache/factory"]
    path = {"PATH": f"{mosquitto.program('mosquitto').parent}:{os.environ['PATH']}"}
    environment = os.environ | mosquitto.ENVIRONMENT | path
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-4000:]
    assert done.stdout.count("Labelled 45 readings of machines from 5 lines") == 4
    assert re.findall(r"(\d+) readings have become samples", done.stdout) == ["316", "336", "336", "336"]
    assert re.search(r"Version condition-\S+ found \d of 5 failures", done.stdout)
    assert "Accepted condition:" in done.stdout
    assert re.search(r"linz: .*reactor-2 .*pressure", done.stdout)
