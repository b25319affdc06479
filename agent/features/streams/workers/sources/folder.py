"""Watches a folder for pictures and videos, and reads each once, oldest first.

Files appear before they are complete. So a file is read only after it has stopped changing, and a video that
grows is resumed. The folder is polled, because inotify misses what other machines write to a network drive.
"""

import asyncio
import contextlib
import logging
import os
import sqlite3
import stat
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from agent.drivers.database.sqlite_files import (
    IN_MEMORY,
    DamagedContent,
    Durability,
    OnDamage,
    StoreFormat,
    open_store,
    set_aside,
)
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.logic.file_times import AHEAD_S_MAX, SEAM_S, has_stamp, possible_starts
from agent.features.streams.logic.retries import Retries
from agent.features.streams.logic.source_spec import Fault, SourceError, SourceSpec
from agent.features.streams.logic.totals import Recording
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.children import HANG_S, PICTURES, Decoder, started_decoder
from agent.features.streams.workers.sources.messages import FileFacts, ProbeFile
from agent.features.streams.workers.sources.playback import Playback, Progress
from agent.features.streams.workers.sources.source import Source

VIDEOS: Final = frozenset({".mp4", ".m4v", ".mov", ".mkv", ".webm", ".avi", ".ts", ".mpg", ".flv", ".dav"})
POLL_S: Final = 1.0
VIDEO_SETTLE_S: Final = 10.0
"""Half a picture does not decode, but half a video may, so a video must stay unchanged for longer than one poll."""
FILES_MAX: Final = 200_000
"""Their names take about 100 MB, and a poll takes seconds."""
FORGET_AFTER_S: Final = 86_400.0
"""How long a finished file is remembered after it has gone; a network drive looks empty while it is not mounted."""
UPLOAD_S_MAX: Final = 1800.0
"""A file that was written later than this does not tell which of two hours with the same name it shows."""
RETRY_TURN_S: Final = 10.0
"""New files do not wait longer for those that are tried again, apart from the last video."""
_UNREADABLE: Final = "cannot be decoded", "the site's log names it; check the recorder and its uploads"
_MISDATED: Final = (
    "has an impossible time in its name, so its last change dates it",
    "check the camera's clock, and the source's time_zone and file_time",
)
_DOUBLED_HOUR: Final = (
    "is of the hour that the end of summer time repeats, and counts in the second of the two",
    "copy files with their times (rsync -t), or let the camera name them in UTC",
)
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS finished (changed_ns, name PRIMARY KEY, size) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS progress (name PRIMARY KEY, inode, sample_start, sample_bytes, digest, began_at, done_s);
CREATE TABLE IF NOT EXISTS failed_files (changed_ns, name PRIMARY KEY, size, failed_at) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS by_inode ON progress (inode);
"""
FORMAT: Final = StoreFormat(
    version=0, durability=Durability.ALL_BUT_LAST_COMMIT, on_damage=OnDamage.START_ANEW, schema=_SCHEMA
)

log = logging.getLogger(__name__)


class _File(NamedTuple):
    changed_ns: int
    name: bytes
    size: int

    @property
    def mark(self) -> tuple[int, int, bytes]:
        """What stays when it is moved. A time in whole seconds is too coarse to tell files apart without the name."""
        return self.changed_ns, self.size, b"" if self.changed_ns % 10**9 else self.name.rpartition(b"/")[2]

    def stated_at(self, spec: SourceSpec, metadata: str = "", duration_s: float = 0.0) -> float | None:
        """Return the start that its name or this metadata gives; of two, the one that fits its last change."""
        began_at = self.changed_ns / 1e9 - duration_s
        return min(self.starts(spec, metadata), key=lambda start: abs(start - began_at), default=None)

    def starts(self, spec: SourceSpec, metadata: str = "") -> set[float]:
        """Return the times that its name or this metadata can mean."""
        name, zone = self.name.decode(errors="replace"), spec.mapping.get("time_zone", "")
        return possible_starts(spec.file_time, name, metadata, zone, wall_s())


class _Finished:
    """The files that have been read, in memory and in SQLite. Its methods block."""

    def __init__(self, state_file: str) -> None:
        self._path = Path(state_file or IN_MEMORY)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        try:
            rows = self._execute("SELECT * FROM finished", [()])
        except DamagedContent:
            rows = []
        self.seen_at = dict.fromkeys(map(_File._make, rows), monotonic_s())
        self._opened_at, self._changed_ns = wall_s(), max((file.changed_ns for file in self.seen_at), default=0)

    def add(self, *files: _File) -> None:
        self._execute("INSERT OR REPLACE INTO finished VALUES (?, ?, ?)", [*files])
        self.seen_at.update(dict.fromkeys(files, monotonic_s()))

    def failed(self) -> dict[_File, float]:
        """Return the finished files on which the model has failed, with the Unix time of that, oldest first."""
        rows = self._execute("SELECT * FROM failed_files ORDER BY failed_at", [()])
        return {_File._make(row[:3]): row[3] for row in rows}

    def add_failed(self, file: _File, at: float) -> None:
        self._execute("INSERT OR REPLACE INTO failed_files VALUES (?, ?, ?, ?)", [(*file, at)])

    def remove_failed(self, files: list[_File]) -> None:
        self._execute("DELETE FROM failed_files WHERE changed_ns = ? AND name = ? AND size = ?", [*files])

    def present_name(self, file: _File) -> _File:
        """Return the finished file as the folder has last listed it, because it may have been moved."""
        same = (other for other in self.seen_at if other.changed_ns == file.changed_ns and other.mark == file.mark)
        return max(same, key=self.seen_at.__getitem__, default=file)

    def progress(self, file: _File, inode: str, descriptor: int) -> Progress:
        """Return how far this video has been analysed, also under an earlier name."""
        query = "SELECT * FROM progress WHERE name = ? OR inode = ? ORDER BY done_s DESC"
        known = (Progress(*row[2:]) for row in self._execute(query, [(file.name, inode)]))
        same = (progress for progress in known if progress.describes(descriptor))
        return next(same, None) or Progress.of_new(descriptor, file.size)

    def save(self, file: _File, inode: str, progress: Progress) -> None:
        with contextlib.suppress(sqlite3.Error):  # ``add`` reports the disk at the file's end
            query = "INSERT OR REPLACE INTO progress VALUES (?, ?, ?, ?, ?, ?, ?)"
            self._execute(query, [(file.name, inode, *progress)])

    def others_in(self, folder: Path, spec: SourceSpec) -> tuple[list[_File], Fault | None]:
        """Return the folder's unfinished files, oldest first, and why there may be more."""
        (files, fault), now = _listing(folder), monotonic_s()
        fault = fault or self._silence(files, spec)
        self.seen_at.update((file, now) for file in files if file in self.seen_at)
        missing = {file.mark for file, at in self.seen_at.items() if at < now}
        if moved := [file for file in files if file not in self.seen_at and file.mark in missing]:
            self.add(*moved)
        keep_s = FORGET_AFTER_S if len(self.seen_at) <= FILES_MAX else 0.0
        if gone := [file for file, at in self.seen_at.items() if now - at > keep_s]:
            self._execute("DELETE FROM finished WHERE changed_ns = ? AND name = ? AND size = ?", [*gone])
            names = {file.name for file in gone} - {file.name for file in files}
            self._execute("DELETE FROM progress WHERE name = ?", [(name,) for name in names])
            for file in gone:
                del self.seen_at[file]
        # Uploads end in any order, and tracks go on only from one recording to the next.
        others = (file for file in files if file not in self.seen_at)
        return sorted(others, key=lambda file: (file.stated_at(spec) or file.changed_ns / 1e9, file)), fault

    def _silence(self, files: list[_File], spec: SourceSpec) -> Fault | None:
        """Judge by the files' own times, so that a restart does not hide a dead camera."""
        if spec.file_age_s_max is None:
            return None
        now = wall_s()
        times = (self._changed_ns, *(file.changed_ns for file in files))
        # One file from a wrong clock must not hide it either.
        self._changed_ns = max((at for at in times if at / 1e9 < now + AHEAD_S_MAX), default=0)
        return faults.NO_NEW_FILES if now - (self._changed_ns / 1e9 or self._opened_at) > spec.file_age_s_max else None

    def _execute(self, statement: str, rows: list[tuple[object, ...]]) -> list[Any]:
        try:
            with contextlib.closing(open_store(self._path, FORMAT)) as database, database:
                return [found for row in rows for found in database.execute(statement, row)]
        except (sqlite3.Error, UnicodeDecodeError) as error:
            if not FORMAT.is_damage(error):
                raise
            log.warning("the list of a directory's finished files is damaged; all its files are read again")
            with contextlib.suppress(OSError):  # the next statement tries again
                set_aside(self._path, FORMAT)
            raise DamagedContent("it is damaged") from error


