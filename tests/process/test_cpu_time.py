"""The table of CPU times at the end of ``make test``."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from daemon_cluster import CLI_S_MAX, ROOT
from namespaces import MUST_RUN, why_not
from preloaded import preloaded

from tests import cpu_time

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.skipif(bool(why_not()) and not MUST_RUN, reason=why_not()),
]
COMPUTING = """
import os, time
from tests.cpu_time import begin_file
begin_file("tests/test_idle.py")
begin_file("tests/test_busy.py")
reader, writer = os.pipe()
if not os.fork():  # nobody waits for this child
    while time.process_time() < 1.1:
        pass
    os._exit(0)
os.close(writer)
os.read(reader, 1)
raise SystemExit(3)
"""


def test_a_child_that_nobody_waits_for_counts_for_its_file() -> None:
    words = [sys.executable, "-m", "tests.cpu_time", sys.executable, "-c", COMPUTING]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 3, done.stderr
    seconds = {line.partition(" s  ")[2]: float(line.split()[0]) for line in done.stdout.splitlines()}
    assert seconds["CPU time in total"] >= seconds["tests/test_busy.py"] >= 1
    assert "1 files below 1 s" in seconds
    assert not [*cpu_time.own_group().glob("atoll-tests-*/tests:test_busy.py")]


def test_a_preloaded_command_counts_for_the_file_that_asks_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = tmp_path / "group.py"
    script.write_text("from tests.cpu_time import own_group; print(own_group())")
    server, group = preloaded(), cpu_time.own_group() / f"file-{os.getpid()}"
    group.mkdir()
    try:
        monkeypatch.setenv(cpu_time.FILE_VARIABLE, str(group))
        assert server.run([str(script)], "", "", CLI_S_MAX).stdout == f"{group}\n"
    finally:
        group.rmdir()
