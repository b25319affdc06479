"""Counts a process's copied bytes and function calls in the file ``$ATOLL_COUNTS/PID``; see ``request_costs``.

The file is mapped before a sandbox closes, and counting makes no system call. Its first number is the copied bytes, and
each further one the calls of one Python function, together with its calls of built-in functions.
"""

import ctypes
import mmap
import os
import signal
import sys
import threading
from pathlib import Path

FUNCTIONS_MAX = 1 << 14

with Path(os.environ["ATOLL_COUNTS"], str(os.getpid())).open("w+b") as file:
    file.truncate(8 * FUNCTIONS_MAX)
    counts = (ctypes.c_uint64 * FUNCTIONS_MAX).from_buffer(mmap.mmap(file.fileno(), 0))
places = {}


def count(frame, event, _) -> None:
    if event in ("call", "c_call"):
        counts[places.setdefault(id(frame.f_code), len(places) + 1)] += 1


def begin_thread(*_) -> None:
    """The worker's watchdog wakes every 20 ms, which on a busy machine is during every request."""
    sys.setprofile(None if threading.current_thread().name == "watchdog" else count)


def begin(*_) -> None:
    ctypes.c_void_p.in_dll(ctypes.CDLL(None), "copied_bytes").value = ctypes.addressof(counts)
    sys.setprofile(count)


threading.setprofile(begin_thread)
signal.signal(signal.SIGUSR2, begin)  # counting would slow the imports
