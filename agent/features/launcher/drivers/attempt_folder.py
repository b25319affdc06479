"""The folder of one attempt, which the agent shares with the hosts.

The hosts can write there, and must not be able to make the agent copy one of its own files, such as a key. So the agent
follows no link in this folder, and reads only regular files.
"""

import os
import stat
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

PIECE_BYTES: Final = 1 << 20


class AttemptFolder:
    """A new folder that only the agent's user may enter. All methods raise ``OSError``."""

    def __init__(self, parent: Path, prefix: str) -> None:
        """Make the folder in ``parent``."""
        self.path = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
        self._descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        self.is_abandoned = False
        """Set by another thread, to end ``put`` early."""

    def close(self) -> None:
        """Stop using the folder, without deleting it."""
        os.close(self._descriptor)

    def create(self, name: str) -> BinaryIO:
        """Open a new file for writing."""
        return os.fdopen(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self._descriptor), "wb")

    def open(self, name: str) -> BinaryIO:
        """Open a file for reading."""
        return _regular_file(name, self._descriptor)

    def put(self, source: Path, name: str) -> None:
        """Copy a file into the folder."""
        with source.open("rb") as given, self.create(name) as copy:
            while piece := given.read(PIECE_BYTES):
                if self.is_abandoned:
                    raise InterruptedError
                copy.write(piece)

    def take(self, name: str, target: Path, is_wanted: Callable[[str], bool], bytes_max: int, files_max: int) -> None:
        """Copy those entries of the subfolder ``name`` whose names are wanted, and fail if they are too large."""
        for number, (path, folder) in enumerate(self._files(name, is_wanted)):
            for parent in reversed(path.parents[:-1]):  # never ``target``, which a cancellation may have deleted
                (target / parent).mkdir(exist_ok=True)
            with _regular_file(path.name, folder) as given, (target / path).open("wb") as copy:
                while piece := given.read(PIECE_BYTES):
                    bytes_max -= copy.write(piece)
                    if bytes_max < 0 or number >= files_max:
                        raise OSError(0, "the ranks have left more than [training.code] disk_mib allows")

    def _files(self, name: str, is_wanted: Callable[[str], bool]) -> Iterator[tuple[Path, int]]:
        """Yield the path of each file below the subfolder, with a descriptor of the folder that it is in."""
        for parent, folders, files, descriptor in os.fwalk(name, dir_fd=self._descriptor):
            if parent == name:
                folders[:], files[:] = filter(is_wanted, folders), filter(is_wanted, files)
            yield from ((Path(parent, file).relative_to(name), descriptor) for file in files)


def _regular_file(name: str, folder: int) -> BinaryIO:
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(0, f"{name} is not a regular file")
    return os.fdopen(descriptor, "rb")
