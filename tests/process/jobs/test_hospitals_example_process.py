"""The notebook of examples/hospitals runs in a real kernel, and gives the patient and the auditor true answers."""

import os
import re
import subprocess
import sys

import psutil
import pytest
from example_copies import copy_examples


@pytest.mark.process
@pytest.mark.timeout(900)
@pytest.mark.parametrize("option", ["--short", pytest.param("--exit", marks=pytest.mark.prove)])
def test_the_notebook_trains_serves_erases_and_audits(tmp_path, option):
    copy_examples(tmp_path, "hospitals")
    command = [sys.executable, tmp_path / "hospitals/run.py", option]
    environment = os.environ | {"IPYTHONDIR": str(tmp_path / "ipython"), "BROWSER": "true", "HOME": str(tmp_path)}
    said = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as run:
        try:
            for line in run.stdout:
                said += line
                if "until you press Ctrl-C" in line:
                    run.terminate()  # handled as Ctrl-C, which a test in the background would ignore
            assert run.wait() == 0, said[-4000:]
        finally:
            run.terminate()
    assert ("The link works once" in said) == (option != "--exit")
    for expected in (
        r"Forgot 1 rows that wait for feedback",
        r"NOT COMPLETE: the query on \S+ still has \d rows of this person",
        r"for model risk: epsilon [23]\.\d+ for a person",
        r"now hold 0 records about you",
        r"statistics of data set patients",
        # An aggregator keeps its own update, and sends the sums.
        r"(this site's masked updates for|the shared model and the records of) job risk-",
        r"sound: nothing was changed",
        r"AUC 0\.\d+ at epsilon 3\.\d+ for each patient",
    ):
        assert re.search(expected, said), f"{expected}\n{said}"
    fleet = re.search(r"the query on (\S+)/lyon/", said)[1]
    commands = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    assert [command for command in commands if fleet in command] == []