async def read_folder(source: Source, folder: Path) -> None:
    """Deliver the frames of the folder's files until there is a fault; then raise ``SourceError``."""
    source.is_queued = True
    try:
        finished = await asyncio.to_thread(_Finished, source.spec.state_file)
        found_at: dict[_File, float] = {}
        removed: list[_File] = []
        source.retries.on_removed = removed.append
        for file, failed_at in (await asyncio.to_thread(finished.failed)).items():
            source.retries.add(file, failed_at)
        async with started_decoder(source) as decoder:
            while True:
                began_at = monotonic_s()
                (files, fault), now = await asyncio.to_thread(finished.others_in, folder, source.spec), monotonic_s()
                found_at = {listed: found_at.get(listed, now) for listed in files}
                for file, at in found_at.items():
                    if now - at > (VIDEO_SETTLE_S if _suffix(file.name) in VIDEOS else 0):
                        fault = await _read(source, decoder, finished, folder, file) or fault
                source.set_fault(await _retry(source, decoder, finished, folder, removed) or fault)
                await asyncio.sleep(max(POLL_S, 20 * (now - began_at)))  # polling takes at most 5 % of a core
    except sqlite3.Error as error:
        evidence = f"the list of finished files cannot be kept: {error}"
        raise SourceError(Fault("unreadable", evidence, "check the disk of the site's state directory")) from None


