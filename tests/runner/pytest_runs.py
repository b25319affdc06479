"""Runs test files in two pytest processes: those that start sites, which often wait, and those that compute."""

import contextlib
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil
import pytest

from tests.runner.results import Results
from tests.runner.tiers import ROOT, RecordedFile, split_by_kind, starts_sites

PLUGINS = ("tests.tidy.no_skips", "tests.forked_workers", "tests.runner.listed_files")
CLUSTER_BYTES = 3 << 30
"""The memory that we allow for a cluster and a computing test beside it."""
CLUSTERS = max(1, min(len(os.sched_getaffinity(0)), psutil.virtual_memory().total // CLUSTER_BYTES))
"""At once. With more than one busy cluster a core, sites get no CPU time for seconds and take each other for dead."""
CLEAN_UP_S = 60.0
"""How long interrupted tests get to stop their sites and remove their networks."""
SUCCESS = (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
"""Some files have only tests for ``make prove``."""


@dataclass(frozen=True)
class PytestRuns:
    results: Results
    commit: str
    options: tuple[str, ...] = ()
    root: Path = ROOT
    clock: Callable[[], float] = time.monotonic

    def run_side_by_side(self, files: Sequence[RecordedFile]) -> bool:
        """Run both kinds at once, and print one's output after the other's. True if nothing has failed."""
        computing, with_sites = split_by_kind(files)
        with tempfile.NamedTemporaryFile() as output, self._start(computing, output) as beside:
            is_well = self.run_in_turn(with_sites)
            with subprocess.Popen(["tail", "--lines=+1", "--follow", f"--pid={beside.pid}", output.name]):
                return beside.wait() in SUCCESS and is_well

    def run_in_turn(self, files: Sequence[RecordedFile], end_at: float = math.inf) -> bool:
        """Run one kind after the other, since a long simulation would starve beside large clusters.

        Files that have not ended when the clock shows ``end_at`` get no result. True if nothing has failed.
        """
        outcomes = [self._run(kind, end_at) for kind in split_by_kind(files) if kind]
        return all(outcomes)

    def _run(self, files: Sequence[RecordedFile], end_at: float) -> bool:
        if self.clock() >= end_at:
            return True
        with self._start(files) as process:
            while self.clock() < end_at:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    return process.wait(1) in SUCCESS
            in_time = self.results.read()
        # What fails from here on may fail because it was interrupted.
        self.results.keep_only(in_time.values())
        return all(result.has_passed for result in in_time.values())

    @contextlib.contextmanager
    def _start(self, files: Sequence[RecordedFile], output: IO[bytes] | None = None) -> Iterator[subprocess.Popen]:
        """Start pytest with files of one kind, and interrupt it if it still runs when the block ends."""
        # No process should begin a long file when the others are done.
        names = [file.name for file in sorted(files, key=lambda file: -file.wall_s)]
        with tempfile.NamedTemporaryFile("w") as listed:
            listed.write("\n".join(names))
            listed.flush()
            sys.stdout.flush()
            command = self._build_command(names, listed.name)
            if output:
                # Trainers have a low priority, and would starve beside ordinary processes. Where Linux schedules by
                # session, their session gives these tests the share of one site (sched(7), "The autogroup feature").
                command.insert(0, "nice")
            process = subprocess.Popen(command, cwd=self.root, stdout=output, stderr=output, start_new_session=True)
            try:
                yield process
            finally:
                _interrupt(process)

    def _build_command(self, names: Sequence[str], listed: str) -> list[str]:
        # A job in a shell's background ignores SIGINT, and so would its children.
        command = [
            "env",
            "--default-signal=INT",
            sys.executable,
            "-m",
            "pytest",
            "--durations=10",
            "-rfEs",
            *self.options,
        ]
        for plugin in PLUGINS:
            command += ["-p", plugin]
        command += [f"--files={listed}", f"--results={self.results.path}", f"--commit={self.commit}"]
        if starts_sites(names[0]):
            command += [f"--forks={CLUSTERS}", f"--spare-forks={CLUSTERS}"]  # many clusters only wait for their timers
        else:
            command.append(f"--forks={CLUSTERS + 1}")  # one more, as some of these tests wait too
        folders = {name.partition("/")[0] for name in names}
        return command + [f"tests/{folder}" for folder in sorted(folders)]


def _interrupt(process: subprocess.Popen) -> None:
    if process.poll() is not None:
        return
    # Sites have sessions of their own, so the signal does not reach them.
    descendants = psutil.Process(process.pid).children(recursive=True)
    os.killpg(process.pid, signal.SIGINT)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEAN_UP_S)
    finally:
        for survivor in (process, *descendants):
            with contextlib.suppress(psutil.NoSuchProcess):
                survivor.kill()
        process.wait()
