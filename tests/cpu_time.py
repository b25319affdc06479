"""Runs a command, and prints the CPU time of each test file that it has run, with all processes that the file started.

    python -m tests.cpu_time python -m pytest tests/process/mesh

Each file gets a control group (version 2), because the kernel then also counts processes that nobody waits for: those
of a killed site, and those of a booted system. Making groups needs root; without it, the command runs unmeasured.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

RUN_VARIABLE, FILE_VARIABLE = "ATOLL_CPU_GROUP_OF_RUN", "ATOLL_CPU_GROUP_OF_FILE"
HYBRID = Path("/sys/fs/cgroup/unified")
"""Where version 2 is mounted if version 1 is in use as well."""
SHOWN_S = 1.0
"""Files that take less share one line of the table."""


def own_group() -> Path:
    """The control group of this process."""
    path = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    return (HYBRID if HYBRID.is_dir() else HYBRID.parent) / path


def begin_file(name: str) -> None:
    """From now on, count the time of this process and of its new children for the test file ``name``."""
    if run := os.environ.get(RUN_VARIABLE):
        group = Path(run, name.replace("/", ":"))
        if os.environ.get(FILE_VARIABLE) != str(group):
            group.mkdir(exist_ok=True)
            os.environ[FILE_VARIABLE] = str(group)
            join_file()


def join_file() -> None:
    """Count the time of this process for the test file from which it has its environment."""
    if group := os.environ.get(FILE_VARIABLE):
        _join(Path(group))


def read_file_seconds(name: str) -> float | None:
    """Return the time of the test file ``name`` so far; None if this run is not measured."""
    run = os.environ.get(RUN_VARIABLE)
    if not run:
        return None
    group = Path(run, name.replace("/", ":"))
    return _seconds(group) if group.exists() else 0.0


def table(total_s: float, files: Mapping[str, float]) -> str:
    """The files' seconds, the largest last, and their total."""
    rows = sorted((seconds, name) for name, seconds in files.items() if seconds >= SHOWN_S)
    small = [seconds for seconds in files.values() if seconds < SHOWN_S]
    rows += [
        (sum(small), f"{len(small)} files below {SHOWN_S:g} s"),
        (total_s - sum(files.values()), "loading the tests and the program"),
        (total_s, "CPU time in total"),
    ]
    return "".join(f"{seconds:8.1f} s  {name}\n" for seconds, name in rows)


def main(command: Sequence[str]) -> int:
    try:
        before = own_group()
        run = before / f"atoll-tests-{os.getpid()}"
        run.mkdir()
        _join(run)
    except OSError as error:
        sys.stderr.write(f"CPU time is not recorded, because that needs a control group: {error}\n")
        return _run_to_its_end(command, os.environ)
    try:
        return _run_to_its_end(command, {**os.environ, RUN_VARIABLE: str(run)})
    finally:
        _join(before)
        files = {group.name.replace(":", "/"): _seconds(group) for group in run.iterdir() if group.is_dir()}
        sys.stdout.write(table(_seconds(run), files))
        _remove(run)


def _run_to_its_end(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Ctrl-C reaches the command too, and ``subprocess.run`` would kill it before it has stopped its sites."""
    signal.signal(signal.SIGINT, lambda *_: None)
    with subprocess.Popen(command, env=environment) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        return process.wait()


def _join(group: Path) -> None:
    (group / "cgroup.procs").write_text("0")


def _seconds(group: Path) -> float:
    fields = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(fields["usage_usec"]) / 1e6


def _remove(run: Path) -> None:
    """Remove the groups. Processes that are still ending go to the group above."""
    for folder, _, _ in os.walk(run, topdown=False):
        with contextlib.suppress(OSError):
            for pid in Path(folder, "cgroup.procs").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    (run.parent / "cgroup.procs").write_text(pid)
            Path(folder).rmdir()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
