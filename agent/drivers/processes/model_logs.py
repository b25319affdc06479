"""Keeps the latest output of code models at this site.

All versions and processes of a model append to one file. The kernel refuses their writes at the size limit, so this
module shortens the file in time.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from agent.drivers.processes.job_logs import LOGS_MAX, end_of, shorten
from agent.foundation.valid_name_patterns import MODEL


class ModelLogs:
    """One log for each model."""

    def __init__(self, folder: Path, bytes_max: int) -> None:
        """``folder`` is created with the first log."""
        self._folder, self.bytes_max = folder, bytes_max

    def path(self, model: str) -> Path:
        """The model's log."""
        assert MODEL.fullmatch(model), "it names a file"
        return self._folder / f"{model}.log"

    def begin(self, model: str, used: Collection[str]) -> Path:
        """Return the log of a model that is starting. Deletes the oldest logs, except those of the models ``used``."""
        path = self.path(model)
        with suppress(OSError):  # starting the process reports the error
            self._folder.mkdir(mode=0o700, exist_ok=True)
            others = [log for log in self._folder.iterdir() if log.stem not in {model, *used}]
            others.sort(key=lambda log: log.stat().st_mtime)
            for log in others[: max(0, len(others) - LOGS_MAX)]:
                log.unlink()
        return path

    def read(self, model: str) -> str:
        """Return the end of a model's log; empty if it has printed nothing here."""
        return end_of(self.path(model)).decode(errors="replace")

    def shorten(self, models: Collection[str]) -> None:
        """Shorten the logs that are half full."""
        for path in map(self.path, models):
            with suppress(OSError):
                if path.stat().st_size > self.bytes_max // 2:
                    shorten(path)
