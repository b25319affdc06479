"""Limits the disk space of a site's blobs.

Two limits: disk space that must stay free (the reserve), and the total size of all blobs (the quota). A blob
being fetched counts in full from the start, so one that does not fit is refused before its data is sent.
Thread-safe.
"""

import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NoReturn

from agent.drivers.system.directory_fsync_and_listing import files_in
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.disk_space import DISK_IS_FULL, QUOTA_IS_USED, format_bytes
from agent.foundation.errors import DiskFull, StoreFault


class BlobQuota:
    """Tracks the size of each file in the blob store."""

    def __init__(self, folders: tuple[Path, ...], *, reserve_bytes: int, bytes_max: int = 0) -> None:
        """Set the limits; sizes are read on first use.

        Args:
            folders: with files that count from the start.
            reserve_bytes: disk space that stays free.
            bytes_max: limit for all blobs together; 0 = none.
        """
        self._folders = folders
        self.reserve_bytes, self.bytes_max = reserve_bytes, bytes_max
        self.on_full: Callable[[], object] = lambda: None
        """Called from any thread when a limit was reached, and deleting blobs may help."""
        self._lock = threading.Lock()
        self._sizes: dict[str, int] | None = None

    @property
    def used_bytes(self) -> int:
        """Size of all blobs, complete and partial."""
        with self._lock:
            return sum(self._load_sizes().values())

    def take(self, name: str, needed_bytes: int) -> None:
        """Reserve ``needed_bytes`` in total for a file; if refused, its former size stays reserved.

        Raises:
            StoreFault: the quota is used up; the text says by how much.
        """
        with self._lock:
            sizes = self._load_sizes()
            used = sum(sizes.values())
            grows = needed_bytes - sizes.get(name, 0)
            fits = not self.bytes_max or grows <= 0 or used + grows <= self.bytes_max
            if fits:
                sizes[name] = needed_bytes
        if not fits:
            self._refuse(grows, used)

    def require_quota(self, total_bytes: int, names: Iterable[str] = ()) -> None:
        """Check that these files may have ``total_bytes`` together, without reserving them; errors as ``take``."""
        if not self.bytes_max:
            return
        with self._lock:
            sizes = self._load_sizes()
            used = sum(sizes.values())
            grows = total_bytes - sum(sizes.get(name, 0) for name in names)
        if grows > 0 and used + grows > self.bytes_max:
            self._refuse(grows, used)

    def _refuse(self, needed_bytes: int, used_bytes: int) -> NoReturn:
        if needed_bytes <= self.bytes_max:  # otherwise no deletion would help
            self.on_full()
        needed, used, most = map(format_bytes, (needed_bytes, used_bytes, self.bytes_max))
        raise StoreFault(
            QUOTA_IS_USED,
            why=f"{needed} more are needed, {used} of {most} are used",
            mend="atoll blobs list shows what uses it; "
            "atoll model retire NAME:VERSION frees the space of a version;"
            " or raise storage.blob_bytes_max",
        )

    def move(self, name: str, to: str) -> None:
        """Record that the file ``name`` was renamed to ``to``, replacing it."""
        with self._lock:
            sizes = self._load_sizes()
            if (size := sizes.pop(name, None)) is not None:
                sizes[to] = size

    def release(self, name: str) -> None:
        """Record that a file was deleted."""
        with self._lock:
            self._load_sizes().pop(name, None)

    def is_disk_full(self) -> bool:
        """Whether less than the reserve is free, so that nothing can be stored."""
        try:
            return _free_bytes(self._folders[0]) < self.reserve_bytes
        except OSError:
            return False

    def require_free(self, needed_bytes: int, promised_bytes: int = 0) -> None:
        """Check that the reserve stays free, also when other downloads have taken their ``promised_bytes``.

        Raises:
            DiskFull: the text says how much is missing.
        """
        free = _free_bytes(self._folders[0])
        if free - needed_bytes - promised_bytes < self.reserve_bytes:
            if needed_bytes <= free + self.used_bytes:  # otherwise no deletion would help
                self.on_full()
            needed, reserve, promised = map(format_bytes, (needed_bytes, self.reserve_bytes, promised_bytes))
            why = f"{format_bytes(free)} are free, {reserve} stay in reserve"
            if needed_bytes:  # a running download only checks the reserve
                why = f"{needed} are needed, {why}"
            raise DiskFull(
                DISK_IS_FULL,
                why=f"{why}, and {promised} are kept for other downloads" if promised_bytes else why,
                mend=(
                    "free space on the disk of state_dir; atoll model retire NAME:VERSION frees the space of a version"
                ),
            )

    def render(self) -> str:
        """Return the metrics in the Prometheus text format."""
        metrics = (
            ("atoll_blobs_bytes", "What blobs take, bytes", self.used_bytes),
            ("atoll_blobs_bytes_max", "What blobs may take, bytes; 0: any", self.bytes_max),
        )
        return "".join(metric_family(name, "gauge", text, {"": count}) for name, text, count in metrics)

    def _load_sizes(self) -> dict[str, int]:
        if self._sizes is None:
            self._sizes = {}
            for folder in self._folders:
                for name, status in files_in(folder):
                    if "." not in name:
                        self._sizes[name] = status.st_size
        return self._sizes


def _free_bytes(folder: Path) -> int:
    status = os.statvfs(folder)
    return status.f_bavail * status.f_frsize
