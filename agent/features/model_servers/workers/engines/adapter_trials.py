"""Remembers which adapters an engine has loaded before, so that a start need not unpack and load them all again.

Only loading shows that an engine takes an adapter. Hundreds of adapters of a large model have hundreds of gigabytes.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from agent.drivers.system.clock import wall_s
from agent.wire.worker_settings import EngineSettings

UNUSED_S: Final = 30 * 86_400.0
"""A result that no start has read for so long is deleted. Its adapter has probably been removed."""


class Trial(msgspec.Struct, frozen=True):
    """What the first load of an adapter has shown."""

    rank: int
    load_us: int


class AdapterTrials:
    """The results for one engine, as one file each. A result that cannot be read or written costs a further trial."""

    def __init__(self, folder: Path, settings: EngineSettings) -> None:
        """The results count only for this installation of the engine, with these settings."""
        self._folder = folder
        self._engine = [settings.program, settings.options, settings.variables, settings.adapter_rank_max]
        self._engine.append(settings.adapters > 0)
        with suppress(OSError):
            self._engine.append(Path(settings.program).stat().st_mtime_ns)
            for path in folder.iterdir():
                if path.stat().st_mtime < wall_s() - UNUSED_S:
                    path.unlink()

    def read(self, archive: int) -> Trial | None:
        """Return the result for an adapter's open archive, if the engine has loaded it."""
        try:
            path = self._find_path(archive)
            trial = msgspec.json.decode(path.read_bytes(), type=Trial)
            os.utime(path)
        except (OSError, msgspec.DecodeError):
            return None
        return trial

    def write(self, archive: int, trial: Trial) -> None:
        """Note that the engine has loaded an adapter."""
        with suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            self._find_path(archive).write_bytes(msgspec.json.encode(trial))

    def forget(self, archive: int) -> None:
        """Undo ``write``."""
        with suppress(OSError):
            self._find_path(archive).unlink()

    def _find_path(self, archive: int) -> Path:
        """The store names a file by its digest, and an adapter's archive names its base."""
        digest = Path(f"/proc/self/fd/{archive}").readlink().name
        return self._folder / hashlib.sha256(msgspec.json.encode([digest, self._engine])).hexdigest()
