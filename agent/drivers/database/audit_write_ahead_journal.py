"""Writes the audit journal (``agent.logic.audit.write_ahead_journal_format``) in its own thread.

Records of one turn of the loop share one flush, and so do all that come while the thread writes. A record has some
150 bytes, for which the page cache would write 4,096 or more, so the file is written directly, in sectors, where the
disk and the file system allow it.
"""

import asyncio
import contextlib
import errno
import fcntl
import logging
import mmap
import os
import queue
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.logic.audit.write_ahead_journal_format import JOURNAL_BYTES, JournalEntry, decode, encode

RUN_BITS: Final = 30
"""Random bits that begin the numbers of a run, so that a later run does not repeat them."""
COUNT_BITS: Final = 32
SECTOR_BYTES: Final = 512
LATER_S: Final = 0.9
"""How long a record for which nobody waits may wait for another one's flush; the manual promises a second."""

_log = logging.getLogger("gateway")
Done = Callable[[str], None]
"""Called in the loop's thread with the error, which is empty if the record is on disk."""
_Record = tuple[int, bytes, Done | None]
"""Offset in the file, content, and who waits for it."""


class AuditJournal:
    """The journal of one run of the gateway."""

    def __init__(self, path: Path) -> None:
        """Open the file in the background. Needs a running loop.

        The first entry has the last run erased, so the chain must have that run by then. Entries are refused meanwhile.
        """
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._queue: queue.SimpleQueue[list[_Record] | None] = queue.SimpleQueue()
        self._held: list[_Record] = []
        """Records that the thread has not been given yet."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_awaited = False
        """Whether somebody waits for one of them."""
        self._is_writing = False
        """Whether the thread has records, or is about to get them."""
        self.unreported: list[bytes] = []
        """Records that the control process has not been sent yet; at most as many as the file holds."""
        self._is_erasing = self._has_written = False
        self._last = int.from_bytes(os.urandom(4)) >> (32 - RUN_BITS) << COUNT_BITS
        """Number of the last record."""
        self._in_chain = self._last
        """The chain has the records up to this number."""
        self._end = 0
        """Where the next record begins."""
        self._fault = ""
        """Why records are refused since a write failed: a reader would stop at the missing one."""
        threading.Thread(target=self._run, name="audit-journal", daemon=True).start()

    def append(self, entry: JournalEntry, done: Done) -> int:
        """Begin to write an entry; ``done`` is called when it is on disk. Return its number, or 0 if refused."""
        number = self._hold(entry, done)
        if number:
            self._is_awaited = True
            if not self._is_writing:
                self._is_writing = True
                self._loop.call_soon(self._release)
        return number

    def append_later(self, entry: JournalEntry) -> int:
        """Write an entry with the next one, or within ``LATER_S``. Return its number, or 0 if it is refused."""
        if self._timer is None:
            self._timer = self._loop.call_later(LATER_S, self._release_late)
        return self._hold(entry, None)

    def _release_late(self) -> None:
        self._timer = None
        self._release()

    def _release(self) -> None:
        self._is_awaited = False
        self._is_writing = bool(self._held)
        if self._held:
            self._queue.put(self._held)
            self._held = []

    def _written(self, group: list[_Record], error: str) -> None:
        self._is_writing = False
        if self._is_awaited:
            self._release()
        for _, _, done in group:
            if done is not None:
                done(error)

    def _hold(self, entry: JournalEntry, done: Done | None) -> int:
        if not self._has_written:
            self._erase_last_run()
            return 0
        if self._in_chain == self._last:
            self._end = 0
        record = encode(self._last + 1, entry)
        if self._fault or self._end + len(record) > JOURNAL_BYTES:
            return 0
        self._last += 1
        self._held.append((self._end, record, done))
        self.unreported.append(record)
        self._end += len(record)
        return self._last

    def _erase_last_run(self) -> None:
        """If the chain got a number of this run first, a recovery would add the last run's records once more."""
        if not self._is_erasing:
            self._is_erasing = True
            self._queue.put([(0, bytes(SECTOR_BYTES), None)])

    def chained(self, number: int) -> None:
        """Note that the chain has the records up to ``number``, so that they may be overwritten.

        Numbers of an earlier run, whose records may reach the chain late, are ignored.
        """
        if self._in_chain < number <= self._last:
            self._in_chain = number

    def close(self) -> None:
        """End the thread when it has written everything."""
        if self._timer is not None:
            self._timer.cancel()
        self._release()
        self._queue.put(None)

    # --- the journal's thread --------------------------------------------------------------------
    def _run(self) -> None:
        try:
            file = _SectorFile(self._path)
        except OSError as error:
            _log.warning("no audit journal, so forwarded requests take longer: %s", error)
            return
        try:
            while (first := self._queue.get()) is not None:
                self._write(file, first)
        finally:
            file.close()

    def _write(self, file: "_SectorFile", group: list[_Record]) -> None:
        """Write ``group`` and all records that wait, with one flush."""
        with contextlib.suppress(queue.Empty):
            while (one := self._queue.get_nowait()) is not None:
                group += one
            self._queue.put(None)
        if not self._fault:
            try:
                for place, records in _joined(group):
                    file.write(records, place)
                self._has_written = True
            except OSError as fault:
                self._fault = f"the audit journal cannot be written: {fault.strerror}"
                _log.warning("%s; until a restart, forwarded requests take longer", self._fault)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._written, group, self._fault)


