"""Keeps the latest output of jobs' code at this site.

A trainer appends to the log beside its work folder. When the job ends that folder is deleted, and the end of the log
is kept in ``.logs``.
"""

import threading
from contextlib import suppress
from pathlib import Path

from agent.drivers.system.state_files import replace_file
from agent.foundation.valid_name_patterns import JOB_ID

KEPT = ".logs"
"""No job's id begins with a dot, so this is not taken for the folder of one."""
KEPT_BYTES = 1 << 20
"""Size of the log that is kept for each job."""
LOGS_MAX = 100
"""Logs of ended jobs; the oldest is deleted."""


class JobLogs:
    """The logs of this site's jobs."""

    def __init__(self, jobs_dir: Path) -> None:
        self._jobs_dir, self._kept = jobs_dir, jobs_dir / KEPT
        self._moving = threading.RLock()
        """Held while a log is read or moved, so that a reader sees each line once."""

    def read(self, job_id: str) -> str:
        """Return the end of a job's log; empty if it has printed nothing here."""
        assert JOB_ID.fullmatch(job_id), "it names a file"
        kept, current = self._kept / f"{job_id}.log", self._jobs_dir / job_id / "work.log"
        with self._moving:
            return (end_of(kept) + end_of(current))[-KEPT_BYTES:].decode(errors="replace")

    def keep(self, job_id: str) -> None:
        """Keep the end of the log of a job whose folder is deleted next. A full disk does not prevent that."""
        with self._moving, suppress(OSError):
            if not (text := self.read(job_id)):
                return
            self._kept.mkdir(exist_ok=True)
            (self._jobs_dir / job_id / "work.log").unlink(missing_ok=True)
            draft = self._kept / "unfinished.log"  # an erasure empties the files with this ending
            replace_file(self._kept / f"{job_id}.log", text.encode(), is_durable=False, draft=draft)
            logs = sorted(self._kept.iterdir(), key=lambda path: path.stat().st_mtime)
            for path in logs[:-LOGS_MAX]:
                path.unlink()


def append(log: Path, line: str) -> None:
    """Add a line to a log, unless the disk is full or the job's folder is gone."""
    with suppress(OSError), log.open("ab") as file:
        file.write(f"{line}\n".encode(errors="backslashreplace"))


def shorten(log: Path) -> None:
    """Keep only the end of a log; a process that appends to it continues there."""
    with suppress(OSError):
        if log.stat().st_size > KEPT_BYTES:
            log.write_bytes(end_of(log))


def end_of(log: Path) -> bytes:
    """Return the last ``KEPT_BYTES`` of a log; nothing if it cannot be read."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - KEPT_BYTES))
            return file.read(KEPT_BYTES)
    except OSError:
        return b""
