"""The files of the blob store, and how a blob is written or fetched into them.

A blob being stored is an ``IncomingBlob`` file, which becomes the blob or is deleted. A blob being fetched is a
``PartialFile``, which stays until it is complete. Both are synchronous and run in threads.

A blob keeps its file when it is stored again or repaired. The sandbox of a trainer or model admits that file by its
inode, and could not open another one of the same name. Only a damaged file that has another name too is replaced.
"""

import contextlib
import errno
import fcntl
import os
import secrets
import signal
import stat
import threading
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO

from agent.drivers.blobs.quota import BlobQuota
from agent.drivers.system import linux_calls
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.disk_errors import as_store_fault, fault_of
from agent.drivers.system.state_files import BY_UMASK, replace_file
from agent.foundation.errors import Corruption, NotFound, Refused, StoreFault
from agent.foundation.ids import ID_BYTES, Digest, short
from agent.logic.distribution.chunk_set import ChunkSet
from agent.logic.distribution.manifest import MANIFEST_BYTES_MAX, Manifest, ManifestBuilder, build, digest_of, encode
from agent.wire.internal.transfers import StreamedBlob
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES

WRITE_BACK_BYTES = 16 << 20
"""The disk begins to write after so many. Gigabytes at the end would hold up every other flush of the site."""


class BlobFiles:
    """The folders of a blob store, and operations on whole files."""

    def __init__(self, directory: Path, reserve_bytes: int, bytes_max: int = 0) -> None:
        """``reserve_bytes``: disk space that stays free; ``bytes_max``: limit for all blobs (0: none)."""
        self.directory = directory
        self.manifests = directory / "manifests"
        self.data = directory / "data"
        self.partial = directory / "partial"
        self.incoming = directory / "incoming"
        self.layouts = directory / "layouts"
        self.room = BlobQuota((self.data, self.partial), reserve_bytes=reserve_bytes, bytes_max=bytes_max)
        self._marked: set[Digest] = set()
        self._removing = threading.Lock()
        self._promoting = threading.Lock()

    def is_held(self, digest: Digest) -> bool:
        """Whether the blob is complete here."""
        return (self.data / name_of(digest)).is_file()

    def read_manifest(self, digest: Digest) -> bytes:
        """Read the encoded manifest; errors as ``BlobStore.read_manifest``."""
        path = self.manifests / name_of(digest)
        try:
            with path.open("rb") as stream:
                size = os.fstat(stream.fileno()).st_size  # read(n) allocates n bytes first
                encoded = stream.read(min(size, MANIFEST_BYTES_MAX) + 1)
        except FileNotFoundError:
            raise absent(digest) from None
        except OSError as error:
            raise fault_of(error, f"manifest {short(digest)} cannot be read") from error
        if digest_of(encoded) != digest:
            path.unlink(missing_ok=True)
            self.demote(digest)
            raise Corruption(f"the manifest of blob {short(digest)} was damaged", why="disk error")
        return encoded

    def demote(self, digest: Digest) -> None:
        """Turn a complete blob into a partial one."""
        self.partial.mkdir(parents=True, exist_ok=True, mode=0o700)
        with contextlib.suppress(FileNotFoundError):
            (self.data / name_of(digest)).rename(self.partial / name_of(digest))
            synced(self.data)

    def make_folders(self) -> None:
        """Create missing folders, durably."""
        for folder in (self.manifests, self.data, self.partial, self.incoming):
            if not folder.is_dir():
                folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                synced(folder.parent)
                synced(folder.parent.parent)

    def keep_manifest(self, digest: Digest, encoded: bytes) -> None:
        """Write the manifest durably, before any data."""
        path = self.manifests / name_of(digest)
        if path.is_file():
            return
        replace_file(path, encoded, mode=BY_UMASK, draft=self.incoming / secrets.token_hex(16))

    def restore_manifest(self, digest: Digest) -> bool:
        """Rebuild the manifest from the blob's data; False if that is incomplete or damaged."""
        name = name_of(digest)
        for file in (self.data / name, self.partial / name):
            with contextlib.suppress(NotFound, Refused):
                encoded = encode(build(file_chunks(file)))
                if digest_of(encoded) == digest:
                    self.make_folders()
                    self.keep_manifest(digest, encoded)
                    if file.parent == self.partial:
                        self.promote(file, digest)
                    return True
        return False

    def map_path(self, digest: Digest) -> Path:
        """Return the path of a partial blob's bitmap of stored chunks, a hint for sites that ask.

        It is not flushed and may be outdated after a crash: chunks are verified when they are read.
        """
        return self.partial / f"{name_of(digest)}.map"

    def promote(self, file: Path, digest: Digest) -> None:
        """Rename a flushed file to the complete blob, durably; delete it if the blob is complete already."""
        self.room.move(file.name, name_of(digest))
        with self._promoting:
            is_surplus = self.is_held(digest)
            if not is_surplus:
                file.rename(self.data / name_of(digest))
        if is_surplus:
            file.unlink(missing_ok=True)
        synced(self.data)
        self.map_path(digest).unlink(missing_ok=True)

    def drop_partial(self, digest: Digest) -> None:
        """Remove a blob's partial file."""
        (self.partial / name_of(digest)).unlink(missing_ok=True)
        self.map_path(digest).unlink(missing_ok=True)

    # --- removing --------------------------------------------------------------------------------
    def mark_removed(self, digest: Digest) -> None:
        """Mark the blob for removal; ``cancel_removal`` cancels it until ``remove`` runs."""
        self._marked.add(digest)

    def cancel_removal(self, digest: Digest) -> None:
        """Cancel a marked removal, or wait for a running one."""
        if digest in self._marked:
            with self._removing:
                self._marked.discard(digest)

    def remove(self, digest: Digest) -> None:
        """Delete a marked blob, complete or partial; ``StoreFault`` if the disk refuses."""
        with self._removing:
            if digest not in self._marked:
                return
            # Data first: a manifest without data is harmless, the opposite is not.
            for path in (
                *(folder / name_of(digest) for folder in (self.data, self.partial)),
                self.map_path(digest),
                self.layouts / name_of(digest),
                self.manifests / name_of(digest),
            ):
                try:
                    path.unlink()
                    synced(path.parent)
                except FileNotFoundError:
                    continue
                except OSError as error:
                    raise fault_of(error, f"blob {short(digest)} cannot be removed") from error
            self._marked.discard(digest)
            self.room.release(name_of(digest))


