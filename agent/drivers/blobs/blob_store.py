"""Content-addressed blob store on disk: a blob's name is the hash of its manifest.

Layout below one directory (names are digests in hex, never external input)::

    manifests/<digest>   the encoded manifest; there before any byte of data
    data/<digest>        the complete blob; its presence *is* completeness
    partial/<digest>     what a fetch has so far; chunks in place, the rest holes
    layouts/<digest>     where its tensors are; a cache that any process may fill (``layout_files.py``)
    incoming/<random>    what is being put here; emptied by ``sweep``

A chunk is hashed before it is written. Data moves to ``data/`` by fsync, rename and fsync of the directory. An
interrupted fetch verifies its partial file and continues. If a chunk turns out to be damaged, the blob moves
back to ``partial/``, so that the next fetch replaces only the damaged chunks. ``reserve_bytes`` of the disk
always stay free, and all blobs together never exceed ``bytes_max``.

Reading (``read_manifest``, ``read_chunk``, ``is_held``, ``path``) is synchronous and works from any process of
the site. Only the control process may write, and its transfer process into partial files.
"""

import asyncio
import contextlib
import errno
import os
import secrets
import threading
from collections.abc import AsyncIterator, Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from agent.drivers.blobs.chunk_sources import ChunkSource
from agent.drivers.blobs.fetch import BlobFetch
from agent.drivers.blobs.fetch_progress import FetchProgress
from agent.drivers.blobs.file_writing import (
    BlobFiles,
    IncomingBlob,
    PartialFile,
    absent,
    file_bytes,
    file_chunks,
    name_of,
)
from agent.drivers.blobs.layout_files import LayoutFiles
from agent.drivers.blobs.manifest_cache import ManifestCache
from agent.drivers.blobs.model_space import ModelSpace
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.directory_fsync_and_listing import blobs_in
from agent.drivers.system.disk_errors import fault_of
from agent.drivers.system.shielding import shield
from agent.foundation.disk_space import RESERVE_BYTES
from agent.foundation.errors import Busy, Corruption, NotFound
from agent.foundation.ids import ID_BYTES, Digest, short
from agent.foundation.randomness import Rng
from agent.logic.distribution.fetch_events import FetchNotice, SourceRole
from agent.logic.distribution.known_bases import KnownBases
from agent.logic.distribution.manifest import Manifest, parse
from agent.logic.distribution.tensor_layout import encode_layout
from agent.wire.limits import BLOB_BYTES_MAX, CHUNK_BYTES

FETCHES_MAX: Final = 64
"""Concurrent fetches; each may buffer 8 MiB. Further ones wait their turn."""

WAITING_FETCHES_MAX: Final = 10_000
"""The updates of one round. Each holds only the names of its sources."""

VERIFIED_FOR_S: Final = 600.0
"""See ``recently_verified_path``."""
VERIFIED_BYTES: Final = 4 << 30
"""A blob gets that time for each such size, or the site would do little else than read a model of 140 GB."""

VERIFIED_MAX: Final = 10_000
"""Most blobs remembered as intact: the updates of one round."""

ENDED_FETCHES_MAX: Final = 1024
"""Fetches whose figures are remembered: the files of a few sharded models."""

Fingerprint = tuple[int, int, int]
"""Inode, size and modification time of a file."""

__all__ = ["BlobStore", "ChunkSource"]


@dataclass(slots=True)
class _Check:
    """A thread that verifies a blob, and the number of callers that wait for it."""

    reading: asyncio.Future[None]
    cancelled: threading.Event
    waiting: int = 0


