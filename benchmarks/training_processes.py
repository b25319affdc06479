"""Runs the training task in another framework: its environment, its processes, their memory and a kill.

An environment uses the PyTorch of this checkout's. A run's processes carry a mark in their environment variables, so
that orphans are ended with the run.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
from training_events import now
from training_mnist import SITES

ROOT = Path(__file__).resolve().parents[1]
FOLDER = (ROOT / ".cache").resolve() / "training"
LIMIT_S = 900.0
"""Flower, the slowest, takes half a minute for each of ten rounds."""
AFTER_KILL_S = 75.0
LOOK_S = 1.0
"""Between readings of the memory, which take CPU time from the training."""
LOST = SITES - 1
"""The site that is killed; site 0 may measure the accuracy."""
MARK = "TRAINING_RUN"

Process = subprocess.Popen[bytes]


@dataclass(frozen=True)
class Peer:
    """One framework."""

    package: str
    sites: str
    client: str
    """Its word for a site."""
    run: Callable[..., dict[str, Any]]
    kills: tuple[str, ...]
    """Processes that ``run`` can kill."""
    reason: str = ""
    """Why no round comes after a kill, where that is known."""


def environment(name: str, packages: Sequence[str], without_needs: Sequence[str] = ()) -> Path:
    """Install packages into an environment, and return the folder of its commands.

    ``without_needs`` are installed without their dependencies.
    """
    place = FOLDER / name
    beside = f"{next((ROOT / '.venv').resolve().glob('lib/python*/site-packages'))}\n"
    ready = [*place.glob("lib/python*/site-packages/beside.pth")]
    if not ready:
        shutil.rmtree(place, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", str(place)], check=True)
        pip = [str(place / "bin" / "pip"), "install", "-q"]
        subprocess.run([*pip, *packages], check=True)
        if without_needs:
            subprocess.run([*pip, "--no-deps", *without_needs], check=True)
        ready = [next(place.glob("lib/python*/site-packages")) / "beside.pth"]
    ready[0].write_text(beside)  # PyTorch and numpy; its own come first
    return place / "bin"


class Run:
    """The processes of one run, its folder, and its log: a line of JSON for each round that has ended."""

    def __init__(self, name: str, commands: Path, variables: Mapping[str, str], reporters: int) -> None:
        """``reporters``: number of processes that must log the end of a round."""
        self.work = FOLDER / f"run-{name}"
        shutil.rmtree(self.work, ignore_errors=True)
        self.work.mkdir(parents=True)
        self.log = self.work / "rounds"
        self._reporters = reporters
        self._mark = str(uuid.uuid4())
        self._started: list[Process] = []
        self.environment = {
            **os.environ,
            "HOME": str(self.work),
            "TRAINING_LOG": str(self.log),
            MARK: self._mark,
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": str(ROOT / "benchmarks"),
            "PATH": f"{commands}:{os.environ['PATH']}",
            **variables,
        }

    def start(self, name: str, *words: str) -> Process:
        """A process in a session of its own; what it prints goes to NAME.out."""
        with (self.work / f"{name}.out").open("ab") as out:
            made = subprocess.Popen(
                words,
                env=self.environment,
                stdout=out,
                stderr=subprocess.STDOUT,
                stdin=subprocess.DEVNULL,
                cwd=self.work,
                start_new_session=True,
            )
        self._started.append(made)
        return made

    def submit(self, words: Sequence[str], limit_s: float, folder: Path | None = None) -> float:
        """Run a command in ``folder`` until it succeeds, as the servers may still be starting.

        Returns:
            The time at which the successful attempt began.
        """
        deadline = time.monotonic() + limit_s
        while True:
            began = now()
            done = subprocess.run(
                words,
                env=self.environment,
                cwd=folder,
                capture_output=True,
                text=True,
                check=False,
                timeout=2 * limit_s,
            )
            if done.returncode == 0:
                return began
            if time.monotonic() > deadline:
                raise SystemExit(f"{' '.join(words)}: {done.stdout[-500:]}{done.stderr[-500:]}")
            time.sleep(0.5)

    def lines(self) -> list[dict[str, Any]]:
        """The events so far, without a line that is still being written."""
        text = self.log.read_text() if self.log.exists() else ""
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def ended(self) -> list[dict[str, Any]]:
        """Time and accuracy of each ended round, in order."""
        of: dict[int, list[dict[str, Any]]] = {}
        for line in self.lines():
            if line.get("round", 0) >= 1:
                of.setdefault(line["round"], []).append(line)
        return [
            {
                "at": max(line["at"] for line in said),
                "accuracy": next((line["accuracy"] for line in said if "accuracy" in line), None),
            }
            for _, said in sorted(of.items())
            if len(said) >= self._reporters
        ]

    def measured(
        self,
        rounds: int,
        server: Process | None,
        clients: Sequence[Process],
        kill: str = "",
        start_server: Callable[[], Process] | None = None,
    ) -> dict[str, Any]:
        """Watch until the last round, or until the next round after a kill.

        ``kill``: whom to kill while site LOST trains in the second round. The ``server`` is restarted at once with
        ``start_server``; any other word means site LOST.
        """
        killed_at = after_kill_s = None
        server_mib = client_mib = look_at = 0.0
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline:
            ended = self.ended()
            if killed_at is None:
                if len(ended) >= rounds:
                    break
                if time.monotonic() > look_at:
                    self._check(server, *clients)
                    server_mib = max(server_mib, tree_mib(server))
                    client_mib = max(client_mib, *(tree_mib(client) for client in clients))
                    look_at = time.monotonic() + LOOK_S
                if kill and self._trains_again():
                    if kill == "server":
                        assert server is not None
                        assert start_server is not None
                        kill_tree(server)
                        server = start_server()
                    else:
                        kill_tree(clients[LOST])
                    killed_at = now()
            elif ended and (last := max(event["at"] for event in ended)) > killed_at:
                after_kill_s = last - killed_at
                break
            elif now() > killed_at + AFTER_KILL_S:
                break
            time.sleep(0.1)
        if kill and killed_at is None:
            raise SystemExit(f"site {LOST} did not get to its second round; see {self.work}")
        ended = self.ended()
        return {
            "rounds": len(ended),
            "round_s": [b["at"] - a["at"] for a, b in pairwise(ended)],
            "accuracy": ended[-1]["accuracy"] if ended else None,
            "after_kill_s": after_kill_s,
            "server_mib": server_mib if server else None,
            "client_mib": client_mib,
        }

    def _trains_again(self) -> bool:
        return any(line.get("site") == LOST and line.get("trains") == 2 for line in self.lines())

    def _check(self, *processes: Process | None) -> None:
        for process in processes:
            if process is not None and process.poll() is not None:
                raise SystemExit(f"{process.args!r}: ended with {process.returncode}; see {self.work}")

    def end(self) -> None:
        """Kill all processes of the run."""
        for process in self._started:
            kill_tree(process)
        for left in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if left.environ().get(MARK) == self._mark:
                    left.kill()


@contextlib.contextmanager
def running(name: str, commands: Path, variables: Mapping[str, str], reporters: int = 1) -> Iterator[Run]:
    """A run whose processes end with the block, also on SIGTERM."""
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    run = Run(name, commands, variables, reporters)
    try:
        yield run
    finally:
        run.end()
        signal.signal(signal.SIGTERM, before)


def until(is_true: Callable[[], bool], limit_s: float, what: str) -> None:
    """Wait until ``is_true``, and end this program if that takes too long."""
    deadline = time.monotonic() + limit_s
    while not is_true():
        if time.monotonic() > deadline:
            raise SystemExit(f"{what}: not within {limit_s:.0f} s")
        time.sleep(0.2)


def process_tree(process: Process) -> list[psutil.Process]:
    """The process and its descendants, itself last."""
    try:
        head = psutil.Process(process.pid)
        return [*head.children(recursive=True), head]
    except psutil.Error:
        return []


def tree_mib(process: Process | None) -> float:
    """RSS of the process and its descendants."""
    total = 0.0
    for child in process_tree(process) if process else ():
        with contextlib.suppress(psutil.Error):
            total += child.memory_info().rss / 2**20
    return total


def kill_tree(process: Process) -> None:
    """Kill the process and its descendants."""
    for child in process_tree(process):
        with contextlib.suppress(psutil.Error):
            child.kill()
    process.wait()
