"""Forks a process while its other threads use SQLite.

SQLite has a few locks for the whole process. If another thread holds one during a fork, nothing releases it in the
child, which then hangs when it opens a database.
"""

import _sqlite3
import ctypes
import io
import os

STATIC_MUTEXES = (2, 3, 4, 5, 6, 7, 11)
"""``SQLITE_MUTEX_STATIC_MAIN``, ``MEM``, ``OPEN``, ``PRNG``, ``LRU``, ``PMEM`` and ``VFS1``."""
ATTEMPTS_MAX = 100
"""Beside a thread that does nothing but use SQLite, about one fork in five meets a held lock."""

_library = ctypes.CDLL(getattr(_sqlite3, "__file__", None))
_library.sqlite3_initialize()
_library.sqlite3_mutex_alloc.restype = ctypes.c_void_p
_mutexes = [ctypes.c_void_p(_library.sqlite3_mutex_alloc(number)) for number in STATIC_MUTEXES]


def fork() -> int:
    """As ``os.fork``; a child that has inherited a held lock ends at once, and another one is forked.

    Taking the locks before the fork would deadlock: Python's threads wait for them while they hold the interpreter.
    """
    for _ in range(ATTEMPTS_MAX):
        reading, writing = os.pipe()
        with io.FileIO(reading, "r") as from_child, io.FileIO(writing, "w") as to_parent:
            pid = os.fork()
            if pid == 0:
                is_usable = all(map(_is_free, _mutexes))
                to_parent.write(bytes([is_usable]))
                if not is_usable:
                    os._exit(0)
                return 0
            to_parent.close()
            if from_child.read(1) != bytes([False]):
                return pid
        os.waitpid(pid, 0)
    raise OSError(f"another thread held a lock of SQLite at each of {ATTEMPTS_MAX} forks")


def _is_free(mutex: ctypes.c_void_p) -> bool:
    if _library.sqlite3_mutex_try(mutex) != 0:
        return False
    _library.sqlite3_mutex_leave(mutex)
    return True