class BlobStore:
    """The blobs of a site."""

    def __init__(
        self, directory: Path, *, reserve_bytes: int = RESERVE_BYTES, bytes_max: int = 0, rng: Rng | None = None
    ) -> None:
        """Use ``directory``, which is created by the first write.

        Args:
            directory: used for blobs only.
            reserve_bytes: disk space that stays free.
            bytes_max: limit for all blobs together; 0 = none.
            rng: randomizes the order of fetching; seeded by the system by default.
        """
        self._files = BlobFiles(directory, reserve_bytes, bytes_max)
        self.room = self._files.room
        self.model_space = ModelSpace(self._files, self.is_fetching)
        self.disk = directory.parent
        """A folder on the same disk that always exists."""
        self.known_bases: KnownBases | None = None
        """Set by a running site. Without it, a fetch finds equal chunks in other blobs, but no tensors."""
        self._rng = rng or Rng(secrets.randbits(64))
        self._parsed = ManifestCache()
        self._turns = asyncio.Semaphore(FETCHES_MAX)
        self._fetches: dict[Digest, BlobFetch] = {}
        self._ended: dict[Digest, FetchProgress] = {}
        self._checks: dict[Digest, _Check] = {}
        self._verified: dict[Digest, tuple[Fingerprint, float]] = {}
        """Verified blobs: the file as it was then, and the time. Of data that was written, the oldest counts."""

    # --- reading (any process, synchronous) ------------------------------------------------------
    def is_held(self, digest: Digest) -> bool:
        """Whether the blob is complete here."""
        return self._files.is_held(digest)

    def path(self, digest: Digest) -> Path:
        """Return the path of the blob's data, which must not be modified.

        Raises:
            NotFound: the blob is not complete here.
        """
        path = self._files.data / name_of(digest)
        if not path.is_file():
            raise absent(digest)
        return path

    def size(self, digest: Digest) -> int:
        """Return the blob's size in bytes; ``NotFound`` if it is not complete here."""
        return self.path(digest).stat().st_size

    def read_manifest(self, digest: Digest) -> bytes:
        """Read the encoded manifest, also of a partial blob.

        Raises:
            NotFound: it is not here.
            Corruption: the file was damaged; it is deleted, so that it can be fetched again.
        """
        return self._files.read_manifest(digest)

    def manifest(self, digest: Digest) -> Manifest:
        """Return the parsed manifest; errors as ``read_manifest``, and ``Malformed``."""
        if (known := self._parsed.get(digest)) is None:
            known = parse(digest, self.read_manifest(digest))
            self._parsed.add(digest, known)
        return known

    def read_chunk(self, digest: Digest, index: int) -> bytes:
        """Read and verify a chunk, also of a partial blob.

        Raises:
            NotFound: no such blob or chunk here.
            Corruption: the chunk is damaged; the blob becomes partial, and a fetch can repair it.
        """
        manifest = self.manifest(digest)
        if not 0 <= index < len(manifest.chunks):
            raise NotFound(f"blob {short(digest)} has no chunk {index}")
        for folder in (self._files.data, self._files.partial):
            try:
                with (folder / name_of(digest)).open("rb", buffering=0) as stream:
                    data = os.pread(stream.fileno(), manifest.length(index), manifest.offset(index))
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno != errno.EIO:
                    raise fault_of(error, f"blob {short(digest)} cannot be read") from error
                data = b""  # an unreadable sector counts as damaged data
            if manifest.is_chunk(index, data):
                return data
            if folder is self._files.data:
                self.demote(digest)
                raise Corruption(f"chunk {index} of blob {short(digest)} was damaged", why="disk error")
        raise NotFound(f"chunk {index} of blob {short(digest)} is not here yet")

    def read_layout(self, digest: Digest, graph: Digest | None) -> bytes:
        """Return the encoded layout of the blob's tensors; ``graph`` is as for ``LayoutFiles.get``.

        Raises:
            NotFound: the blob is not here, or is partial and has come without a layout.
            Corruption: as ``read_manifest``.
        """
        layout = LayoutFiles(self._files).get(digest, self.manifest(digest).bytes, graph)
        if not layout and not self.is_held(digest):
            raise absent(digest)
        return encode_layout(layout)

    def read_map(self, digest: Digest) -> bytes:
        """Return a bitmap of the chunks that are here; for a partial blob it is a hint.

        Raises:
            NotFound: the blob is neither here nor being fetched.
            Corruption: as ``read_manifest``.
        """
        count = len(self.manifest(digest).chunks)
        if self.is_held(digest):
            return ((1 << count) - 1).to_bytes(-(-count // 8), "little")
        try:
            return self._files.map_path(digest).read_bytes()[: -(-count // 8)]
        except FileNotFoundError:
            raise absent(digest) from None
        except OSError as error:
            raise fault_of(error, f"blob {short(digest)} cannot be read") from error

    def list(self) -> "list[Digest]":
        """Return all complete blobs."""
        with contextlib.suppress(FileNotFoundError):
            names = sorted(os.listdir(self._files.data))  # noqa: PTH208 - names only
            return [Digest(bytes.fromhex(name)) for name in names if len(name) == 2 * ID_BYTES]
        return []

    def files(self) -> "dict[Digest, Fingerprint]":
        """Return the fingerprint of each complete blob's file."""
        return {digest: _fingerprint(status) for digest, status in blobs_in(self._files.data)}

    def list_partial(self) -> "dict[Digest, int]":
        """Return the partial blobs with their bytes on disk."""
        found = blobs_in(self._files.partial)
        return {digest: min(status.st_size, status.st_blocks * 512) for digest, status in found}

    def is_fetching(self, digest: Digest) -> bool:
        """Whether the blob is being fetched."""
        return digest in self._fetches

    def progress(self, digest: Digest) -> FetchProgress | None:
        """Return how far the blob's fetch is; None if none is running."""
        fetch = self._fetches.get(digest)
        return None if fetch is None else fetch.progress()

    def last_progress(self, digest: Digest) -> FetchProgress | None:
        """Return the figures with which the blob's last fetch has ended, if that was recent."""
        return self._ended.get(digest)

    def demote(self, digest: Digest) -> None:
        """Turn a damaged blob into a partial one, which the next fetch repairs."""
        self._parsed.discard(digest)
        self._files.demote(digest)

    # --- checking --------------------------------------------------------------------------------
    def fresh_manifest(self, digest: Digest) -> Manifest:
        """Read the manifest from disk; rebuild a damaged one from the blob's data.

        Rebuilding reads the whole blob. Errors as ``manifest``.
        """
        self._parsed.discard(digest)
        try:
            return self.manifest(digest)
        except (Corruption, NotFound):
            if not self._files.restore_manifest(digest):
                raise
        return self.manifest(digest)

    async def check(self, digest: Digest) -> None:
        """Verify the whole blob. Callers at the same time, such as the workers of one model, share one reading.

        Raises:
            NotFound: it is not complete here.
            Corruption: it is damaged; it becomes partial, and a fetch can repair it.
        """
        check = self._checks.get(digest)
        if check is None or check.reading.done():
            cancelled = threading.Event()
            reading = asyncio.get_running_loop().run_in_executor(None, self._verify, digest, cancelled)
            check = self._checks[digest] = _Check(reading, cancelled)
        check.waiting += 1
        try:
            await shield(check.reading)
        finally:
            check.waiting -= 1
            if not check.waiting:
                check.cancelled.set()  # or the thread would read on for minutes, and a site that stops would wait
                check.reading.cancel()
                if self._checks.get(digest) is check:
                    del self._checks[digest]

    def _verify(self, digest: Digest, cancelled: threading.Event) -> None:
        status = self._status(digest)
        for index in range(len(self.fresh_manifest(digest).chunks)):
            if cancelled.is_set():
                return
            self.read_chunk(digest, index)
        if not self.is_held(digest):  # the chunks came from a partial file
            raise absent(digest)
        self._note_verified(digest, status, monotonic_s())

    async def verified_path(self, digest: Digest) -> Path:
        """As ``path``, but verify the data first; errors as ``check``."""
        await self.check(digest)
        return self.path(digest)

    async def recently_verified_path(self, digest: Digest, whole_bytes: int = 0) -> Path:
        """As ``verified_path``, but trust a recent check of a file with the same size and time.

        A failing disk changes neither. So this is only for callers that verify what they read, or read nothing new.
        ``whole_bytes``: the size of the model that the blob belongs to. A larger model is verified less often.
        """
        known = self._verified.get(digest)
        trusted_s = VERIFIED_FOR_S * max(1.0, max(self.path(digest).stat().st_size, whole_bytes) / VERIFIED_BYTES)
        if known is None or known[0] != self._status(digest) or known[1] + trusted_s < monotonic_s():
            await self.check(digest)
        return self.path(digest)

    def verified(self) -> "dict[Digest, Fingerprint]":
        """Return the fingerprints of the files that were verified."""
        known = self._verified.copy()  # atomic: other threads add entries
        return {digest: status for digest, (status, _) in known.items()}

    def _status(self, digest: Digest) -> Fingerprint:
        return _fingerprint(self.path(digest).stat())

    def _note_verified(self, digest: Digest, status: Fingerprint, at: float) -> None:
        if len(self._verified) >= VERIFIED_MAX:
            self._verified.clear()
        self._verified[digest] = status, at

    # --- putting ---------------------------------------------------------------------------------
    async def put_file(self, path: Path, chunks: range | None = None) -> Digest:
        """Copy a regular file (no symbolic link) into the store, durably.

        ``chunks``: only these chunks of the file.

        Raises:
            NotFound, Refused: the file is missing, not regular or too large.
            StoreFault: the disk is full or broken; nothing is left behind.
        """
        return self._stored(*await asyncio.to_thread(self._put, file_chunks(path, chunks)))

    async def put_part(self, path: Path, wanted: range) -> Digest:
        """As ``put_file``, for these bytes of the file."""
        return self._stored(*await asyncio.to_thread(self._put, file_bytes(path, wanted)))

    async def move_file(self, path: Path) -> Digest:
        """As ``put_file``, but the file is gone afterwards. If possible it becomes the blob, which saves a copy."""
        return self._stored(*await asyncio.to_thread(self._move, path))

    async def put_bytes(self, data: bytes) -> Digest:
        """Store ``data``; errors as ``put_file``."""
        return self._stored(*await asyncio.to_thread(self._put, [data]))

    async def put_stream(self, stream: AsyncIterator[bytes | memoryview], *, bytes_max: int = BLOB_BYTES_MAX) -> Digest:
        """Store a stream of pieces of any size; errors as ``put_file``.

        Small pieces are collected up to a chunk. None is used after the next has been asked for.
        """
        writer = await self.begin_incoming(bytes_max)
        try:
            held = bytearray()
            async for piece in stream:
                if not held and len(piece) >= CHUNK_BYTES:
                    await asyncio.to_thread(writer.add, piece)
                    continue
                held += piece
                if len(held) >= CHUNK_BYTES:
                    await asyncio.to_thread(writer.add, held)
                    held = bytearray()
            await asyncio.to_thread(writer.add, held)
            return await self.publish(writer)
        finally:
            await asyncio.to_thread(writer.close)

    def require_room(self, needed_bytes: int) -> None:
        """Check that so many more bytes fit; ``DiskFull`` or ``StoreFault`` says how much is missing."""
        self._files.make_folders()
        self.room.require_quota(needed_bytes)
        self.room.require_free(needed_bytes)

    async def begin_incoming(self, bytes_max: int = BLOB_BYTES_MAX) -> IncomingBlob:
        """Begin a blob to which the caller adds chunks. The caller closes it, also after ``publish``."""
        return await asyncio.to_thread(IncomingBlob, self._files, bytes_max)

    async def publish(self, writer: IncomingBlob) -> Digest:
        """Store a blob that has all of its chunks; errors as ``put_file``."""
        return self._stored(await asyncio.to_thread(writer.publish), writer.began_at)

    def _stored(self, digest: Digest, began_at: float) -> Digest:
        """Update the state for a stored blob. It may have existed before, marked for removal."""
        self.retain((digest,))
        self._parsed.discard(digest)
        if digest not in self._fetches:
            self._files.drop_partial(digest)
        self._note_verified(digest, self._status(digest), began_at)
        return digest

    def retain(self, digests: Iterable[Digest]) -> None:
        """Cancel the pending removal of these blobs.

        Raises:
            Busy: one was removed already.
        """
        for digest in digests:
            self._files.cancel_removal(digest)
            if not self.is_held(digest):
                raise Busy(f"blob {short(digest)} was just being removed", mend="store it again")

    def _put(self, chunks: Iterable[bytes]) -> tuple[Digest, float]:
        with contextlib.closing(IncomingBlob(self._files, BLOB_BYTES_MAX)) as writer:
            for chunk in chunks:
                writer.add(chunk)
            return writer.publish(), writer.began_at

    def _move(self, path: Path) -> tuple[Digest, float]:
        with contextlib.closing(IncomingBlob(self._files, BLOB_BYTES_MAX)) as writer:
            if not writer.adopt(path):
                for chunk in file_chunks(path):
                    writer.add(chunk)
                path.unlink(missing_ok=True)
            return writer.publish(), writer.began_at

    # --- fetching --------------------------------------------------------------------------------
    async def fetch(
        self,
        digest: Digest,
        sources: Sequence[ChunkSource],
        bytes_max: int = BLOB_BYTES_MAX,
        metered: Container[str] = (),
        roles: Mapping[str, SourceRole] | None = None,
        on_notice: Callable[[FetchNotice], object] | None = None,
    ) -> Path:
        """Fetch the blob from several sources in parallel; return its path when it is complete and durable.

        A second call for the same blob joins the first and adds its sources. When the last caller is cancelled
        the fetch ends; its partial file is kept for the next one.

        Args:
            digest: the blob's name.
            sources: sites that may have it, at least in part; names must be unique.
            bytes_max: a larger blob is refused before its data is fetched.
            metered: names of the sources that pay for their traffic.
            roles: of the sources that are not simply near, by name.
            on_notice: called when the fetch should get ``add_sources``, and when it is nearly done.

        Raises:
            Unreachable: the sources lack it or do not answer; the text gives each reason.
            Refused: the blob is larger than ``bytes_max``.
            Busy: ``WAITING_FETCHES_MAX`` fetches wait for their turn.
            StoreFault: the disk is full or broken.
        """
        self._files.cancel_removal(digest)
        if self.is_held(digest):
            return self.path(digest)
        fetch = self._fetches.get(digest)
        if fetch is None:
            if len(self._fetches) >= FETCHES_MAX + WAITING_FETCHES_MAX:
                raise Busy("too many blobs are being fetched", why=f"{WAITING_FETCHES_MAX:,} wait for their turn")
            from agent.drivers.blobs.chunk_reuse import ChunkReuse  # noqa: PLC0415 - not needed to start a site

            reuse = ChunkReuse(self._files, digest, self.known_bases)
            fetch = BlobFetch(PartialFile(self._files, digest), reuse, digest, bytes_max, self._rng)
            self._fetches[digest] = fetch
            fetch.start(self._turns, partial(self._forget, digest, fetch))
        fetch.on_notice = on_notice or fetch.on_notice
        fetch.add(sources, metered, roles)
        await fetch.wait()
        self._note_verified(digest, self._status(digest), fetch.began_at)
        return self.path(digest)

    def add_sources(
        self, digest: Digest, sources: Sequence[ChunkSource], metered: Container[str], roles: Mapping[str, SourceRole]
    ) -> None:
        """Give further sources to the blob's fetch, if one is running; see ``fetch``."""
        if (fetch := self._fetches.get(digest)) is not None:
            fetch.add(sources, metered, roles)

    def _forget(self, digest: Digest, fetch: BlobFetch) -> None:
        if self._fetches.get(digest) is fetch:
            del self._fetches[digest]
            self._ended.pop(digest, None)
            self._ended[digest] = fetch.progress()
            if len(self._ended) > ENDED_FETCHES_MAX:
                del self._ended[next(iter(self._ended))]

    async def remove(self, digest: Digest) -> None:
        """Delete the blob, complete or partial, unless it is missing or wanted again meanwhile.

        Raises:
            Busy: it is being fetched.
            StoreFault: the disk refused.
        """
        if digest in self._fetches:
            raise Busy(f"blob {short(digest)} is being fetched")
        self._parsed.discard(digest)
        self._files.mark_removed(digest)
        await asyncio.to_thread(self._files.remove, digest)

    async def sweep(self) -> int:
        """Delete leftovers of interrupted writes and removals; return their number.

        Call it once, before the first write.
        """

        def empty() -> int:
            files, count = self._files, 0
            with contextlib.suppress(FileNotFoundError):
                for path in files.incoming.iterdir():
                    path.unlink(missing_ok=True)
                    count += 1
            for folder in (files.manifests, files.layouts):
                with contextlib.suppress(FileNotFoundError):
                    for path in folder.iterdir():
                        if not ((files.data / path.name).exists() or (files.partial / path.name).exists()):
                            path.unlink(missing_ok=True)
                            count += 1
            return count

        return await asyncio.to_thread(empty)


def _fingerprint(status: os.stat_result) -> Fingerprint:
    return status.st_ino, status.st_size, status.st_mtime_ns
