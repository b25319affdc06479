"""Reads the agent's Debian package (deb(5)): an ``ar`` archive with two ``tar`` archives."""

import lzma
import re
import tarfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import IO, BinaryIO, Literal

from agent.cli.shared.tar_entries import CheckedEntry
from agent.drivers.system.release_archive import PIECE_BYTES, UNPACKED_BYTES_MAX, PackedFile
from agent.foundation.errors import UsageError

MAGIC = b"!<arch>\n"
HEADER_BYTES = 60
PART_BYTES_MAX = 2 << 30
VERSIONS = "opt/atoll/versions/"
MACHINES = {"amd64": "x86_64", "arm64": "aarch64", "armhf": "armv7l", "riscv64": "riscv64"}
"""Debian's names of machine types, and those of ``uname``."""
_DAMAGE = (
    tarfile.TarError,
    lzma.LZMAError,
    zlib.error,
    EOFError,
    KeyError,
    OSError,
    OverflowError,
    RecursionError,
    ValueError,
)
"""What ``tarfile`` raises for damaged archives. They are in memory, so no OSError is one of the disk."""
_MODES: dict[bytes, Literal["r:gz", "r:xz", "r:bz2"]] = {b"\x1f\x8b": "r:gz", b"\xfd7": "r:xz", b"BZ": "r:bz2"}
"""By the first bytes. Left to guess, ``tarfile`` takes damage for an old LZMA file that needs gigabytes."""
_ARCHITECTURE = re.compile(r"^Architecture: *(\S+)", re.MULTILINE)


class DebianPackage:
    """The version of the agent in a package."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        """``file``: the open package.

        Raises:
            UsageError: it is not a package of the agent.
        """
        self._path = path
        if file.read(len(MAGIC)) != MAGIC:
            raise self._not_a_package("it is not a Debian package")
        parts = {name.partition(".")[0]: data for name, data in self._parts(file)}
        if not {"control", "data"} <= parts.keys():
            raise self._not_a_package("a part is missing")
        with self._reporting_damage(), self._opened(parts["control"]) as control:
            texts = [member for member in control if member.name.removeprefix("./") == "control"]
            content = control.extractfile(texts[0]) if texts else None
            text = content.read(PIECE_BYTES).decode(errors="replace") if content is not None else ""
        found = _ARCHITECTURE.search(text)
        self.machine = MACHINES.get(found[1], found[1]) if found else ""
        with self._reporting_damage():
            self._data = self._opened(parts["data"])
            self.version = self._version()

    def files(self) -> Iterator[tuple[PackedFile, IO[bytes] | None]]:
        """Yield the files of the version, each with its content.

        Raises:
            UsageError: the package is damaged.
        """
        top = f"{VERSIONS}{self.version}/"
        with self._reporting_damage():
            for entry in self._data:
                name = entry.name.removeprefix("./").removeprefix("/")
                if not name.startswith(top) or entry.isdir():
                    continue
                (name + entry.linkname).encode()  # the index takes only UTF-8
                packed = PackedFile(
                    name.removeprefix(top),
                    entry.mode & 0o777,
                    int(entry.mtime),
                    link=entry.linkname if entry.issym() else "",
                )
                content = None if entry.issym() else self._data.extractfile(entry)
                # Read here: the caller could not tell damage from a full disk.
                yield packed, None if content is None else _read(content, UNPACKED_BYTES_MAX + 1)
            while self._data.fileobj.read(PIECE_BYTES):
                pass  # the decompressor compares its checksum at the very end

    def _version(self) -> str:
        for entry in self._data:
            name = entry.name.removeprefix("./").removeprefix("/")
            if name.startswith(VERSIONS) and (version := name.removeprefix(VERSIONS).split("/")[0]):
                return version
        raise self._not_a_package(f"it has nothing in /{VERSIONS}")

    def _parts(self, file: BinaryIO) -> Iterator[tuple[str, BytesIO]]:
        while len(header := file.read(HEADER_BYTES)) == HEADER_BYTES:
            name, size = header[:16].decode("ascii", "replace").strip(" /"), header[48:58].strip()
            if not size.isdigit() or int(size) > PART_BYTES_MAX:
                raise self._not_a_package("it is damaged")
            data = _read(file, int(size))
            if len(data.getbuffer()) < int(size):
                raise self._not_a_package("it was cut off")
            yield name, data
            file.read(int(size) % 2)

    def _opened(self, data: BytesIO) -> tarfile.TarFile:
        try:
            return tarfile.open(fileobj=data, mode=_MODES.get(bytes(data.getbuffer()[:2]), "r:"), tarinfo=CheckedEntry)
        except tarfile.TarError as error:
            raise self._not_a_package(f"it is damaged, or its compression is not supported: {error}") from None

    @contextmanager
    def _reporting_damage(self) -> Iterator[None]:
        try:
            yield
        except _DAMAGE as error:
            raise self._not_a_package(f"it is damaged: {error}") from None

    def _not_a_package(self, why: str) -> UsageError:
        return UsageError(
            f"{self._path} is not a package of Atoll", why=why, mend="name the file that `make package` built"
        )


def _read(file: IO[bytes], bytes_max: int) -> BytesIO:
    """Read in pieces, because ``read`` allocates all that a damaged header claims."""
    data = BytesIO()
    while piece := file.read(min(PIECE_BYTES, bytes_max - data.tell())):
        data.write(piece)
    data.seek(0)
    return data
