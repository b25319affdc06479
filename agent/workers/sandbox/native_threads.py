"""Runs a function in each thread that a library has started, such as a GPU's driver.

Landlock confines only the thread that asks for it, and code in a process can take over any of its threads. So each
thread gets a signal, whose handler confines it. glibc changes the user of all threads in the same way, with a signal
that it lets no thread block. This module borrows that signal, as libpsx does for capabilities.

Sources: nptl(7), libpsx(3), Linux ``Documentation/userspace-api/landlock.rst``.
"""

import contextlib
import ctypes
import os
import platform
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.workers.sandbox.system_call_filter import TGKILL

WAIT_S_MAX: Final = 10.0
"""An idle thread answers as soon as it gets a processor."""
_POLL_S: Final = 0.001
_SIGSETXID: Final = 33
_RT_SIGACTION: Final = {"x86_64": 13, "aarch64": 134}
"""glibc's ``sigaction`` refuses this signal."""
_ACTION_BYTES, _MASK_BYTES = 32, 8
"""The kernel's ``struct sigaction``, which begins with the handler, and its set of signals."""
_THREADS: Final = Path("/proc/self/task")

_libc = ctypes.CDLL(None)
_handlers: list[object] = []
"""A thread may still be returning from its handler, which must not be freed."""


def run_in_native_threads(function: Callable[[], bool]) -> int:
    """Call ``function`` in the other threads; return the number of those in which it has not returned True.

    Python's own threads are only counted, because a signal may find them inside the interpreter.
    """
    machine, results = platform.machine(), dict[int, bool]()
    skipped = {running.native_id for running in threading.enumerate()} if machine in _RT_SIGACTION else _others()
    if not _others() - skipped:
        return len(_others())

    def answer(_: int) -> None:
        results[threading.get_native_id()] = function()

    _handlers.append(handler := ctypes.CFUNCTYPE(None, ctypes.c_int)(answer))
    former = ctypes.create_string_buffer(_ACTION_BYTES)
    _libc.syscall(_RT_SIGACTION[machine], _SIGSETXID, None, former, ctypes.c_size_t(_MASK_BYTES))
    address = struct.pack("P", ctypes.cast(handler, ctypes.c_void_p).value)
    borrowed = address + former.raw[len(address) :]
    _libc.syscall(_RT_SIGACTION[machine], _SIGSETXID, borrowed, None, ctypes.c_size_t(_MASK_BYTES))
    until = time.monotonic() + WAIT_S_MAX
    # The threads are listed again after the last answer, because until then a thread could start another.
    while (waiting := _others() - skipped - set(results)) and time.monotonic() < until:
        # The handler takes memory, so it must not interrupt a thread that is doing the same.
        for thread in filter(_is_asleep, waiting):
            _libc.syscall(TGKILL[machine], os.getpid(), thread, _SIGSETXID)
            while thread not in results and thread in _others() and time.monotonic() < until:
                time.sleep(_POLL_S)
        time.sleep(_POLL_S)
    _libc.syscall(_RT_SIGACTION[machine], _SIGSETXID, former, None, ctypes.c_size_t(_MASK_BYTES))
    return len(waiting | (_others() & skipped)) + [*results.values()].count(False)


def _others() -> set[int]:
    return {int(path.name) for path in _THREADS.iterdir()} - {threading.get_native_id()}


def _is_asleep(thread: int) -> bool:
    with contextlib.suppress(OSError):  # it has ended
        return (_THREADS / str(thread) / "stat").read_bytes().rpartition(b")")[2].split()[0] == b"S"
    return False