async def _retry(
    source: Source, decoder: Decoder, finished: _Finished, folder: Path, removed: list[_File]
) -> Fault | None:
    """Read the failed files that are due."""
    fault, ends_at = None, monotonic_s() + RETRY_TURN_S
    while not fault and monotonic_s() < ends_at and (failed := source.retries.take_due(wall_s())) is not None:
        file = await asyncio.to_thread(finished.present_name, failed)
        if file in finished.seen_at:
            fault = await _read(source, decoder, finished, folder, file, failed)
        else:  # it has been gone for a day
            source.retries.give_up(failed, wall_s())
        await _store_removals(finished, removed)  # at once, or a crash would repeat its events
    await _store_removals(finished, removed)
    return fault


async def _store_removals(finished: _Finished, removed: list[_File]) -> None:
    if removed:
        await asyncio.to_thread(finished.remove_failed, [*removed])
        removed.clear()


async def _read(
    source: Source, decoder: Decoder, finished: _Finished, folder: Path, file: _File, failed: _File | None = None
) -> Fault | None:
    """``failed`` is the file as the source's retries have it."""
    name = file.name.decode(errors="replace")
    try:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        descriptor = await asyncio.to_thread(os.open, folder / os.fsdecode(file.name), flags)
    except OSError as error:
        return None if isinstance(error, FileNotFoundError) else faults.cannot_open("a file in the directory", error)
    try:
        status = os.fstat(descriptor)
        if (status.st_mtime_ns, status.st_size) != (file.changed_ns, file.size):
            return None
        try:
            fault = await _play(source, decoder, finished, file, descriptor, failed)
        except SourceError:
            # A decoder of its own shows whether this file is to blame; if so, it must not hold up the others.
            async with started_decoder(source) as fresh:
                os.lseek(descriptor, 0, os.SEEK_SET)
                try:
                    await _play(source, fresh, finished, file, descriptor, failed)
                except SourceError:
                    source.counts.damaged += 1
            await asyncio.to_thread(finished.add, file)
            raise
    finally:
        os.close(descriptor)
    if fault:
        source.counts.damaged += 1
        source.file_warning = _UNREADABLE
        log.warning("source %s skips %r until it changes: %s", source.spec.name, name, fault.evidence)
    await asyncio.to_thread(finished.add, file)
    return None


