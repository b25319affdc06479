"""Checks and measures Atoll on this machine's NVIDIA GPU within eight minutes, and writes one report.

Run: make gpu        (with options: make gpu GPU="--steps loops job --seconds 900")

Each step is a process with a time limit. One that overruns is cut, and keeps the rows that it has. The exit status is 1
if anything has failed or was cut. What could not be measured, and a missed goal, are reported and leave it at 0.
docs/operate/gpus.md describes the steps.
"""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import harness  # isort: skip - it puts the sources on the path
import gpu_language
import gpu_models
import gpu_serving
import gpu_tests
import gpu_training
import psutil
from gpu_record import Record, Result, Trial, make_row

from agent.cli.doctor.gpu.check import LOG_LINES, describe_machine
from agent.drivers.system.clock import wall, wall_s
from agent.foundation.secret_redaction import redacted

SECONDS = 470.0
STOP_S = 10.0
"""For a step that is cut to record what it has, and to stop its sites."""
STEP_S_MIN = 15.0
"""No step finds anything in less."""
LOOK_S = 0.25
EVIDENCE_SHOWN_MAX = 300


@dataclass(frozen=True)
class Step:
    run: Callable[[Trial], None]
    limit_s: float
    """It grows with ``--seconds``. The limits add up to more than that, because few steps need theirs."""


STAGES: Sequence[dict[str, Step]] = (
    {"doctor": Step(gpu_tests.run_doctor, 170), "models": Step(gpu_models.write_all, 120)},
    {
        "workers": Step(partial(gpu_tests.run_tests, "tests/real_gpu.py"), 90),
        "trainers": Step(partial(gpu_tests.run_tests, "tests/process/real_gpu_training.py"), 90),
    },
    {"images": Step(partial(gpu_serving.measure, "images"), 70)},
    {"texts": Step(partial(gpu_serving.measure, "texts"), 70)},
    {"loops": Step(gpu_training.measure_loops, 70)},
    {"job": Step(partial(gpu_training.measure_job, 1), 150)},
    {"language": Step(gpu_language.measure, 100)},
    {"two-sites": Step(partial(gpu_training.measure_job, 2), 180)},
)
"""The steps of a stage run at the same time. The most important stages come first, in case that the time runs out."""
STEPS = {name: step for stage in STAGES for name, step in stage.items()}


class RunningStep:
    """A step's process, in a process group of its own."""

    def __init__(self, command: Sequence[str], folder: Path, limit_s: float) -> None:
        folder.mkdir()
        self._record, self._began, self._limit_s = Record(folder), time.monotonic(), limit_s
        with (folder / "output.log").open("wb") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self._descendants: set[psutil.Process] = set()
        self._cut_at: float | None = None
        self._reason = ""

    def poll(self) -> dict[str, Any] | None:
        """Return the step's part of the report, once it has ended."""
        now = time.monotonic()
        if self._process.poll() is not None:
            return self._finish()
        self._note_descendants()
        if self._cut_at is None and now > self._began + self._limit_s:
            self.cut(f"it has overrun its {self._limit_s:.0f} s; name it in --steps, and raise --seconds")
        elif self._cut_at is not None and now > self._cut_at + STOP_S:
            self._process.kill()
        return None

    def cut(self, reason: str) -> None:
        if self._cut_at is None and self._process.poll() is None:
            self._cut_at, self._reason = time.monotonic(), reason
            os.killpg(self._process.pid, signal.SIGTERM)

    def _note_descendants(self) -> None:
        """Sites have sessions of their own, so no signal to the group reaches them, and a crash orphans them."""
        with suppress(psutil.NoSuchProcess):
            self._descendants.update(psutil.Process(self._process.pid).children(recursive=True))

    def _finish(self) -> dict[str, Any]:
        for process in self._descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        rows, folder = self._record.read(), self._record.folder
        if self._cut_at is not None:
            rows.append(make_row("the rest", Result.CUT, self._reason))
        elif self._process.returncode or not rows:
            evidence = f"it ends with status {self._process.returncode} after {len(rows)} rows; see its output"
            rows.append(make_row("the step", Result.FAILED, evidence))
        logs = {
            log.stem: redacted(log.read_text(errors="replace")).splitlines()[-LOG_LINES:]
            for log in sorted(folder.glob("*.log"))
        }
        shutil.rmtree(folder, ignore_errors=True)  # a job leaves tens of gigabytes
        rows = [row | {"evidence": redacted(row["evidence"])} for row in rows]
        return {"seconds": round(time.monotonic() - self._began, 1), "rows": rows, "logs": logs}


