"""examples/metro runs its whole story, in which it checks the usage report against its clients' records."""

import re
import subprocess
import sys

import pytest
from example_copies import copy_examples


@pytest.mark.process
@pytest.mark.timeout(1200)
def test_three_applications_are_served_and_counted_while_demand_moves_and_sites_fail(tmp_path):
    copy_examples(tmp_path, "metro")
    command = [sys.executable, tmp_path / "metro/run.py", "--short", "--exit"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-4000:]

    assert re.search(r"error_rate_max: passed", done.stdout)
    assert re.search(r"chat:1 +core +failing .* status 500", done.stdout)
    limited = re.findall(r"^ +(\w+) +limited ", done.stdout, re.MULTILINE)
    assert limited == ["archive"]
    first_accuracy, second_accuracy = map(int, re.findall(r"has read (\d+)% of", done.stdout))
    assert first_accuracy < second_accuracy
