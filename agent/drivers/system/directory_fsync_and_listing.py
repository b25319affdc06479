"""Directories on disk: make changed names durable, and list files."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from agent.drivers.system.platforms import IS_WINDOWS
from agent.foundation.ids import ID_BYTES, Digest


def synced(directory: Path) -> None:
    """Make created, renamed and deleted names in ``directory`` durable (fsync). Windows has no such call."""
    if IS_WINDOWS:
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def files_in(folder: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield name and ``stat`` result of the regular files in ``folder``."""
    with suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                if entry.is_file(follow_symlinks=False):
                    yield entry.name, entry.stat(follow_symlinks=False)


def blobs_in(folder: Path) -> Iterator[tuple[Digest, os.stat_result]]:
    """As ``files_in``, for the files that are named by a digest."""
    for name, status in files_in(folder):
        if len(name) == 2 * ID_BYTES:
            yield Digest(bytes.fromhex(name)), status
