"""Opens, locks and waits for descriptors, where Windows lacks the calls of Unix."""

import errno
import os
import select
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

PEEK_S: Final = 0.005
"""How often Windows, which cannot wait for several pipes, looks at them."""


def open_without_link(path: Path) -> int:
    """Open a file for reading. It does not wait for the writer of a FIFO.

    Raises:
        OSError: it cannot be opened, or is a symbolic link.
    """
    if sys.platform == "win32":
        if path.is_symlink():
            raise OSError(errno.ELOOP, "it is a symbolic link", str(path))
        flags = os.O_BINARY
    else:
        flags = os.O_NOFOLLOW | os.O_NONBLOCK
    return os.open(path, os.O_RDONLY | flags)


def lock_folder(folder: Path, *, is_shared: bool) -> int | None:
    """Lock a folder until the returned descriptor is closed; None on Windows, which cannot.

    A shared lock waits for an exclusive one, which is only ever tried.

    Raises:
        BlockingIOError: the lock is exclusive, and another process has one.
        OSError: the folder cannot be opened, or its file system has no locks.
    """
    if sys.platform == "win32":
        return None
    import fcntl  # noqa: PLC0415 - Windows lacks it

    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def wait_for_pipes(pipes: Collection[int], limit_s: float) -> list[int]:
    """Return the pipes that have data or are closed; empty if there is none within ``limit_s``."""
    if sys.platform == "win32":
        end_at = time.monotonic() + limit_s
        while not (ready := [pipe for pipe in pipes if _is_readable(pipe)]) and time.monotonic() < end_at:
            time.sleep(PEEK_S)
        return ready
    if not hasattr(select, "poll"):  # some builds for macOS; select fails for descriptors above 1,023
        return select.select(list(pipes), [], [], limit_s)[0]
    poller = select.poll()
    for pipe in pipes:
        poller.register(pipe, select.POLLIN)
    return [pipe for pipe, _ in poller.poll(1000 * limit_s)]


if sys.platform == "win32":
    import _winapi
    import msvcrt

    def _is_readable(pipe: int) -> bool:
        try:
            return _winapi.PeekNamedPipe(msvcrt.get_osfhandle(pipe))[0] != 0
        except BrokenPipeError:
            return True
