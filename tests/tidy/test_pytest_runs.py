"""The runner, with real pytest processes in a small checkout."""

import subprocess
import sys
from argparse import Namespace
from dataclasses import replace

import pytest

from tests import cpu_time
from tests.runner import run_tests
from tests.runner.ci import run_ci
from tests.runner.promises import UPGRADE, read_compliance_tests
from tests.runner.pytest_runs import PytestRuns
from tests.runner.results import FileResult, Results
from tests.runner.tiers import ROOT, RecordedFile

pytestmark = pytest.mark.slow

PASSING = "def test_it(): pass\n"
FAILING = "def test_wrong(): assert False\n"
ENDLESS = """
import pathlib, time, pytest

@pytest.fixture
def site():
    yield
    pathlib.Path("stopped").touch()

def test_endless(site):
    pathlib.Path("begun").touch()
    time.sleep(250)
"""


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.delenv(cpu_time.RUN_VARIABLE, raising=False)
    (tmp_path / "pytest.ini").touch()
    return PytestRuns(Results(tmp_path / "results"), "abc", root=tmp_path)


def write_test(runs, name, text):
    path = runs.root / "tests" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return RecordedFile(name, "system", 1, 1)


def read_outcomes(runs):
    return {name: result.has_passed for name, result in runs.results.read().items()}


def test_a_file_passes_only_if_none_of_its_tests_fails_skips_or_ends_its_process(runs):
    texts = {
        "unit/test_well.py": PASSING,
        "unit/test_empty.py": "",
        "unit/test_wrong.py": FAILING + PASSING,
        "unit/test_skipped.py": "import pytest\ndef test_it(): pytest.skip()",
        "unit/test_ended.py": "import os\ndef test_ends(): os._exit(0)\n" + PASSING,
        "process/test_broken.py": "import no_such_module",
    }
    files = [write_test(runs, name, text) for name, text in texts.items()]
    write_test(runs, "unit/test_unlisted.py", "import no_such_module")
    assert not runs.run_side_by_side(files)
    assert read_outcomes(runs) == {name: name in ("unit/test_well.py", "unit/test_empty.py") for name in texts}


def test_a_resumed_run_repeats_only_what_has_not_passed_or_has_changed(runs, monkeypatch, capfd):
    files = [write_test(runs, "unit/test_a.py", PASSING), write_test(runs, "unit/test_b.py", FAILING)]
    monkeypatch.setattr(run_tests, "read_files", lambda: files)
    monkeypatch.setattr(run_tests, "ROOT", runs.root)
    monkeypatch.setattr(run_tests, "RESULTS", runs.root)
    assert not run_tests.run_tier(Namespace(command="system", area=None, resume=False))
    write_test(runs, "unit/test_b.py", PASSING)
    assert run_tests.run_tier(Namespace(command="system", area=None, resume=True))
    assert "Running 1 of 2" in capfd.readouterr().out
    write_test(runs, "unit/test_a.py", FAILING)
    assert not run_tests.run_tier(Namespace(command="system", area=None, resume=True))
    assert not run_tests.run_tier(Namespace(command="system", area=None, resume=False))
    assert "Running 2 of 2" in capfd.readouterr().out


def test_the_measuring_process_lets_an_interrupted_run_clean_up():
    slow_to_end = "trap 'sleep 1; exit 130' INT; kill -INT 0"
    command = ["env", "--default-signal=INT", sys.executable, "-m", "tests.cpu_time", "sh", "-c", slow_to_end]
    assert subprocess.run(command, cwd=ROOT, start_new_session=True, check=False).returncode == 130


@pytest.mark.parametrize(("first", "outcomes"), [(PASSING, {}), (FAILING, {"process/test_long.py": False})])
def test_a_file_that_is_cut_off_cleans_up_and_never_counts_as_passed(runs, first, outcomes):
    def read_clock():
        """The time is over once the endless test has begun, however slow this machine is."""
        begun = runs.root / "begun"
        return 1000.0 if begun.exists() and read_outcomes(runs) == outcomes else 0.0

    file = write_test(runs, "process/test_long.py", first + ENDLESS)
    assert replace(runs, clock=read_clock).run_in_turn([file], end_at=500.0) == (first == PASSING)
    assert read_outcomes(runs) == outcomes
    assert (runs.root / "stopped").exists()


def test_ci_without_time_runs_the_promised_tests_and_names_the_others(runs, capfd):
    files = [write_test(runs, UPGRADE, PASSING), write_test(runs, "process/mesh/test_other.py", FAILING)]
    assert run_ci(runs, files, [], seconds=-5)
    assert read_outcomes(runs) == {UPGRADE: True}
    assert "tests/process/mesh/test_other.py" in capfd.readouterr().out.partition("Left out")[2]
    assert not run_ci(runs, files, [], seconds=3000)


def test_ci_without_time_ends_a_file_after_its_promised_test_and_says_so(runs, capfd):
    file, test = min(read_compliance_tests()).split("::")
    text = f"done = []\ndef test_first(): done.append(1)\ndef {test}(): assert done\n{FAILING}"
    files = [write_test(runs, f"unit/{file}", text)]
    assert run_ci(runs, files, [], seconds=0)
    printed = capfd.readouterr().out
    assert "2 passed" in printed
    assert file in printed.partition("Left out")[2]
    assert runs.results.read_passed() == {}
    assert not run_ci(runs, files, [], seconds=3000)


def test_a_result_that_was_cut_short_counts_as_not_run(runs):
    runs.results.path.write_text('{"name": "unit/test_a.py", "has_passed": true')
    runs.results.add(FileResult("unit/test_b.py", True, "abc", 1.0, None))
    assert [*runs.results.read_passed()] == ["unit/test_b.py"]
