"""Runs among a release's tests, and shows that their helpers start the program in ``ATOLL_PROGRAM``."""

import json
import os
import runpy
import subprocess
import sys
import urllib.request
from pathlib import Path

from daemon_cluster import ROOT, that_met, wait_for
from preloaded import preloaded

import agent


def read_sources(package):
    return {path.relative_to(package): path.read_bytes() for path in package.rglob("*.py")}


def test_tests_commands_and_sites_run_the_given_program(tmp_path):
    wanted = Path(os.environ["ATOLL_PROGRAM"], "agent")
    is_same = read_sources(Path(agent.__file__).parent) == read_sources(wanted)
    assert is_same, f"{agent.__file__} is not a copy of {wanted}"

    script = tmp_path / "where.py"
    script.write_text("import agent\nprint(agent.__file__, end='')")
    assert subprocess.check_output([sys.executable, script], cwd=ROOT, text=True) == agent.__file__
    for server in preloaded(), preloaded(for_sites=True):
        assert server.run([str(script)], "", "", 240).stdout == agent.__file__

    version = runpy.run_path(str(wanted / "__init__.py"))["__version__"]
    with (
        that_met({"hub": "DE"}) as (site,),
        wait_for(lambda: urllib.request.urlopen(f"http://{site.http}/v2")) as answer,
    ):
        assert json.load(answer)["version"] == version