class IncomingBlob:
    """A blob being stored: a temporary file that becomes the blob or is deleted."""

    def __init__(self, files: BlobFiles, bytes_max: int) -> None:
        self._files = files
        self._bytes_max = min(bytes_max, BLOB_BYTES_MAX)
        self.began_at = monotonic_s()
        self._manifest = ManifestBuilder()
        self._is_closed = False
        self._lock = threading.Lock()
        """Protects the file from being closed while a thread still writes."""
        with as_store_fault("a blob cannot be stored"):
            files.make_folders()
            self._path = files.incoming / secrets.token_hex(16)
            self._file: BinaryIO = self._path.open("xb", buffering=0)

    def close(self) -> None:
        """Delete the file if it was not published; waits for a write in another thread."""
        with self._lock:
            self._is_closed = True
            self._file.close()
            self._path.unlink(missing_ok=True)
            self._files.room.release(self._path.name)

    def add(self, piece: bytes | bytearray | memoryview) -> None:
        """Append data of any length.

        Raises:
            Refused: the blob would be larger than allowed.
            StoreFault: the disk is full or broken.
        """
        if self._manifest.bytes + len(piece) > self._bytes_max:
            raise Refused("the blob is too large", why=f"the limit is {self._bytes_max} bytes")
        self._files.room.require_free(len(piece))
        with self._lock, as_store_fault("a blob cannot be stored"):
            if self._is_closed:  # cancelled meanwhile
                return
            self._files.room.take(self._path.name, self._manifest.bytes + len(piece))
            view = memoryview(piece)
            for at in range(0, len(view), CHUNK_BYTES):  # so much stays in the processor's cache for both uses
                _write_all(self._file, view[at : at + CHUNK_BYTES])
                self._manifest.add(view[at : at + CHUNK_BYTES])
            if self._manifest.bytes % WRITE_BACK_BYTES < len(piece):
                linux_calls.start_write_back(self._file.fileno())

    def adopt(self, path: Path) -> bool:
        """Instead of ``add``: take over a file without copying it; errors as ``add``.

        Return False, and leave the file alone, if it is on another file system or could still be changed.
        The caller makes sure that nothing opens ``path`` meanwhile.
        """
        try:
            file = os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC), "rb", 0)
        except OSError:
            return False
        with contextlib.ExitStack() as unused, self._lock, as_store_fault("a blob cannot be stored"):
            unused.enter_context(file)
            size = os.fstat(file.fileno()).st_size
            if size > self._bytes_max or _has_other_name(path) or not _has_no_writer(file):
                return False
            self._files.room.require_free(0)
            self._files.room.take(self._path.name, size)
            try:
                os.fchmod(file.fileno(), stat.S_IMODE(os.fstat(self._file.fileno()).st_mode))
                path.replace(self._path)
            except OSError:
                return False
            unused.pop_all()
            self._file.close()
            self._file = file
            linux_calls.start_write_back(file.fileno())
            while chunk := file.read(CHUNK_BYTES):
                self._manifest.add(chunk)
        return True

    def publish(self) -> Digest:
        """Make the file the blob, or repair the blob that is here with it; return the digest."""
        self._require_open()
        manifest = self._manifest.finish()
        encoded = encode(manifest)
        digest = digest_of(encoded)
        self._files.cancel_removal(digest)
        with contextlib.suppress(NotFound, Corruption):
            self._files.read_manifest(digest)  # removes a damaged one
        with as_store_fault("a blob cannot be stored"):
            os.fsync(self._file.fileno())
            self._files.keep_manifest(digest, encoded)
            self._keep_earlier_file(digest, manifest)
            self._files.promote(self._path, digest)
        return digest

    def _require_open(self) -> None:
        if self._is_closed:
            raise Refused("the blob was not stored", why="its stream ended early")

    def _keep_earlier_file(self, digest: Digest, manifest: Manifest) -> None:
        """Make the file that the blob has had so far intact, or else get it out of the way."""
        complete, demoted = self._files.data / name_of(digest), self._files.partial / name_of(digest)
        if complete.is_file():
            try:
                self._repair(complete, manifest)
            except OSError:
                self._require_open()
                complete.unlink(missing_ok=True)
            return
        with contextlib.suppress(OSError):
            if not _has_holes(demoted):  # filling those of an unfinished fetch would take the space twice
                self._repair(demoted, manifest)
                self._files.promote(demoted, digest)

    def _repair(self, path: Path, manifest: Manifest) -> None:
        """Overwrite the chunks of that file which are damaged, and flush it; ``OSError`` if it must be replaced."""
        with path.open("rb", buffering=0) as file:
            intact = ChunkSet(len(manifest.chunks), _intact_chunks(file, manifest, lambda: self._is_closed))
            self._require_open()
            if len(intact) == len(manifest.chunks) and os.fstat(file.fileno()).st_size == manifest.bytes:
                os.fsync(file.fileno())  # a fetch or repair that was interrupted has not flushed it
                return
        if _has_other_name(path):
            raise OSError(errno.EMLINK, "the file has another name")
        with self._path.open("rb") as source, path.open("r+b", buffering=0) as file:
            for index in range(len(manifest.chunks)):
                if index not in intact:
                    self._require_open()
                    source.seek(manifest.offset(index))
                    file.seek(manifest.offset(index))
                    _write_all(file, source.read(manifest.length(index)))
            os.ftruncate(file.fileno(), manifest.bytes)
            os.fsync(file.fileno())


