"""Writes the audit journal (``agent.audit.write_ahead_journal_format``) in its own thread.

All records that wait share one flush.
"""

import asyncio
import contextlib
import errno
import logging
import os
import queue
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.audit.write_ahead_journal_format import JOURNAL_BYTES, JournalEntry, decode, encode

RUN_BITS: Final = 30
"""Random bits that begin the numbers of a run, so that a later run does not repeat them."""
COUNT_BITS: Final = 32

_log = logging.getLogger("gateway")
Done = Callable[[str], None]
"""Called in the loop's thread with the error, which is empty if the record is on disk."""


class AuditJournal:
    """The journal of one run of the gateway."""

    def __init__(self, path: Path) -> None:
        """Open the file in the background; until then ``append`` refuses records. Needs a running loop."""
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._queue: queue.SimpleQueue[tuple[int, bytes, Done] | None] = queue.SimpleQueue()
        self._last = int.from_bytes(os.urandom(4)) >> (32 - RUN_BITS) << COUNT_BITS
        """Number of the last record."""
        self._in_chain = self._last
        """The chain has the records up to this number."""
        self._end = 0
        """Where the next record begins."""
        self._is_open = False
        self._fault = ""
        """Why records are refused since a write failed: a reader would stop at the missing one."""
        threading.Thread(target=self._run, name="audit-journal", daemon=True).start()

    def append(self, entry: JournalEntry, done: Done) -> int:
        """Begin to write an entry; ``done`` is called when it is on disk. Return its number, or 0 without room."""
        if self._in_chain == self._last:
            self._end = 0
        record = encode(self._last + 1, entry)
        if not self._is_open or self._fault or self._end + len(record) > JOURNAL_BYTES:
            return 0
        self._last += 1
        self._queue.put((self._end, record, done))
        self._end += len(record)
        return self._last

    def chained(self, number: int) -> None:
        """Note that the chain has the records up to ``number``, so that they may be overwritten.

        Numbers of an earlier run, whose records may reach the chain late, are ignored.
        """
        if self._in_chain < number <= self._last:
            self._in_chain = number

    def close(self) -> None:
        """End the thread when it has written everything."""
        self._queue.put(None)

    def _opened(self) -> None:
        self._is_open = True

    # --- the journal's thread --------------------------------------------------------------------
    def _run(self) -> None:
        try:
            descriptor = _open(self._path)
        except OSError as error:
            _log.warning("no audit journal, so forwarded requests take longer: %s", error)
            return
        try:
            self._call(self._opened)
            while (first := self._queue.get()) is not None:
                self._write(descriptor, first)
        finally:
            os.close(descriptor)

    def _write(self, descriptor: int, first: tuple[int, bytes, Done]) -> None:
        """Write ``first`` and all records that wait, with one flush."""
        group = [first]
        with contextlib.suppress(queue.Empty):
            while (one := self._queue.get_nowait()) is not None:
                group.append(one)
            self._queue.put(None)
        if not self._fault:
            try:
                for place, records in _joined(group):
                    _write_all(descriptor, records, place)
            except OSError as fault:
                self._fault = f"the audit journal cannot be written: {fault.strerror}"
                _log.warning("%s; until a restart, forwarded requests take longer", self._fault)
        error = self._fault
        self._call(lambda: [done(error) for _, _, done in group])

    def _call(self, callback: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)


def read_journal(path: Path) -> list[tuple[int, JournalEntry]]:
    """Return the records of the last run, with their numbers; none without a file.

    Raises:
        OSError: the file cannot be read.
    """
    try:
        with path.open("rb") as file:
            return list(decode(file.read(JOURNAL_BYTES)))
    except FileNotFoundError:
        return []


def _joined(group: list[tuple[int, bytes, Done]]) -> list[tuple[int, bytes]]:
    """Join adjacent records into (offset, bytes); there are several only if the journal wraps around."""
    pieces: list[tuple[int, bytes]] = []
    for place, record, _ in group:
        if pieces and pieces[-1][0] + len(pieces[-1][1]) == place:
            pieces[-1] = (pieces[-1][0], pieces[-1][1] + record)
        else:
            pieces.append((place, record))
    return pieces


def _write_all(descriptor: int, content: bytes, place: int) -> None:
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
