"""Watches this process's CUDA context: whether it still works, and how much of the GPU's memory is free.

After an illegal access, CUDA refuses all work of the process, which only a new process can change. Each session keeps
the memory of its largest run, so sessions are shrunk when they are idle, or when another one lacks memory.

Source: NVIDIA, CUDA Runtime API, "Memory Management" and ``cudaErrorIllegalAddress``.
"""

import ctypes
import os
import sys
import threading
import time
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from agent.wire.worker_messages import EXIT_GPU_FAULT, GpuReading
from agent.workers.runtime.control_channel import ControlChannel, start_thread
from agent.workers.sandbox import cuda_libraries

WATCH_EVERY_S = 0.5
IDLE_S = 5.0
"""A session is shrunk after this time without a run. Its next run has to allocate its memory again."""
_IS_INTEGRATED: Final = 18
"""``cudaDevAttrIntegrated``"""


class Shrinkable(Protocol):
    """A session on the GPU."""

    def shrink(self) -> None:
        """Return the memory that its runs have left."""
        ...


def end_if_broken() -> None:
    """End the process if the GPU does nothing for it any more."""
    if status := cuda_libraries.runtime().cudaDeviceSynchronize():
        sys.stderr.write(f"the GPU has failed with CUDA error {status}, so this worker is replaced\n")
        sys.stderr.flush()
        os._exit(EXIT_GPU_FAULT)


class CudaContext:
    """The state of the first GPU that this process may use."""

    def __init__(self) -> None:
        self.is_started = False
        self.has_own_memory = False
        """False for a GPU that uses the host's memory. CUDA counts cached files as used there."""
        self.shortages = 0
        """Runs that have failed for lack of the GPU's memory."""
        self._used_at: WeakKeyDictionary[Shrinkable, float] = WeakKeyDictionary()
        self._lock = threading.Lock()

    def watch(self, control: ControlChannel) -> None:
        """Report the GPU's memory and shrink idle sessions from now on, if CUDA works in this process."""
        if not self.is_started:
            return
        is_integrated = ctypes.c_int()
        cuda_libraries.runtime().cudaDeviceGetAttribute(ctypes.byref(is_integrated), _IS_INTEGRATED, 0)
        self.has_own_memory = is_integrated.value != 1
        control.read_gpu = self._read
        start_thread("gpu", self._watch, control)

    def used(self, session: Shrinkable) -> None:
        """Note that a session has run."""
        with self._lock:
            self._used_at[session] = time.monotonic()

    def shrink(self, idle_s: float = 0.0) -> bool:
        """Shrink the sessions whose last run is that long ago; False if there are none."""
        with self._lock:
            idle = [session for session, used_at in self._used_at.items() if time.monotonic() - used_at >= idle_s]
            for session in idle:
                del self._used_at[session]
        for session in idle:
            session.shrink()
        return bool(idle)

    def _read(self) -> GpuReading:
        free = ctypes.c_size_t()
        total = ctypes.c_size_t()
        if cuda_libraries.runtime().cudaMemGetInfo(ctypes.byref(free), ctypes.byref(total)):
            end_if_broken()
        return GpuReading(free.value, total.value, self.shortages) if self.has_own_memory else GpuReading()

    def _watch(self, control: ControlChannel) -> None:
        while True:
            time.sleep(WATCH_EVERY_S)
            self.shrink(IDLE_S)
            control.report_gpu()


CONTEXT: Final = CudaContext()
