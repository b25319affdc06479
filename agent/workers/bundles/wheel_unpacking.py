"""Unpacks wheels into a folder for the code that needs them, and runs nothing of them.

``python -m agent.workers.bundles.wheel_unpacking FOLDER WHEELS``: standard input is a file with all wheels, and
``WHEELS`` a JSON list of those to unpack, each as ``[name, start, size, sha256]``. If it fails, standard output says
why. The archives are not trusted, so the process may write to the folder only, and read nothing else.

As pip does, it puts the files of ``purelib`` and ``platlib`` beside the others. It leaves out what acts by itself or
belongs elsewhere: scripts, ``.pth`` files, headers and compiled source. The source is compiled here instead, because
processes that use the folder cannot write to it.

Source: https://packaging.python.org/en/latest/specifications/binary-distribution-format/
"""

import compileall
import hashlib
import json
import os
import re
import stat
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import BinaryIO
from zipfile import ZipFile

from agent.drivers.system.platforms import IS_WINDOWS
from agent.foundation.errors import Malformed
from agent.workers.sandbox.conversion_sandbox import confine_on_linux

FILES_MAX = 100_000
"""Most files in all wheels together; SciPy has 1,500."""
UNPACKED_BYTES_MAX = 4 << 30
"""Compiled libraries shrink to a third."""
NAME_CHARS_MAX = 500
PIECE_BYTES = 1 << 20
MEMORY_BYTES = 1 << 30
"""Some archive formats and the compiler need hundreds of MiB."""
NICENESS = 19
INSTALLED = ("purelib", "platlib")

Place = tuple[str, int, int, str]
"""Name of a wheel, its start and size in the common file, and its SHA-256 in hex."""


class Unpacking:
    """Unpacks wheels into one folder, within limits that hold for all of them."""

    def __init__(self, folder: Path, files_max: int = FILES_MAX, bytes_max: int = UNPACKED_BYTES_MAX) -> None:
        """``folder``: empty."""
        self._folder, self._files_left, self._bytes_left = folder, files_max, bytes_max

    def unpack(self, source: BinaryIO, wheel: Place) -> None:
        """Unpack one wheel of the common file.

        Raises:
            Malformed: it is not the file that was approved, or contains links, unsafe names or too much data.
        """
        name, start, size, sha256 = wheel
        source.seek(start)
        with tempfile.TemporaryFile(dir=self._folder) as copy:
            hashed = hashlib.sha256()
            while size and (piece := source.read(min(size, PIECE_BYTES))):
                size -= len(piece)
                hashed.update(piece)
                copy.write(piece)
            if hashed.hexdigest() != sha256:
                raise Malformed(f"{name} is not the file that belongs to the code")
            with ZipFile(copy) as archive:
                self._unpack(name, archive)

    def _unpack(self, wheel: str, archive: ZipFile) -> None:
        entries = archive.infolist()
        self._files_left -= len(entries)
        if self._files_left < 0:
            raise Malformed(f"{wheel} has too many files")
        for entry in entries:
            if stat.S_ISLNK(entry.external_attr >> 16):
                raise Malformed(f"{wheel} has a link: {entry.filename!r}")
            path = _place(wheel, entry.filename)
            if entry.is_dir() or path is None:
                continue
            target = self._folder / path
            target.parent.mkdir(parents=True, exist_ok=True)
            with archive.open(entry) as content, target.open("wb") as out:
                while piece := content.read(PIECE_BYTES):
                    self._bytes_left -= len(piece)
                    if self._bytes_left < 0:
                        raise Malformed(f"{wheel} is too large when it is unpacked")
                    out.write(piece)


def _place(wheel: str, name: str) -> PurePosixPath | None:
    """Where a file of the archive belongs in the folder; None: nowhere.

    Raises:
        Malformed: its name leads out of the folder.
    """
    parts = name.removesuffix("/").split("/")
    is_inside = not {"", ".", ".."} & {*parts} and "\\" not in name
    if IS_WINDOWS and ":" in name:  # a drive
        is_inside = False
    if not is_inside or len(name) > NAME_CHARS_MAX or not name.isprintable():
        raise Malformed(f"{wheel} has a file with the name {name[:NAME_CHARS_MAX]!r}")
    if parts[0].endswith(".data"):
        if len(parts) == 1 or parts[1] not in INSTALLED:
            return None
        parts = parts[2:]
    acts_by_itself = len(parts) == 1 and parts[0].endswith(".pth")
    return None if not parts or acts_by_itself or "__pycache__" in parts else PurePosixPath(*parts)


def unpack_all(source: BinaryIO, wheels: Sequence[Place], folder: Path) -> str:
    """Unpack and compile; return why that failed, or an empty text."""
    unpacking = Unpacking(folder)
    # Over half the source of pandas, and never imported.
    tests = re.compile(".+".join(map(re.escape, (f"{folder}{os.sep}", f"{os.sep}tests{os.sep}"))))
    try:
        for wheel in wheels:
            unpacking.unpack(source, wheel)
        compileall.compile_dir(folder, quiet=2, rx=tests)
    except Exception as error:  # noqa: BLE001 - damaged archives raise anything
        return str(error) or type(error).__name__
    return ""


def main() -> int:
    """Return 0 if all is unpacked."""
    folder = Path(sys.argv[1])
    if not IS_WINDOWS:
        os.nice(NICENESS)
    confine_on_linux(read=(), write=(folder,), memory_bytes=MEMORY_BYTES)
    fault = unpack_all(sys.stdin.buffer, json.loads(sys.argv[2]), folder)
    sys.stdout.write(fault)
    return 1 if fault else 0


if __name__ == "__main__":
    sys.exit(main())
