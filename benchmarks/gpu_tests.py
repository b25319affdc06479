"""The steps of ``make gpu`` that check results: ``atoll doctor --gpu``, and the tests that need a real GPU."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from gpu_record import ERROR_CHARS_MAX, Record, Result, Trial
from harness import ROOT

from agent.drivers.system.python_command import module_command, without_python_settings
from agent.wire.engines import SGLANG, TRANSFORMERS_SERVE, VLLM


def run_doctor(trial: Trial) -> None:
    report, config = trial.record.folder / "doctor.json", trial.config or _write_settings(trial.record)
    command = module_command("agent", "doctor", "--gpu", "--config", str(config), "--report", str(report))
    doctor = subprocess.Popen(command, env=without_python_settings())
    try:
        doctor.wait()
    finally:
        doctor.wait()  # if this step is cut, so is the doctor, which then reports what it has
        if not report.exists():
            raise RuntimeError("atoll doctor --gpu has written no report; the step's output says why")
        found = json.loads(report.read_text())
        for check in found["checks"]:
            trial.record.add(check["check"], Result(check["result"] if check["ok"] else "failed"), check["evidence"])
        for name, lines in found["logs"].items():
            (trial.record.folder / f"{name}.log").write_text("\n".join(lines))


def _write_settings(record: Record) -> Path:
    """Name each engine that is installed beside this Python or on ``PATH``."""
    # An engine's sandbox has only its own environment, but the offline one takes PyTorch from the machine's.
    borrowed = [path for path in sys.path if path.endswith("-packages") and not Path(path).is_relative_to(sys.prefix)]
    lines = ["[site]", f"state_dir = {json.dumps(str(record.folder))}"]
    lines += ["[hardware]", f"sandbox_paths = {json.dumps(borrowed)}"]
    folders = os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)))
    for engine in (VLLM, SGLANG, TRANSFORMERS_SERVE):
        if program := shutil.which(engine.name, path=folders):
            lines += [f"[engines.{engine.name}]", f"program = {json.dumps(program)}"]
        else:
            record.add(engine.label, Result.NOT_MEASURED, f"{engine.name} is not on PATH, and no CONFIG names it")
    path = record.folder / "atoll.toml"
    path.write_text("\n".join([*lines, ""]))
    return path


class Recorder:
    """A plugin of pytest that records each test when it ends."""

    def __init__(self, record: Record) -> None:
        self._record = record

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._record.add(report.nodeid, Result.FAILED, report.longreprtext[-ERROR_CHARS_MAX:])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        name = report.nodeid.partition("::")[2]
        if report.failed:
            self._record.add(name, Result.FAILED, report.longreprtext[-ERROR_CHARS_MAX:])
        elif report.skipped:
            assert isinstance(report.longrepr, tuple), "a skip has a file, a line and a reason"
            self._record.add(name, Result.NOT_MEASURED, report.longrepr[2].removeprefix("Skipped: "))
        elif report.when == "call":
            self._record.add(name, Result.PASSED)


def run_tests(file: str, trial: Trial) -> None:
    if trial.is_tiny:
        trial.record.add(file, Result.NOT_MEASURED, "these tests need a GPU")
        return
    # The machine's own Python may have further plugins.
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-p", "pytest_asyncio.plugin", "-p", "pytest_timeout", f"--basetemp={trial.record.folder / 'tests'}"]
    status = pytest.main([*options, str(ROOT / file)], [Recorder(trial.record)])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED):
        raise RuntimeError(f"pytest ends with {status!r}; the step's output says why")
