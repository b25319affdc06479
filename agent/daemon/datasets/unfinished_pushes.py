"""Remembers the shards of pushes that no document names yet, so that they outlast ``storage.unnamed_blob_s``."""

from collections.abc import Collection, Iterator
from typing import Final

from agent.foundation.ids import Digest
from agent.logic.datasets.index import SHARDS_MAX

KEPT_S: Final = 86_400.0
"""As for an unfinished upload: a laptop may be closed for the night."""
PUSHES_MAX: Final = 8
"""The one that has rested longest makes room."""
DIGESTS_MAX: Final = 2 * SHARDS_MAX
"""Of one name. Files that are mended between two attempts give other shards."""


class UnfinishedPushes:
    """By the name of the dataset. A restart forgets them, but a running command soon tells them again."""

    def __init__(self) -> None:
        """Begin without any."""
        self._pushes: dict[str, tuple[set[Digest], float]] = {}
        self.changes = 0

    def __iter__(self) -> Iterator[tuple[str, Digest]]:
        """Yield each shard with the name of its dataset."""
        return ((name, digest) for name, (digests, _) in self._pushes.items() for digest in digests)

    def note(self, name: str, digests: Collection[Digest], now: float) -> None:
        """Keep these shards, and the earlier ones of this name, for ``KEPT_S``."""
        known, _ = self._pushes.pop(name, (set[Digest](), now))
        self.changes += not known.issuperset(digests)
        merged = known.union(digests)
        self._pushes[name] = merged if len(merged) <= DIGESTS_MAX else set(digests), now
        if len(self._pushes) > PUSHES_MAX:
            self.end(next(iter(self._pushes)))

    def end(self, name: str) -> None:
        """The dataset is published, or given up."""
        self.changes += self._pushes.pop(name, None) is not None

    def expire(self, now: float) -> None:
        """Give up the pushes that nobody has continued."""
        for name in [name for name, (_, at) in self._pushes.items() if now > at + KEPT_S]:
            self.end(name)
