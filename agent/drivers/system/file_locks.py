"""Locks on files (flock(2)), which the kernel releases however their holder ends."""

import fcntl
import os
from pathlib import Path
from typing import Self


class FileLock:
    """A lock that is held from its creation until ``release``. Two in one process exclude each other too."""

    def __init__(self, path: Path, *, is_shared: bool = False, waits: bool = True) -> None:
        """Take the lock; the file is created if it is missing.

        Raises:
            BlockingIOError: somebody else has it, and ``waits`` is false.
        """
        self.descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(
                self.descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | (0 if waits else fcntl.LOCK_NB)
            )
        except BaseException:
            os.close(self.descriptor)
            raise

    def __enter__(self) -> Self:
        """Keep it until the block ends."""
        return self

    def __exit__(self, *_: object) -> None:
        """Release it."""
        self.release()

    def release(self) -> None:
        """Release it, also for the forked children that have inherited it."""
        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        os.close(self.descriptor)


def is_locked(path: Path, *, ignores_shared: bool = False) -> bool:
    """Whether somebody holds a lock on the file."""
    try:
        FileLock(path, is_shared=ignores_shared, waits=False).release()
    except BlockingIOError:
        return True
    return False
