"""The snapshots of events: a folder for each source, and a JPEG for each frame. The functions block.

The stream worker writes them. The control process deletes them, because it also runs when no stream does.
"""

import shutil
from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

from agent.config.sections.people import is_listed
from agent.config.settings import SiteSettings
from agent.drivers.system.state_files import replace_file
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.disk_space import RESERVE_BYTES

FREE_BYTES_MIN: Final = 3 * RESERVE_BYTES
"""With less free space none is kept, so that the events themselves still have room."""
CLOCK_STEP_S_MAX: Final = 60
"""A snapshot from further in the future has expired, so that setting the clock back does not extend its time."""
FILE_BYTES_MIN: Final = 16 << 10
"""Smaller files count as this size, which limits how many each sweep has to look at."""


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=10).hexdigest()


def _folder(settings: SiteSettings, source: str) -> Path | None:
    """Its name depends on the residency, so that no snapshot is shown under another one than it was taken with."""
    if source not in settings.get_tables(SourceSection) or not is_listed(source, settings.snapshots.sources):
        return None
    return settings.snapshots_dir / f"{source}-{_digest(*sorted(settings.get_tables(SourceSection)[source].residency))}"


def snapshot_path(settings: SiteSettings, event: Mapping[str, Any]) -> Path | None:
    """Return where the snapshot of an event belongs, or None without the site's consent."""
    folder = _folder(settings, event["source"])
    return folder and folder / f"{_digest(event['stream'], float(event['at']), event.get('file'))}.jpg"


def write_snapshot(path: Path, jpeg: bytes) -> None:
    """Store a snapshot, or raise ``OSError``."""
    path.parent.mkdir(0o700, parents=True, exist_ok=True)
    if shutil.disk_usage(path.parent).free < FREE_BYTES_MIN:
        raise OSError("the disk is nearly full")
    replace_file(path, jpeg, is_durable=False)  # each event may have one


def is_kept(settings: SiteSettings, path: Path, unix_s: float) -> bool:
    """Whether a snapshot exists and has not expired."""
    try:
        return _is_fresh(settings, path.stat().st_mtime, unix_s)
    except OSError:
        return False


def _is_fresh(settings: SiteSettings, stored_at: float, unix_s: float) -> bool:
    return -CLOCK_STEP_S_MAX < unix_s - stored_at < 3600 * settings.snapshots.keep_hours


def sweep_snapshots(settings: SiteSettings, unix_s: float) -> None:
    """Delete the snapshots that lack consent, have expired or exceed the limit; raises ``OSError``."""
    allowed = {_folder(settings, source) for source in settings.get_tables(SourceSection)}
    files = []
    for path in settings.snapshots_dir.glob("*/*"):
        with suppress(FileNotFoundError):
            status = path.stat()
            if path.parent in allowed and _is_fresh(settings, status.st_mtime, unix_s):
                files.append((status.st_mtime, max(status.st_size, FILE_BYTES_MIN), path))
            else:
                path.unlink()
    room = settings.snapshots.disk_mib << 20
    for _, size, path in sorted(files, reverse=True):
        if (room := room - size) < 0:
            path.unlink(missing_ok=True)