class _SectorFile:
    """A file that is written from its start onwards, in whole sectors."""

    def __init__(self, path: Path) -> None:
        self._content = memoryview(mmap.mmap(-1, JOURNAL_BYTES))
        """What this run has written. Direct writes need aligned memory, which a mapping is."""
        self._descriptor = _open(path)
        self._flags = fcntl.fcntl(self._descriptor, fcntl.F_GETFL)
        with contextlib.suppress(OSError):  # the file system has no direct writes
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, self._flags | os.O_DIRECT)

    def write(self, records: bytes, place: int) -> None:
        end = place + len(records)
        self._content[place:end] = records
        start = place - place % SECTOR_BYTES
        sectors = self._content[start : end + -end % SECTOR_BYTES]
        try:
            _write_all(self._descriptor, sectors, start)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            # The disk's sectors are larger, so the page cache costs nothing more.
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, self._flags)
            _write_all(self._descriptor, sectors, start)

    def close(self) -> None:
        os.close(self._descriptor)


def read_journal(path: Path) -> list[tuple[int, JournalEntry]]:
    """Return the records of the last run, with their numbers; none without a file.

    Raises:
        OSError: the file cannot be read.
    """
    try:
        with path.open("rb") as file:
            content = file.read(JOURNAL_BYTES)
    except FileNotFoundError:
        return []
    if len(content) < JOURNAL_BYTES:
        _log.warning("%s is too short, so the audit log may lack the last requests; check the disk and its space", path)
    return list(decode(content))


def _joined(group: list[_Record]) -> list[tuple[int, bytes]]:
    """Join adjacent records into (offset, bytes); there are several only if the journal wraps around."""
    runs: list[tuple[int, list[bytes]]] = []
    end = -1
    for place, record, _ in group:
        if place != end:
            runs.append((place, []))
        runs[-1][1].append(record)
        end = place + len(record)
    return [(place, b"".join(records)) for place, records in runs]


def _write_all(descriptor: int, content: bytes | memoryview, place: int) -> None:
    """Write all of ``content``: a disk that becomes full may take a part of it without an error.

    The file's ``O_DSYNC`` also flushes it. A second call for that would have to wait for the interpreter once more,
    which the loop keeps busy.
    """
    if os.pwrite(descriptor, content, place) < len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _open(path: Path) -> int:
    """Open the file and give it its size: overwriting takes less time than growing.

    The content stays, since the chain may lack its last records.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_DSYNC, 0o600)
    try:
        size = os.fstat(descriptor).st_size
        if size < JOURNAL_BYTES:
            _write_all(descriptor, bytes(JOURNAL_BYTES - size), size)
        os.fsync(descriptor)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
