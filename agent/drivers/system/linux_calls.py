"""System calls of Linux that some builds of Python lack: memory files, their seals, and process descriptors.

A Python has only what the headers knew with which it was compiled, and conda-forge compiles with old ones. The numbers
are the same on x86-64 and arm64.

Sources: memfd_create(2), fcntl(2), syncfs(2), sync_file_range(2), pidfd_open(2), pidfd_send_signal(2), tcp(7).
"""

import ctypes
import os
from functools import cache
from typing import Final

F_ADD_SEALS: Final = 1033
F_GET_SEALS: Final = 1034
F_SEAL_SEAL: Final = 1
F_SEAL_SHRINK: Final = 2
F_SEAL_GROW: Final = 4
TCP_NOTSENT_LOWAT: Final = 25

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_SYNC_FILE_RANGE_WRITE = 2
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


@cache
def _libc() -> ctypes.CDLL:
    """Loaded at its first use, so that other systems can import this module."""
    return ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, *, may_seal: bool = False) -> int:
    """Return the descriptor of a new file in memory. Programs that this process starts do not inherit it."""
    return _checked(_libc().memfd_create(name.encode(), _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if may_seal else 0)))


def fcntl(descriptor: int, command: int, argument: int = 0) -> int:
    """Add or get the seals of a file in memory."""
    return _checked(_libc().fcntl(descriptor, command, argument))


def syncfs(descriptor: int) -> None:
    """Wait until all of the descriptor's file system is on disk."""
    _checked(_libc().syncfs(descriptor))


def start_write_back(descriptor: int) -> None:
    """Have the disk begin to write the file's changes. This promises nothing; errors show at the next fsync."""
    _libc().sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


def pidfd_open(pid: int) -> int:
    """Return a descriptor of the process, which becomes readable when the process ends."""
    return _checked(_libc().syscall(_PIDFD_OPEN, pid, 0))


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to the process of a descriptor."""
    _checked(_libc().syscall(_PIDFD_SEND_SIGNAL, descriptor, number, None, 0))


def _checked(outcome: int) -> int:
    if outcome < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return outcome
