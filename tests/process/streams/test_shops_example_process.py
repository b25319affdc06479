"""The deployment in examples/shops, which compares its own results with the true counts."""

import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from example_copies import copy_examples

from tests.cameras import vtest

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800)]


def find_sites(folder):
    processes = psutil.process_iter(["cmdline"])
    return [process for process in processes if f"run --config {folder}/" in " ".join(process.info["cmdline"] or ())]


@pytest.mark.parametrize("options", [["--short"], pytest.param([], marks=pytest.mark.prove)], ids=["short", "full"])
def test_shops_count_right_despite_a_dark_camera_a_dead_one_and_a_new_hub(tmp_path, options):
    forked = copy_examples(tmp_path, "shops", "people", "retraining")
    command = [forked, tmp_path / "shops/run.py", "--video", vtest(), *options]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as run:
        try:
            for line in run.stdout:
                sys.stdout.write(line)
                if config := line.partition("atoll ui --config ")[2].strip():
                    break
            else:
                pytest.fail("the example has ended before it opened the web UI")
            sites = find_sites(Path(config).parents[1])
        finally:
            run.send_signal(signal.SIGTERM)  # handled like Ctrl-C, which a background job ignores
    assert run.returncode == 0
    assert [site.is_running() for site in sites] == [False] * (3 if options else 4)
    assert not Path(config).exists()
