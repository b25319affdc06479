"""Watches a folder for pictures and videos, and reads each once, oldest first.

Files appear before they are complete. So a file is read only after it has stopped changing, and is read again if it
changes later. The folder is polled, because inotify misses what other machines write to a network drive.
"""

import asyncio
import contextlib
import logging
import os
import sqlite3
import stat
from pathlib import Path
from typing import Final, NamedTuple

from agent.drivers.system.clock import monotonic_s
from agent.streams.source_spec import Fault, SourceError
from agent.workers.streams.sources import faults
from agent.workers.streams.sources.children import PICTURES, Decoder, started_decoder
from agent.workers.streams.sources.source import Source

VIDEOS: Final = frozenset({".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".ts", ".mpg", ".flv", ".dav"})
POLL_S: Final = 1.0
VIDEO_SETTLE_S: Final = 10.0
"""Half a picture does not decode, but half a video may, so a video must stay unchanged for longer than one poll."""
FILES_MAX: Final = 200_000
"""Their names take about 100 MB, and a poll takes seconds."""
FORGET_AFTER_S: Final = 86_400.0
"""How long a finished file is remembered after it has gone; a network drive looks empty while it is not mounted."""

log = logging.getLogger(__name__)


class _File(NamedTuple):
    changed_ns: int
    name: bytes
    size: int


class _Finished:
    """The files that have been read, in memory and in SQLite. Its methods block."""

    def __init__(self, state_file: str) -> None:
        self._path = state_file or ":memory:"
        Path(self._path).parent.mkdir(parents=True, exist_ok=True)
        try:
            rows = self._execute("SELECT * FROM finished", [()])
        except sqlite3.OperationalError:
            raise
        except sqlite3.DatabaseError:
            log.warning("the list of a folder's finished files is damaged; all its files are read again")
            Path(self._path).unlink()
            rows = []
        self.seen_at = dict.fromkeys(map(_File._make, rows), monotonic_s())

    def add(self, file: _File) -> None:
        self._execute("INSERT OR REPLACE INTO finished VALUES (?, ?, ?)", [file])
        self.seen_at[file] = monotonic_s()

    def others_in(self, folder: Path) -> tuple[list[_File], Fault | None]:
        """Return the folder's unfinished files, oldest first, and why there may be more."""
        (files, fault), now = _listing(folder), monotonic_s()
        self.seen_at.update((one, now) for one in files if one in self.seen_at)
        keep_s = FORGET_AFTER_S if len(self.seen_at) <= FILES_MAX else 0.0
        if gone := [one for one, at in self.seen_at.items() if now - at > keep_s]:
            self._execute("DELETE FROM finished WHERE changed_ns = ? AND name = ? AND size = ?", [*gone])
            for one in gone:
                del self.seen_at[one]
        return sorted(one for one in files if one not in self.seen_at), fault

    def _execute(self, statement: str, rows: list[tuple[object, ...]]) -> list[tuple[int, bytes, int]]:
        with contextlib.closing(sqlite3.connect(self._path)) as database, database:
            database.execute("CREATE TABLE IF NOT EXISTS finished (changed_ns, name PRIMARY KEY, size) WITHOUT ROWID")
            return [found for row in rows for found in database.execute(statement, row)]


async def read_folder(source: Source, folder: Path) -> None:
    """Deliver the frames of the folder's files until there is a fault; then raise ``SourceError``."""
    source.is_queued = True
    try:
        finished = await asyncio.to_thread(_Finished, source.spec.state_file)
        found_at: dict[_File, float] = {}
        async with started_decoder(source) as decoder:
            while True:
                began_at = monotonic_s()
                (files, fault), now = await asyncio.to_thread(finished.others_in, folder), monotonic_s()
                found_at = {one: found_at.get(one, now) for one in files}
                for file, at in found_at.items():
                    if now - at > (VIDEO_SETTLE_S if _suffix(file.name) in VIDEOS else 0):
                        fault = await _read(source, decoder, finished, folder, file) or fault
                source.set_fault(fault)
                await asyncio.sleep(max(POLL_S, 20 * (now - began_at)))  # polling takes at most 5 % of a core
    except sqlite3.Error as error:
        evidence = f"the list of finished files cannot be kept: {error}"
        raise SourceError(Fault("unreadable", evidence, "check the disk of the site's state folder")) from None


async def _read(source: Source, decoder: Decoder, finished: _Finished, folder: Path, file: _File) -> Fault | None:
    name = file.name.decode(errors="replace")
    try:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        descriptor = await asyncio.to_thread(os.open, folder / os.fsdecode(file.name), flags)
    except OSError as error:
        return None if isinstance(error, FileNotFoundError) else faults.cannot_open("a file in the folder", error)
    try:
        status = os.fstat(descriptor)
        if (status.st_mtime_ns, status.st_size) != (file.changed_ns, file.size):
            return None
        try:
            fault = await decoder.play(descriptor, name, is_in_folder=True)
        except SourceError:
            # A decoder of its own shows whether this file is to blame; if so, it must not hold up the others.
            async with started_decoder(source) as fresh:
                os.lseek(descriptor, 0, os.SEEK_SET)
                try:
                    await fresh.play(descriptor, name, is_in_folder=True)
                except SourceError:
                    source.counts.damaged += 1
            await asyncio.to_thread(finished.add, file)
            raise
    finally:
        os.close(descriptor)
    if fault:
        source.counts.damaged += 1
        log.warning("source %s skips %r until it changes: %s", source.spec.name, name, fault.evidence)
    await asyncio.to_thread(finished.add, file)
    return None


def _suffix(name: bytes) -> str:
    return os.fsdecode(name[name.rfind(b".") :]).lower()


def _listing(folder: Path) -> tuple[list[_File], Fault | None]:
    """List the pictures and videos, also in subfolders, but no links and no hidden files."""
    top, files = bytes(folder) + b"/", []
    os.scandir(top).close()  # raises if the folder itself cannot be read
    errors: list[OSError] = []
    for place, folders, names in os.walk(top, onerror=errors.append):
        folders[:] = [one for one in folders if not one.startswith(b".") and one != b"lost+found"]
        for name in names:
            if not name.startswith(b".") and ((suffix := _suffix(name)) in PICTURES or suffix in VIDEOS):
                with contextlib.suppress(FileNotFoundError):
                    status = os.lstat(path := place.rstrip(b"/") + b"/" + name)
                    if stat.S_ISREG(status.st_mode) and status.st_size:
                        files.append(_File(status.st_mtime_ns, path.removeprefix(top), status.st_size))
            if len(files) > FILES_MAX:
                evidence = f"the folder has more than {FILES_MAX:,} pictures and videos"
                raise SourceError(Fault("unreadable", evidence, "move or delete old ones"))
    unread = (faults.cannot_open("a subfolder", one) for one in errors if not isinstance(one, FileNotFoundError))
    return files, next(unread, None)
