"""``make gpu`` keeps its deadline and writes a true report, whatever its steps do. The steps here are small scripts."""

import importlib
import json
import sys
import time
from pathlib import Path

import psutil
import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
PRELUDE = f"""
import signal, subprocess, sys, time
from pathlib import Path
sys.path.insert(0, {str(BENCHMARKS)!r})
from gpu_record import Record, Result
record = Record(Path(sys.argv[1]))
"""
STUBBORN = """
signal.signal(signal.SIGTERM, signal.SIG_IGN)
site = subprocess.Popen(["sleep", "600"], start_new_session=True)
record.add_figures("early", {"site": site.pid})
print("waiting for the GPU", flush=True)
time.sleep(600)
"""
SOME_TESTS = """
import pytest
def test_right(): pass
def test_wrong(): assert 1 + 1 == 3
@pytest.mark.skipif(True, reason="it needs two GPUs")
def test_with_two(): pass
"""


@pytest.fixture
def check(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    module = importlib.import_module("gpu_check")
    monkeypatch.setattr(module, "STOP_S", 0.2)
    monkeypatch.setattr(module, "STEP_S_MIN", 2.0)
    return module


def run_scripts(check, folder, scripts, seconds=120.0):
    """Run each script as a stage, and return the steps in the report."""
    report = folder / "report.json"
    run = check.Run(report, {}, [*scripts], time.monotonic() + seconds)
    for name, script in scripts.items():
        run.run_stage({name: ([sys.executable, "-c", PRELUDE + script, str(folder / name)], 120.0)}, folder)
    return json.loads(report.read_text())["steps"]


def has_site_ended(step):
    sites = [process for process in psutil.process_iter() if process.pid == step["rows"][0]["figures"]["site"]]
    _, alive = psutil.wait_procs(sites, timeout=5)
    return all(process.status() == psutil.STATUS_ZOMBIE for process in alive)


def results_of(step):
    return {row["name"]: row["result"] for row in step["rows"]}


@pytest.mark.slow
def test_a_step_that_overruns_is_killed_with_its_sites_and_keeps_its_rows(check, tmp_path):
    steps = run_scripts(check, tmp_path, {"slow": STUBBORN, "next": "record.add('it', Result.PASSED)"}, seconds=4.0)
    assert results_of(steps["slow"]) == {"early": "measured", "the rest": "cut"}
    assert steps["slow"]["logs"]["output"] == ["waiting for the GPU"]
    assert results_of(steps["next"]) == {"the step": "not_measured"}
    assert "no time is left" in steps["next"]["rows"][0]["evidence"]
    assert has_site_ended(steps["slow"])


@pytest.mark.slow
def test_a_step_that_crashes_leaves_no_site_on_the_gpu(check, tmp_path):
    script = STUBBORN.replace("time.sleep(600)", "time.sleep(2); signal.raise_signal(signal.SIGKILL)")
    assert has_site_ended(run_scripts(check, tmp_path, {"broken": script})["broken"])


@pytest.mark.parametrize("script", ["", "record.add('it', Result.PASSED); signal.raise_signal(signal.SIGKILL)"])
def test_a_step_that_says_nothing_or_crashes_fails_and_the_next_one_runs(check, tmp_path, script):
    steps = run_scripts(check, tmp_path, {"broken": script, "next": "record.add('it', Result.PASSED)"})
    assert results_of(steps["broken"])["the step"] == "failed"
    assert results_of(steps["next"]) == {"it": "passed"}


def test_the_report_exists_before_the_first_step_ends(check, tmp_path):
    check.Run(tmp_path / "report.json", {"python": "3.12"}, ["job"], time.monotonic())
    report = json.loads((tmp_path / "report.json").read_text())
    assert (report["python"], report["results"]) == ("3.12", {"not_measured": 1})


@pytest.mark.parametrize(
    ("ours", "theirs", "result"),
    [(80, 100, "passed"), (79, 100, "missed"), (None, 100, "not_measured"), (80, None, "not_measured")],
)
def test_a_goal_is_met_only_by_two_figures(check, tmp_path, ours, theirs, result):
    record = check.Record(tmp_path)
    record.add_ratio("speed", ours, theirs, 0.8)
    assert [row["result"] for row in record.read()] == [result]


def test_a_row_that_a_kill_has_torn_is_left_out(check, tmp_path):
    record = check.Record(tmp_path)
    record.add_figures("first", {"s": 1})
    with (tmp_path / "rows.jsonl").open("a") as file:
        file.write('{"name": "sec')
    assert [row["name"] for row in record.read()] == ["first"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "results"),
    [
        (SOME_TESTS, {"test_right": "passed", "test_wrong": "failed", "test_with_two": "not_measured"}),
        ("import no_such_package", {"on_gpu.py": "failed"}),
    ],
)
def test_only_a_test_that_has_run_counts_as_passed(check, tmp_path, source, results):
    (file := tmp_path / "on_gpu.py").write_text(source)
    (tmp_path / "pytest.ini").touch()
    script = (
        f"import harness, gpu_tests; gpu_tests.run_tests({str(file)!r}, gpu_tests.Trial(record, None, False, None))"
    )
    assert results_of(run_scripts(check, tmp_path, {"tests": script})["tests"]) == results
