"""Counts the function calls, system calls and copied bytes of one request in the processes of real sites.

Timers and gossip run meanwhile, more of them on a busy machine. So a request is repeated, and each function and each
system call counts as often as it occurs in nearly every repetition, less what occurs in equally long pauses.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from daemon_cluster import ROOT, wait_for

COUNTERS = Path(__file__).with_name("cost_counters")
REPETITIONS, PAUSES = 40, 10
OUTLIERS = 3
"""The lowest counts are left out: some work of a request may have been counted for the next one."""
UNCOUNTED = "futex,?epoll_wait,epoll_pwait,sched_yield,clock_gettime,gettimeofday"
"""Waits depend on the load, and only some machines need a system call to read the clock."""
_AGENT = """
import os, runpy
from agent.drivers.processes import child_process
bare = child_process.bare_environment()
counting = {name: os.environ[name] for name in ("ATOLL_COUNTS", "LD_PRELOAD", "PYTHONPATH")}
child_process.bare_environment = lambda: bare | counting
runpy.run_module("agent", run_name="__main__")
"""


def counting_program(folder: Path) -> tuple[str, ...]:
    """Return a ``Daemon.program`` whose processes keep their counts in ``folder``."""
    library = folder / "copies.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-O1", "-fno-builtin", "-o", library, COUNTERS / "copies.c"], check=True)
    variables = (f"ATOLL_COUNTS={folder}", f"LD_PRELOAD={library}", f"PYTHONPATH={COUNTERS}:{ROOT}")
    return ("env", *variables, sys.executable, "-c", _AGENT)


class Costs:
    """Counts in processes of ``counting_program``. Each method returns one number for each name in ``pids``."""

    def __init__(self, folder: Path, pids: Mapping[str, int]) -> None:
        self._folder, self._pids = folder, pids
        for pid in pids.values():
            os.kill(pid, signal.SIGUSR2)

    def function_calls(self, request: Callable[[], None]) -> dict[str, int]:
        return self._usual(request, lambda pid: self._counts(pid)[1:])

    def copied_bytes(self, request: Callable[[], None]) -> dict[str, int]:
        return self._usual(request, lambda pid: self._counts(pid)[:1])

    def system_calls(self, request: Callable[[], None]) -> dict[str, int]:
        def read(pid: int) -> np.ndarray:
            names = Counter(re.findall(r"^\d+ +(\w+)\(", (self._folder / f"{pid}.strace").read_text(), re.MULTILINE))
            return np.array([*names.values(), *[0] * (512 - len(names))])  # in the order of their first calls

        with ExitStack() as stack:
            for pid in self._pids.values():
                stack.enter_context(_traced(pid, self._folder / f"{pid}.strace"))
            return self._usual(request, read)

    def _counts(self, pid: int) -> np.ndarray:
        return np.fromfile(self._folder / str(pid), np.int64)

    def _usual(self, request: Callable[[], None], read: Callable[[int], np.ndarray]) -> dict[str, int]:
        def increases(action: Callable[[], None], times: int) -> np.ndarray:
            totals = []
            for _ in range(1 + times):
                action()
                for pid in self._pids.values():
                    _let_finish(pid)
                totals.append([read(pid) for pid in self._pids.values()])
            return np.sort(np.diff(totals, axis=0), axis=0)

        began = time.monotonic()
        busy = increases(request, REPETITIONS)[OUTLIERS]
        each_s = (time.monotonic() - began) / REPETITIONS
        idle = increases(lambda: time.sleep(each_s), PAUSES)[OUTLIERS]
        usual = (busy - idle).clip(0).sum(axis=1)
        return dict(zip(self._pids, usual.tolist(), strict=True))


def _let_finish(pid: int) -> None:
    """Wait until all threads sleep, for about a second at most: a process works on after it has answered."""
    for _ in range(1000):
        try:
            if all(") S " in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")):
                return
        except OSError:  # a thread has ended
            continue
        time.sleep(0.001)


@contextmanager
def _traced(pid: int, log: Path) -> Iterator[None]:
    command = ["strace", "-f", "-qq", "-e", f"trace=!{UNCOUNTED}", "-e", "raw=all", "-o", log, "-p", str(pid)]
    with subprocess.Popen(command) as strace:
        try:
            threads, mark = Path(f"/proc/{pid}/task"), f"TracerPid:\t{strace.pid}\n"
            wait_for(lambda: all(mark in path.read_text() for path in threads.glob("*/status")), 20, "strace attaches")
            yield
        finally:
            strace.terminate()
