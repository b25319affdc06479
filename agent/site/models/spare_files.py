"""Keeps the files of models that follow demand on the disks of two sites that may serve them.

With a ``replicas_min`` of 0 or 1, a model would otherwise be lost with the site of its push.
"""

import math
from collections.abc import Callable, Container
from typing import Final

from agent.foundation.ids import Digest
from agent.site.models.demand_surroundings import SiteSurroundings
from agent.wire.catalog_documents import ModelVersion

KEEPERS: Final = 2
LOOK_S: Final = 4.0
RETRY_S: Final = 60.0
FETCHES_MAX: Final = 4
"""Models that are fetched at once, so that the link is left to those that somebody waits for."""


class SpareFiles:
    """Fetches the files for which this site is one of the ``KEEPERS``."""

    def __init__(
        self,
        surroundings: SiteSurroundings,
        held: Container[Digest],
        is_fetching: Callable[[Digest], bool],
        fetch: Callable[[ModelVersion], None],
    ) -> None:
        self._surroundings = surroundings
        self._held = held
        self._is_fetching = is_fetching
        self._fetch = fetch
        self._look_at = -math.inf
        self._retry_at: dict[tuple[Digest, ...], float] = {}

    def fetch_due(self, bytes_max: int, now: float) -> None:
        """Begin the fetches that are due. ``bytes_max``: for all spare files together."""
        surroundings = self._surroundings
        if now < self._look_at or surroundings.is_metered:
            return
        self._look_at = now + LOOK_S
        versions = self._list_kept(bytes_max)
        self._retry_at = {version.blobs: self._retry_at.get(version.blobs, now) for version in versions}
        fetches = sum(any(map(self._is_fetching, version.blobs)) for version in versions)
        for version in versions:
            if all(digest in self._held for digest in version.blobs):
                self._retry_at[version.blobs] = math.inf  # a full disk drops it only if two other sites have it
            elif now >= self._retry_at[version.blobs] and fetches < FETCHES_MAX:
                self._retry_at[version.blobs] = now + RETRY_S
                fetches += 1
                self._fetch(version)

    def _list_kept(self, bytes_max: int) -> list[ModelVersion]:
        kept = []
        for model, offered in self._surroundings.offered.items():
            fits = offered.version.bytes <= bytes_max
            is_rare = offered.deployment.replicas_min < KEEPERS
            if fits and is_rare and self._surroundings.is_among_first(model, KEEPERS):
                bytes_max -= offered.version.bytes
                kept.append(offered.version)
        return kept
