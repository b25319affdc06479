"""Remembers the erasures of persons that are not complete, so that a later command can complete them.

An entry has a salted hash of the key. Short keys can be guessed from that, so the hash never leaves this file, and is
deleted when the erasure ends. The audit log has only the entry's random id.
"""

import hmac
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from agent.drivers.system.directory_fsync_and_listing import synced

OPEN_MAX: Final = 10_000
"""Years of requests that nobody has followed up. The oldest entry goes first."""
_WRITING: Final = threading.Lock()


class OpenErasure(NamedTuple):
    """One person's erasure in one data set."""

    id: str
    salt: str
    person: str = ""
    """The hash of the data set and the key."""
    scope: str = ""
    """The hash of further conditions; empty if all rows of the person are meant."""
    was_found: bool = False

    def hashed(self, value: object) -> str:
        """Return a hash that means nothing outside this entry."""
        return hmac.digest(self.salt.encode(), ascii(value).encode(), "sha256").hex()


class OpenErasures:
    """The file of one site. Its methods block."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "open-erasures.json"

    def find(self, person: tuple[str, str]) -> OpenErasure | None:
        """Return the entry for a data set and a key."""
        return next((entry for entry in self._read() if entry.person == entry.hashed(person)), None)

    def update(self, erasure: OpenErasure, *, is_open: bool) -> None:
        """Store or delete an entry. A full disk must not prevent an erasure, so it only loses the change."""
        with _WRITING, suppress(OSError):
            entries = [entry for entry in self._read() if entry.id != erasure.id] + [erasure] * is_open
            if not entries:
                self._path.unlink()
                return
            fresh = self._path.with_suffix(".new")
            fresh.touch(0o600)
            with fresh.open("wb") as file:
                file.write(orjson.dumps([entry._asdict() for entry in entries[-OPEN_MAX:]]))
                file.flush()
                os.fsync(file.fileno())
            fresh.rename(self._path)
            synced(self._path.parent)

    def _read(self) -> list[OpenErasure]:
        try:
            return [OpenErasure(**fields) for fields in orjson.loads(self._path.read_bytes())]
        except (OSError, ValueError, TypeError):
            return []
