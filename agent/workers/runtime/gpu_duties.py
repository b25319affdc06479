"""The duties of every worker that may compute on a GPU, whichever library it uses.

- It reports the GPU's memory, and that it waits for a late driver (``agent.daemon.models.gpu_driver_wait``).
- It returns the memory that runs have left when a model is idle, when it is asked, and when a run lacks memory.
- It repeats such a run, and never blames the request for it.
- It exits when its context is broken: after an illegal access, CUDA refuses all work of the process.

A worker calls ``DUTIES.begin`` before it says that it is ready, and computes within ``DUTIES.run``.
"""

import math
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol, TypeVar
from weakref import WeakKeyDictionary

from agent.foundation.memory_shortage import Shortage, shortage_of
from agent.logic.serving.error_responses import MemoryShortage
from agent.wire.worker_messages import EXIT_GPU_FAULT, MEMORY_RETURN_S, DriverStep, GpuReading
from agent.workers.runtime.control_channel import ControlChannel, start_thread
from agent.workers.sandbox.library_errors import describe_error

WATCH_EVERY_S = 0.5
IDLE_S = 5.0
"""A model is shrunk after this time without a run. Its next run has to allocate its memory again."""
WAIT_EVERY_S = 10.0
"""Runs wait for other workers' memory at most this often, so that oversized requests cannot stall the others."""

Result = TypeVar("Result")


class GpuLibrary(Protocol):
    """The library through which a worker uses its GPU."""

    def read_memory(self) -> tuple[int, int]:
        """Return the GPU's free and total bytes, zeros if it has no memory of its own; may raise ``RuntimeError``."""
        ...

    def find_fault(self) -> str:
        """Return the error with which the GPU refuses all work of this worker; empty if it works."""
        ...


class Shrinkable(Protocol):
    """A model on the GPU."""

    def shrink(self) -> None:
        """Return the memory that its runs have left. Any thread may call this, and it raises nothing."""
        ...


class GpuDuties:
    """The duties of this process for the first GPU that it may use."""

    def __init__(self) -> None:
        self.has_own_memory = False
        """False for a GPU that uses the host's memory. CUDA counts cached files as used there."""
        self.added_bytes = 0
        self.awaits: DriverStep = ""
        """Both as in ``GpuReading``."""
        self._library: GpuLibrary | None = None
        self._report: Callable[[], None] = lambda: None
        self._shortages = 0
        self._waits = 0
        self._waited_at = -math.inf
        self._running = 0
        self._asks = 0
        """How often the control process has asked for memory."""
        self._used_at: WeakKeyDictionary[Shrinkable, float] = WeakKeyDictionary()
        self._lock = threading.Lock()
        self._shrinking = threading.Lock()

    def begin(self, control: ControlChannel, library: GpuLibrary | None, awaits: DriverStep = "") -> None:
        """Take up the duties; ``library``: None if this process has no working GPU."""
        self._library = library
        self.awaits = awaits
        self._report = control.report_gpu
        control.read_gpu = self._read
        if library is not None:
            self.has_own_memory = self._read().total_bytes > 0
            start_thread("gpu", self._watch, control.is_memory_wanted)

    def run(self, model: Shrinkable, compute: Callable[[], Result]) -> Result:
        """Compute on the GPU. If memory is short, repeat that after this worker and then the others have returned some.

        Raises:
            MemoryShortage: that has not helped. Other errors of ``compute`` pass, unless they end the process.
        """
        with self._lock:
            self._running += 1
        asks = self._asks
        try:
            return self._run_with_memory(model, compute)
        finally:
            with self._lock:
                self._running -= 1
            if self._asks != asks:  # this run has held its memory when the others returned theirs
                self.shrink()
                self._report()

    def _run_with_memory(self, model: Shrinkable, compute: Callable[[], Result]) -> Result:
        has_shrunk = False
        has_waited = False
        while True:
            try:
                return compute()
            except Exception as error:
                self.end_if_broken()
                shortage = shortage_of(error, is_on_gpu=True)
                if shortage is None:
                    raise
                refusal = lack_of_memory(error, is_on_gpu=True)
            finally:
                self.used(model)
            self.shrink()  # only now, because the error's traceback has held the run's tensors
            if not has_shrunk:
                has_shrunk = True
            elif shortage is not Shortage.GPU:
                raise refusal
            elif not has_waited and self._wait_for_others():
                has_waited = True
            else:
                self.count_shortage()
                raise refusal

    def used(self, model: Shrinkable) -> None:
        """Note that a model has run."""
        with self._lock:
            self._used_at[model] = time.monotonic()

    def count_shortage(self) -> None:
        """Report that a request has failed because the GPU is full, so that idle models leave it."""
        self._shortages += 1
        self._report()

    def shrink(self, idle_s: float = 0.0) -> None:
        """Shrink the models whose last run is that long ago, and wait for those that another thread is shrinking."""
        with self._shrinking:
            with self._lock:
                idle = [model for model, used_at in self._used_at.items() if time.monotonic() - used_at >= idle_s]
                for model in idle:
                    del self._used_at[model]
            for model in idle:
                model.shrink()

    def end_if_broken(self) -> None:
        """End the process if the GPU does nothing for it any more."""
        if self._library is not None and (fault := self._library.find_fault()):
            try:
                sys.stderr.write(f"the GPU has failed with {fault}, so this worker is replaced\n")
                sys.stderr.flush()
            finally:  # the disk may be full
                os._exit(EXIT_GPU_FAULT)

    def _wait_for_others(self) -> bool:
        if time.monotonic() - self._waited_at < WAIT_EVERY_S:
            return False
        self._waits += 1
        self._report()
        time.sleep(MEMORY_RETURN_S)
        self._waited_at = time.monotonic()
        return True

    def _read(self) -> GpuReading:
        memory = (0, 0)
        if self._library is not None:
            try:
                memory = self._library.read_memory()
            except RuntimeError:
                self.end_if_broken()
        can_return = bool(self._running or self._used_at)
        return GpuReading(*memory, self._shortages, self._waits, can_return, self.added_bytes, self.awaits)

    def _watch(self, is_memory_wanted: threading.Event) -> None:
        while True:
            if is_memory_wanted.wait(WATCH_EVERY_S):
                is_memory_wanted.clear()
                self._asks += 1
                self.shrink()
            else:
                self.shrink(IDLE_S)
            self._report()


def lack_of_memory(error: Exception, *, is_on_gpu: bool = False) -> MemoryShortage:
    """Return the client's error for a library's error about memory."""
    if isinstance(error, MemoryShortage):
        return error
    why = describe_error(error, is_on_gpu=is_on_gpu)
    return MemoryShortage(
        "the model worker is out of memory", why=why, mend="try again later, or send less per request"
    )


DUTIES: Final = GpuDuties()
