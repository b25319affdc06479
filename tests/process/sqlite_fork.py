"""Forks a process while its other threads use SQLite.

SQLite has a few locks for the whole process. If another thread holds one during a fork, nothing releases it in the
child, which then hangs when it opens a database.
"""

import _sqlite3
import ctypes
import os
import time

STATIC_MUTEXES = (2, 3, 4, 5, 6, 7, 11)
"""``SQLITE_MUTEX_STATIC_MAIN``, ``MEM``, ``OPEN``, ``PRNG``, ``LRU``, ``PMEM`` and ``VFS1``."""

_library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
_library.sqlite3_initialize()
_library.sqlite3_mutex_alloc.restype = ctypes.c_void_p
_mutexes = [ctypes.c_void_p(_library.sqlite3_mutex_alloc(number)) for number in STATIC_MUTEXES]


def fork() -> int:
    """As ``os.fork``, at a moment when no other thread holds one of these locks."""
    while True:
        # Waiting for one lock while holding the others could block the thread that has it.
        held = [mutex for mutex in _mutexes if _library.sqlite3_mutex_try(mutex) == 0]
        try:
            if len(held) == len(_mutexes):
                return os.fork()
        finally:
            for mutex in held:
                _library.sqlite3_mutex_leave(mutex)
        time.sleep(0.001)