class Run:
    """Runs stages within one deadline, and writes the report anew after each step."""

    def __init__(self, path: Path, head: dict[str, Any], names: Sequence[str], ends_at: float) -> None:
        """``ends_at``: by ``time.monotonic``."""
        self._path, self._head, self._ends_at = path, head, ends_at
        self._is_interrupted = False
        self.steps = {name: _skipped("the check has ended before this step's end") for name in names}
        self._write()

    def interrupt(self, *_: object) -> None:
        self._is_interrupted = True

    def run_stage(self, steps: dict[str, tuple[Sequence[str], float]], scratch: Path) -> None:
        """``steps``: each one's command and limit in seconds."""
        left_s = self._ends_at - time.monotonic() - STOP_S
        if self._is_interrupted or left_s < STEP_S_MIN:
            reason = "the check was interrupted" if self._is_interrupted else "no time is left; name it in --steps"
            for name in steps:
                self._conclude(name, _skipped(reason))
            return
        running = {
            name: RunningStep(command, scratch / name, min(limit_s, left_s))
            for name, (command, limit_s) in steps.items()
        }
        while running:
            time.sleep(LOOK_S)
            for name, step in [*running.items()]:
                if self._is_interrupted:
                    step.cut("the check was interrupted")
                if (found := step.poll()) is not None:
                    del running[name]
                    self._conclude(name, found)

    def count_results(self) -> Counter[Result]:
        return Counter(Result(row["result"]) for step in self.steps.values() for row in step["rows"])

    def _conclude(self, name: str, found: dict[str, Any]) -> None:
        self.steps[name] = found
        self._write()
        print(f"== {name}, {found['seconds']:.0f} s", *map(_format_row, found["rows"]), sep="\n", flush=True)

    def _write(self) -> None:
        report = self._head | {"results": self.count_results(), "steps": self.steps}
        self._path.write_text(json.dumps(report, indent=1) + "\n")


def _skipped(reason: str) -> dict[str, Any]:
    return {"seconds": 0.0, "rows": [make_row("the step", Result.NOT_MEASURED, reason)], "logs": {}}


def _format_row(row: dict[str, Any]) -> str:
    figures = ", ".join(f"{name} {value}" for name, value in row["figures"].items())
    evidence = " ".join(f"{row['evidence']} {figures}".split())[:EVIDENCE_SHOWN_MAX]
    return f"{Result(row['result']).replace('_', ' '):12}  {row['name']}{evidence and ': '}{evidence}"


def _parse_arguments() -> argparse.Namespace:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=[*STEPS], help="run only these")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="for all steps; their own limits grow with it")
    parser.add_argument("--report", type=Path, help="default: atoll-gpu-DATE-TIME.json")
    parser.add_argument("--config", type=Path, help="a site's settings, whose engines are tested")
    parser.add_argument("--tiny", action="store_true", help="try the check itself, with tiny models on the CPU")
    parser.add_argument("--began", type=float, help="count the time from here, in seconds since 1970")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)  # this process is the step with that folder
    return parser.parse_args()


def _run_step(args: argparse.Namespace) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # pytest and the sites then clean up
    record = Record(args.inside)
    with record.attempt("the step"):
        STEPS[args.inside.name].run(Trial(record, args.inside.parent, args.tiny, args.config))


def main() -> int:
    """Run the steps, and print each one's rows."""
    args = _parse_arguments()
    if args.inside:
        _run_step(args)
        return 0
    began = time.monotonic() - (wall_s() - args.began if args.began else 0.0)
    path = args.report or Path(f"atoll-gpu-{wall():%Y%m%d-%H%M%S}.json")
    head = describe_machine() | {"cores": os.cpu_count(), "is_tiny": args.tiny}
    try:
        run = Run(path, head, [name for name in STEPS if name in args.steps], began + args.seconds)
    except OSError as error:
        sys.exit(f"cannot write the report {path}: {error.strerror}; name another file with --report")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, run.interrupt)
    scale = max(1.0, args.seconds / SECONDS)
    with tempfile.TemporaryDirectory(prefix="atoll-gpu-") as scratch:
        command = [sys.executable, __file__, *sys.argv[1:], "--inside"]
        for stage in STAGES:
            chosen = [name for name in stage if name in args.steps]
            steps = {name: ([*command, f"{scratch}/{name}"], stage[name].limit_s * scale) for name in chosen}
            run.run_stage(steps, Path(scratch))
    counts = run.count_results()
    print("\n" + ", ".join(f"{count} {result.replace('_', ' ')}" for result, count in counts.items()))
    print(f"The check took {time.monotonic() - began:.0f} s. The report is in {path}. Nothing was sent.")
    return 1 if counts[Result.FAILED] or counts[Result.CUT] else 0


if __name__ == "__main__":
    sys.exit(main())
