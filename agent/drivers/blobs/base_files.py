"""Reads from the blobs that serve as bases for one transfer."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.foundation.ids import Digest

OPEN_MAX: Final = 16
"""As many as an offer has bases."""


class BaseFiles:
    """A base stays readable once it is open, even if it is removed meanwhile. For one thread at a time."""

    def __init__(self, folder: Path) -> None:
        """``folder`` has the complete blobs."""
        self._folder = folder
        self._open: dict[Digest, int] = {}

    def open(self, base: Digest) -> bool:
        """Open a base; False if it is not here."""
        if base not in self._open:
            if len(self._open) >= OPEN_MAX:
                os.close(self._open.pop(next(iter(self._open))))
            with suppress(OSError):
                self._open[base] = os.open(self._folder / base.hex(), os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        return base in self._open

    def read(self, base: Digest, start: int, length: int) -> bytes:
        """Return unverified bytes of a base; fewer if it is shorter, gone or unreadable."""
        with suppress(OSError, OverflowError):
            if self.open(base):
                return os.pread(self._open[base], length, start)
        return b""

    def close(self) -> None:
        """Close all."""
        while self._open:
            os.close(self._open.popitem()[1])
