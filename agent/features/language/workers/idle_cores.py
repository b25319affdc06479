"""Lets a session compute with the cores that nothing else wants.

The threads of a run wait for each other hundreds of times for each token. That is fast only if they spin, and only
while each has a core. ONNX Runtime cannot change a session's number of threads, and a second session would hold the
weights twice. But it calls back on one of those threads after an asynchronous run, and does without a thread for as
long as that call lasts.

Source: microsoft/onnxruntime ``include/onnxruntime/core/platform/EigenNonBlockingThreadPool.h``; proc_loadavg(5).
"""

import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median_low
from threading import Semaphore
from typing import Any, Final

import numpy as np

LOAD: Final = Path("/proc/loadavg")
LOOKS: Final = 5
"""The median of this many runs decides, so that a process that wakes for a moment changes nothing."""
FORGET_S: Final = 1.0
"""After such a pause, what was seen before says nothing."""
KEPT_PART: Final = 4
"""One in this many threads keeps running however busy the machine is, because a run answers many requests."""


class ThreadChoice:
    """Decides how many threads a run gets."""

    def __init__(self, threads_max: int, processors: int) -> None:
        """``processors``: of the whole machine."""
        self.threads = self.threads_max = threads_max
        self._processors = max(processors, threads_max)
        self._others = deque([0] * LOOKS, LOOKS)
        self._seen_at = 0.0

    def before_run(self, now: float) -> int:
        """Return the number of threads."""
        if now - self._seen_at > FORGET_S:
            self._others.extend([0] * LOOKS)
            self.threads = self.threads_max
        return self.threads

    def after_run(self, others: int, now: float) -> None:
        """Note how many other threads of the machine want a processor."""
        self._seen_at = now
        self._others.append(max(0, others))
        free = self._processors - median_low(self._others)
        # One more at a time, or two models would take the same free cores.
        most = min(self.threads_max, self.threads + 1)
        self.threads = max(1, self.threads_max // KEPT_PART, min(free, most))


def runnable_threads() -> int:
    """Return how many threads of the machine run or wait for a processor; 0 if that is unknown."""
    try:
        with LOAD.open("rb", buffering=0) as file:
            return int(file.read(128).split()[3].partition(b"/")[0])
    except (OSError, IndexError, ValueError):
        return 0


class IdleCores:
    """Parks the threads of a session for which there is no core. The session must last as long as its process."""

    def __init__(
        self, session: Any, threads: int, *, keeps_spinning: bool = True, runnable: Callable[[], int] = runnable_threads
    ) -> None:
        """``threads``: as in the session's options; ``keeps_spinning``: they do so for a while after a run."""
        self._session, self._keeps_spinning, self._runnable = session, keeps_spinning, runnable
        self._choice = ThreadChoice(threads, os.cpu_count() or threads)
        self._threads = threads
        """The threads that are not parked."""
        self._parking = Semaphore(0)
        self._refused = {spec.name: np.empty(0, np.bool_) for spec in session.get_inputs()}
        """Inputs with which a run ends at once."""

    @contextmanager
    def run(self) -> Iterator[None]:
        """Enclose one run of the session."""
        threads = self._choice.before_run(time.monotonic())
        for _ in range(threads, self._threads):
            self._session.run_async(None, self._refused, self._park, None)
        if threads > self._threads:
            self._parking.release(threads - self._threads)
        self._threads = threads
        if 1 < threads < self._choice.threads_max:
            # One thread wakes the others for a loop. If that one is parked, another must be awake to take over.
            self._session.run_async(None, self._refused, lambda *_: None, None)
        yield
        # Before the gateway is woken to pass on the result.
        own = threads if self._keeps_spinning else 1
        self._choice.after_run(self._runnable() - own, time.monotonic())

    def _park(self, *_: object) -> None:
        self._parking.acquire()
