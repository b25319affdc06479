"""Remembers the erasures of persons that are not complete, so that a later command can complete them.

An entry has a salted hash of the key. Short keys can be guessed from that, so the hash never leaves this file, and is
deleted when the erasure ends. The audit log has only the entry's random id.
"""

import hmac
import logging
import threading
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from agent.drivers.system.state_files import read_state_file, remove_file, replace_file, require_type
from agent.foundation.errors import Corruption
from agent.foundation.state_entries import StateFile

OPEN_MAX: Final = 10_000
"""Years of requests that nobody has followed up. The oldest entry goes first."""
_WRITING: Final = threading.Lock()
_MEND: Final = (
    "delete it, then run `atoll dataset forget` again, also for each erasure that `atoll audit report` shows as not"
    " complete"
)

_log = logging.getLogger("atoll.learning")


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
    """The file of one site. Its methods block, and raise ``Corruption`` if it is damaged or cannot be read."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / StateFile.OPEN_ERASURES

    def find(self, person: tuple[str, str]) -> OpenErasure | None:
        """Return the entry for a data set and a key."""
        try:
            entries = self.read()
        except Corruption as error:
            _log.error("no person can be forgotten: %s", error)
            raise
        return next((entry for entry in entries if entry.person == entry.hashed(person)), None)

    def update(self, erasure: OpenErasure, *, is_open: bool) -> None:
        """Store or delete an entry. A full disk must not prevent an erasure, so it only loses the change."""
        with _WRITING:
            entries = [entry for entry in self.read() if entry.id != erasure.id]
            if is_open:
                entries.append(erasure)
            try:
                self._write(entries[-OPEN_MAX:])
            except OSError as error:
                _log.error("the state of erasure %s cannot be stored: %s", erasure.id, error)

    def read(self) -> list[OpenErasure]:
        """Return all entries, the oldest first."""
        return read_state_file(self._path, _decode, _MEND) or []

    def _write(self, entries: list[OpenErasure]) -> None:
        draft = self._path.with_suffix(".new")
        if entries:
            replace_file(self._path, orjson.dumps([entry._asdict() for entry in entries]), draft=draft)
        else:
            remove_file(draft)
            remove_file(self._path)


def _decode(content: bytes) -> list[OpenErasure]:
    entries = []
    for fields in require_type(orjson.loads(content), list):
        for name, kind in OpenErasure.__annotations__.items():
            require_type(fields[name], kind)
        entries.append(OpenErasure(**fields))
    return entries
