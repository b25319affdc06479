"""The deployment in examples/shops, which compares its own results with the true counts."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from daemon_cluster import ROOT
from preloaded import preloaded

from tests.cameras import vtest

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]


@pytest.fixture
def examples(tmp_path):
    """A copy whose sites and commands are forked, which saves the time for their imports."""
    preloaded(for_sites=True)
    copy, atoll = shutil.copytree(ROOT / "examples", tmp_path / "examples"), tmp_path / "atoll"
    atoll.write_text(f'#!/bin/sh\nexec {sys.executable} -S -E {ROOT}/tests/process/preloaded_command.py "$@"\n')
    atoll.chmod(0o755)
    with (copy / "local_fleet.py").open("a") as file:
        file.write(f"ATOLL = {str(atoll)!r}\n")
    return copy


@pytest.mark.parametrize("options", [["--short"], pytest.param([], marks=pytest.mark.prove)], ids=["short", "full"])
def test_shops_count_right_despite_a_dark_camera_a_dead_one_and_a_new_hub(examples, options):
    command = [sys.executable, "shops/run.py", "--video", vtest(), *options]
    with subprocess.Popen(command, cwd=examples, stdout=subprocess.PIPE, text=True) as run:
        try:
            for line in run.stdout:
                sys.stdout.write(line)
                if config := line.partition("atoll ui --config ")[2].strip():
                    break
            else:
                pytest.fail("the example has ended before it opened the web UI")
            sites = psutil.Process(run.pid).children()
        finally:
            run.send_signal(signal.SIGTERM)  # handled like Ctrl-C, which a background job ignores
    assert run.returncode == 0
    assert [site.is_running() for site in sites] == [False] * (3 if options else 4)
    assert not Path(config).exists()
