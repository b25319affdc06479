"""The package that carries a version of the agent to the sites, made so that most of its pieces rarely change.

Each file is compressed on its own. Large ones begin at the start of a chunk, and so does each group of small ones: a
library is always in the same group, and the agent's own files are the last. So an upgrade that leaves the libraries as
they are sends only the end of the package (``drivers/blobs/chunk_reuse.py``). After the files follow an ``Index`` and
the length of it in 8 bytes.
"""

import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import PurePosixPath
from tempfile import TemporaryFile
from typing import IO, Annotated, BinaryIO

from agent.foundation.errors import Malformed
from agent.wire.limits import CHUNK_BYTES
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, Range, pack, unpack

FILES_MAX = 65_536
"""Ten times what the agent and its libraries have."""
INDEX_BYTES_MAX = 16 << 20
UNPACKED_BYTES_MAX = 4 << 30
"""Ten times what they take."""
PIECE_BYTES = 1 << 20
LINKS_OUT = ("/usr/bin/python3", "/opt/atoll/extras/")
"""Where symbolic links may point outside of the version: to the interpreter and to what all versions share."""
OWN = ("/site-packages/agent/", "/site-packages/atoll_agent-", "share/atoll/", "bin/", "pyvenv.cfg")
"""Parts of the names of files that differ between versions."""
GROUPS = 16
"""Groups of libraries. Each wastes half a chunk on average."""
_LENGTH_BYTES = 8


@dataclass(frozen=True, slots=True)
class PackedFile:
    """A file or symbolic link of the version."""

    path: Annotated[str, AtMost(1024)]
    """Relative to the version's folder."""
    mode: Annotated[int, Range(0, 0o777)]
    mtime_s: Counter
    """Compiled Python files name the time of their source."""
    size: Counter = 0
    offset: Counter = 0
    packed: Counter = 0
    """Compressed size."""
    link: Annotated[str, AtMost(1024)] = ""
    """Target of a symbolic link, which has no content."""


@dataclass(frozen=True, slots=True)
class Index:
    """What the package has."""

    files: Annotated[tuple[PackedFile, ...], AtMost(FILES_MAX)]


def write_archive(target: BinaryIO, files: Iterable[tuple[PackedFile, IO[bytes] | None]]) -> None:
    """Write a package; ``files`` are read once, in their order."""
    with TemporaryFile() as heap:
        entries = [_compressed(file, content, heap) for file, content in files]
        entries.sort(key=lambda entry: (_group(entry), entry.path))
        placed: list[PackedFile] = []
        for entry in entries:
            is_next = not placed or _group(entry) != _group(placed[-1])
            if entry.packed >= CHUNK_BYTES or is_next:
                target.write(bytes(-target.tell() % CHUNK_BYTES))
            heap.seek(entry.offset)
            placed.append(replace(entry, offset=target.tell()))
            _copy(heap, target, entry.packed)
    index = zlib.compress(pack(Index(tuple(placed))))
    target.write(index)
    target.write(len(index).to_bytes(_LENGTH_BYTES, "big"))


def _group(entry: PackedFile) -> int:
    """Return the group of a small file; -1 for a large one."""
    if entry.packed >= CHUNK_BYTES:
        return -1
    if any(part in entry.path for part in OWN):
        return GROUPS
    name = entry.path.partition("/site-packages/")[2] or entry.path
    return zlib.crc32(name.partition("/")[0].encode()) % GROUPS


def _compressed(entry: PackedFile, content: IO[bytes] | None, heap: IO[bytes]) -> PackedFile:
    """Append the file's compressed content to ``heap``."""
    if content is None:
        return entry
    begin, size, packer = heap.tell(), 0, zlib.compressobj()
    while piece := content.read(PIECE_BYTES):
        size += len(piece)
        heap.write(packer.compress(piece))
    heap.write(packer.flush())
    return replace(entry, size=size, offset=begin, packed=heap.tell() - begin)


def _copy(source: IO[bytes], target: IO[bytes], count: int) -> None:
    while count:
        piece = source.read(min(count, PIECE_BYTES))
        assert piece, "written before"
        target.write(piece)
        count -= len(piece)


def read_index(archive: BinaryIO) -> tuple[PackedFile, ...]:
    """Return the files of a package, checked: none can be written outside of the version's folder.

    Raises:
        Malformed: it is no such package, or not a proper one.
    """
    end = archive.seek(0, 2)
    if end < _LENGTH_BYTES:
        raise Malformed("the package is empty")
    archive.seek(end - _LENGTH_BYTES)
    length = int.from_bytes(archive.read(_LENGTH_BYTES), "big")
    if length > min(end - _LENGTH_BYTES, INDEX_BYTES_MAX):
        raise Malformed("this is not a package of the agent")
    archive.seek(end - _LENGTH_BYTES - length)
    packed, reader = archive.read(length), zlib.decompressobj()
    try:
        plain = reader.decompress(packed, INDEX_BYTES_MAX)
    except zlib.error as error:
        raise Malformed("the package's index does not decode", why=str(error)) from None
    files = unpack(Index, plain, INDEX_BYTES_MAX).files
    _check(files)
    if any(file.offset > end for file in files):
        raise Malformed("the package's index names a place beyond its end")
    return files


def _check(files: tuple[PackedFile, ...]) -> None:
    names = {file.path for file in files}
    if len(names) != len(files):
        raise Malformed("the package has two files of one name")
    if sum(file.size for file in files) > UNPACKED_BYTES_MAX:
        raise Malformed("the package is too large", why=f"{UNPACKED_BYTES_MAX >> 30} GiB is the limit")
    for file in files:
        path = PurePosixPath(file.path)
        is_within = file.path == str(path) and not path.is_absolute() and ".." not in path.parts
        if not is_within or "\0" in file.path + file.link or file.path == ".":
            raise Malformed(f"the package has a file {file.path!r:.80}", why="it is outside of it")
        if any(str(above) in names for above in path.parents):
            raise Malformed(f"the package has a file {file.path!r:.80}", why="it is below another file")
        if file.link and not _is_link_allowed(path, file.link):
            raise Malformed(f"the package has a link {file.path!r:.80}", why=f"it points to {file.link!r:.80}")


def _is_link_allowed(path: PurePosixPath, link: str) -> bool:
    if link.startswith("/"):
        return link.startswith(LINKS_OUT) and ".." not in PurePosixPath(link).parts
    depth = len(path.parts) - 1
    for part in PurePosixPath(link).parts:
        depth += -1 if part == ".." else 1
        if depth < 0:
            return False
    return True


def contents(archive: BinaryIO, entry: PackedFile) -> Iterator[bytes]:
    """Yield the content of a file in pieces.

    Raises:
        Malformed: it is not what the index says.
    """
    archive.seek(entry.offset)
    left, size, reader = entry.packed, 0, zlib.decompressobj()
    while not reader.eof and size <= entry.size:
        packed = reader.unconsumed_tail
        if not packed:
            packed = archive.read(min(left, PIECE_BYTES))
            left -= len(packed)
        try:
            piece = reader.decompress(packed, PIECE_BYTES)
        except zlib.error:
            break
        if not packed and not piece:
            break  # it was cut
        size += len(piece)
        if size <= entry.size:
            yield piece
    if not reader.eof or size != entry.size:
        raise Malformed(f"{entry.path!r:.80} in the package is damaged")
