"""Schedules the verification of stored blobs, to find disk errors while other sites still have copies.

Each blob is read once per ``ROUND_S``. A file that was modified is read at once: complete blobs are never
written to, so it was a file system repair, a restored copy or a mistake.
"""

from collections.abc import Mapping
from random import Random
from types import MappingProxyType

from agent.foundation.ids import Digest

ROUND_S = 7 * 86_400.0
"""Disks lose bits over months; at 16 MB/s a week is enough for 10 TB."""

FileState = tuple[int, int, int]
"""Inode, length and time of the last change (ns) of a blob's file."""
NOTHING: Mapping[Digest, FileState] = MappingProxyType({})


class Scrub:
    """Decides when each blob is verified next."""

    def __init__(self, rng: Random) -> None:
        """``rng`` spreads the first round over ``ROUND_S``."""
        self._rng = rng
        self._known: dict[Digest, tuple[FileState, float]] = {}
        """State of the file, and time of the next verification."""

    def due(
        self, files: Mapping[Digest, FileState], now: float, verified: Mapping[Digest, FileState] = NOTHING
    ) -> list[Digest]:
        """Return the blobs to verify now, modified ones first.

        ``files``: all complete blobs; ``verified``: state of files when their data was last verified.
        """
        self._known = {digest: known for digest, known in self._known.items() if digest in files}
        changed, waiting = [], []
        for digest, state in files.items():
            known = self._known.get(digest)
            if known is None and verified.get(digest, state) != state:
                changed.append(digest)
            elif known is None:
                self._known[digest] = state, now + self._rng.uniform(0.0, ROUND_S)
            elif known[0] != state:
                changed.append(digest)
            elif known[1] <= now:
                waiting.append(digest)
        waiting.sort(key=lambda digest: self._known[digest][1])
        return changed + waiting

    def was_read(self, digest: Digest, state: FileState, now: float) -> None:
        """Record a successful verification of a file with this state."""
        self._known[digest] = state, now + ROUND_S
