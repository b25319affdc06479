"""Opens files whose descriptors are passed to confined workers, which need no paths."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from agent.drivers.system.file_descriptors import open_without_link
from agent.logic.training.trainer_messages import AttemptFailed


@contextlib.contextmanager
def opened(path: Path) -> Iterator[int]:
    """Open a file read-only."""
    try:
        descriptor = open_without_link(path)
    except OSError as error:
        raise AttemptFailed(f"cannot read {path}", why=error.strerror or "") from None
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def created(path: Path) -> Iterator[int]:
    """Create an empty file, which is deleted if the block fails."""
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags, 0o600)
    except OSError as error:
        raise AttemptFailed(f"cannot write {path}", why=error.strerror or "") from None
    try:
        yield descriptor
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    finally:
        os.close(descriptor)