class PartialFile:
    """The partial file of one fetch (``agent.drivers.blobs.chunk_sources.ChunkSink``); called in threads."""

    def __init__(self, files: BlobFiles, digest: Digest) -> None:
        self._files = files
        self._digest = digest
        self._path = files.partial / name_of(digest)
        self._file: BinaryIO | None = None
        self._map: BinaryIO | None = None
        self._bits = bytearray()
        self.found_bytes = 0
        self._is_closed = False
        self._lock = threading.Lock()
        """Protects the file from being closed while a thread still writes."""

    def known_manifest(self) -> bytes | None:
        """Return the manifest if it is stored."""
        try:
            return self._files.read_manifest(self._digest)
        except (NotFound, Corruption):
            return None

    def open(self, encoded: bytes, manifest: Manifest) -> ChunkSet:
        """Store the manifest and open the partial file; return the chunks that it has."""
        with as_store_fault(f"blob {short(self._digest)} cannot be fetched"):
            self._files.make_folders()
            self._files.keep_manifest(self._digest, encoded)
            with self._lock:
                if self._is_closed:  # cancelled before it began
                    return ChunkSet(len(manifest.chunks))
                self._files.room.take(self._path.name, manifest.bytes)
                if _has_other_name(self._path):
                    self._path.unlink()
                descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                self._file = os.fdopen(descriptor, "r+b", 0)
                self._file.truncate(manifest.bytes)
                held = ChunkSet(len(manifest.chunks), self._find_chunks(self._file, manifest))
                self._map = self._files.map_path(self._digest).open("wb", 0)
                self._bits = held.bitmap.copy()
                _write_all(self._map, self._bits)
                if self._is_cancelled():  # the file may have more than was found, so it must not be discarded
                    return held
        lacking = manifest.bytes - sum(map(manifest.length, held))
        try:
            self._files.room.require_free(lacking)
        except StoreFault:
            if not held:
                self._discard()
            raise
        return held

    def _find_chunks(self, file: BinaryIO, manifest: Manifest) -> Iterator[int]:
        for index in _intact_chunks(file, manifest, self._is_cancelled):
            self.found_bytes += manifest.length(index)
            yield index

    def _is_cancelled(self) -> bool:
        """Whether another thread has called ``close``."""
        return self._is_closed

    def _discard(self) -> None:
        """Delete the empty partial file, which would count against the quota."""
        self.close()
        self._files.drop_partial(self._digest)
        self._files.room.release(self._path.name)

    def write(self, manifest: Manifest, index: int, data: bytes) -> bool:
        """Verify and store a chunk; False if its hash is wrong."""
        if not manifest.is_chunk(index, data):
            return False
        self._files.room.require_free(len(data))
        with self._lock:
            if self._file is None:  # cancelled meanwhile
                return False
            with as_store_fault(f"blob {short(self._digest)} cannot be fetched"):
                self._file.seek(manifest.offset(index))
                _write_all(self._file, data)
                self._mark_stored(range(index, index + 1))
                if index and not manifest.offset(index) % WRITE_BACK_BYTES:  # chunks from other blobs come fast
                    linux_calls.start_write_back(self._file.fileno())
        return True

    def for_streams(self, manifest: Manifest) -> tuple[StreamedBlob, int]:
        """Return the blob, and the descriptor of the open file."""
        assert self._file is not None, "streams run between open and close"
        blob = StreamedBlob(str(self._files.directory.absolute()), self._digest, manifest.bytes, manifest.chunk_bytes)
        return blob, self._file.fileno()

    def note_stored(self, chunks: range) -> None:
        """Record chunks that a stream has written; ``StoreFault`` if they have used up the disk's reserve."""
        with self._lock, as_store_fault(f"blob {short(self._digest)} cannot be fetched"):
            if self._file is not None:
                self._mark_stored(chunks)
        self._files.room.require_free(0)

    def _mark_stored(self, chunks: range) -> None:
        """Mark the chunks as available to other sites."""
        assert self._map is not None
        for index in chunks:
            self._bits[index // 8] |= 1 << index % 8
        os.pwrite(self._map.fileno(), self._bits[chunks[0] // 8 : chunks[-1] // 8 + 1], chunks[0] // 8)

    def publish(self) -> None:
        """Flush and rename the complete file."""
        with self._lock:
            if self._file is None:
                return
            try:
                os.fsync(self._file.fileno())
            except OSError as error:
                # The kernel may have dropped pages that it could not write: start over.
                self._path.unlink(missing_ok=True)
                raise fault_of(error, f"blob {short(self._digest)} cannot be flushed") from error
            with as_store_fault(f"blob {short(self._digest)} cannot be stored"):
                self._files.promote(self._path, self._digest)

    def close(self) -> None:
        """Close the file after running writes."""
        self._is_closed = True  # ends ``open``, which would hold the lock while it reads up to 256 GiB
        with self._lock:
            if self._file is not None:
                self._file.close()
                self._file = None
            if self._map is not None:
                self._map.close()
                self._map = None


def name_of(digest: Digest) -> str:
    """Return a blob's file name; ``NotFound`` if it is not a digest, so that no path can be injected."""
    if len(digest) != ID_BYTES:
        raise NotFound("that is not a digest", why=f"a digest has {ID_BYTES} bytes")
    return digest.hex()


def absent(digest: Digest) -> NotFound:
    """Return the error for a missing blob."""
    return NotFound(f"blob {short(digest)} is not here")


def _write_all(file: BinaryIO, data: bytes | bytearray | memoryview) -> None:
    view = memoryview(data)
    while view:
        view = view[file.write(view) :]


def _has_other_name(path: Path) -> bool:
    """Whether writing would change a file elsewhere too, such as one that a tool for backups or duplicates linked."""
    try:
        status = path.lstat()
    except FileNotFoundError:
        return False
    return status.st_nlink > 1 or stat.S_ISLNK(status.st_mode)


def _has_no_writer(file: BinaryIO) -> bool:
    """Whether it is a regular file that no process has opened or mapped for writing: only those can be leased."""
    try:
        # If a writer came during the lease, the default signal would end this process. This one is ignored.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    return True


def _has_holes(path: Path) -> bool:
    with path.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        return size > 0 and os.lseek(file.fileno(), 0, os.SEEK_HOLE) < size


def file_chunks(path: Path, wanted: range | None = None) -> Iterator[bytes]:
    """Yield the chunks of a regular file; ``NotFound`` or ``Refused`` if it cannot be read."""
    return file_bytes(path, None if wanted is None else range(wanted.start * CHUNK_BYTES, wanted.stop * CHUNK_BYTES))


def file_bytes(path: Path, wanted: range | None) -> Iterator[bytes]:
    """Yield these bytes (None: all) of a regular file, a chunk's length at a time; errors as ``file_chunks``."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        raise NotFound(f"there is no file {path.name}") from None
    except OSError as error:
        raise Refused(f"file {path.name} cannot be read", why=error.strerror or "") from None
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise Refused(f"{path.name} is not a regular file")
    with os.fdopen(descriptor, "rb") as stream:
        stream.seek(0 if wanted is None else wanted.start)
        for at in count() if wanted is None else wanted[::CHUNK_BYTES]:
            if not (chunk := stream.read(CHUNK_BYTES if wanted is None else min(CHUNK_BYTES, wanted.stop - at))):
                return
            yield chunk


def _intact_chunks(file: BinaryIO, manifest: Manifest, is_cancelled: Callable[[], bool]) -> Iterator[int]:
    """Yield the chunks of a partial file that match the manifest; holes are skipped without reading."""
    descriptor = file.fileno()
    data_from = 0
    for index in range(len(manifest.chunks)):
        if is_cancelled():
            return
        start, length = manifest.offset(index), manifest.length(index)
        if data_from < start:
            try:
                data_from = os.lseek(descriptor, start, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:  # no data after `start`
                    raise
                return
        if data_from >= start + length:
            continue
        try:
            data = os.pread(descriptor, length, start)
        except OSError as error:
            if error.errno != errno.EIO:  # an unreadable sector: writing the chunk repairs it
                raise
            continue
        if manifest.is_chunk(index, data):
            yield index