async def _play(
    source: Source, decoder: Decoder, finished: _Finished, file: _File, descriptor: int, failed: _File | None
) -> Fault | None:
    name, inode = file.name.decode(errors="replace"), str(os.fstat(descriptor).st_ino)
    is_picture = _suffix(file.name) in PICTURES
    decoder.child.send(ProbeFile(is_picture), descriptor)
    try:
        async with asyncio.timeout(HANG_S):
            facts = await decoder.child.receive(FileFacts)
    except TimeoutError:
        raise SourceError(faults.crashed("decoder", "hangs")) from None
    os.lseek(descriptor, 0, os.SEEK_SET)
    progress = await asyncio.to_thread(finished.progress, file, inode, descriptor)
    stated = file.stated_at(source.spec, facts.recorded, facts.duration_s)
    is_misdated = stated is None and source.spec.file_time == "auto" and has_stamp(name)
    starts = file.starts(source.spec, facts.recorded)
    is_unsure = len(starts) > 1 and file.changed_ns / 1e9 - facts.duration_s > max(starts) + UPLOAD_S_MAX
    source.file_warning = _MISDATED if is_misdated else _DOUBLED_HOUR if is_unsure else None
    began_at = stated or min(file.changed_ns / 1e9, wall_s()) - facts.duration_s
    # A video that is uploaded faster than it plays began earlier than its first part suggested.
    if not progress.began_at or began_at < progress.began_at - SEAM_S:
        progress = progress._replace(began_at=began_at)
    save = None if is_picture else partial(finished.save, file, inode)
    key = progress.key(with_time=is_picture or stated is not None)
    is_dated = not (is_picture or is_unsure) and progress.began_at in file.starts(source.spec)
    recording = Recording(key, progress.began_at, facts.duration_s, is_dated)
    source.playback = playback = Playback(progress, recording, source.newest, save, source.losses)
    playback.is_retried = failed is not None
    try:
        fault = await decoder.play(descriptor, name, is_in_folder=True)
        if source.after_file:
            await source.after_file(name)
    finally:
        source.playback = None
        await playback.save()
    await _note_outcome(source.retries, finished, file, playback, failed)
    return fault


async def _note_outcome(
    retries: Retries[_File], finished: _Finished, file: _File, playback: Playback, failed: _File | None
) -> None:
    if failed is not None:
        if not playback.failures:
            retries.note_repaired(failed)
        return
    for earlier in retries:  # this reading has taken the place of another try
        if earlier.name == file.name and (earlier != file or not playback.failures):
            retries.remove(earlier)
    if playback.failures:
        retries.add(file, failed_at := wall_s())
        await asyncio.to_thread(finished.add_failed, file, failed_at)
    elif playback.is_answered:
        retries.note_answer()


def _suffix(name: bytes) -> str:
    return os.fsdecode(name[name.rfind(b".") :]).lower()


def _listing(folder: Path) -> tuple[list[_File], Fault | None]:
    """List the pictures and videos, also in subfolders, but no links and no hidden files."""
    top, files = bytes(folder) + b"/", []
    os.scandir(top).close()  # raises if the folder itself cannot be read
    errors: list[OSError] = []
    for place, folders, names in os.walk(top, onerror=errors.append):
        folders[:] = [child for child in folders if not child.startswith(b".") and child != b"lost+found"]
        for name in names:
            if not name.startswith(b".") and ((suffix := _suffix(name)) in PICTURES or suffix in VIDEOS):
                with contextlib.suppress(FileNotFoundError):
                    status = os.lstat(path := place.rstrip(b"/") + b"/" + name)
                    if stat.S_ISREG(status.st_mode) and status.st_size:
                        files.append(_File(status.st_mtime_ns, path.removeprefix(top), status.st_size))
            if len(files) > FILES_MAX:
                evidence = f"the directory has more than {FILES_MAX:,} images and videos"
                raise SourceError(Fault("unreadable", evidence, "move or delete old ones"))
    unread = (
        faults.cannot_open("a subdirectory", error) for error in errors if not isinstance(error, FileNotFoundError)
    )
    return files, next(unread, None)
