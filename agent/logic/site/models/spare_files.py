"""The files of models that this site keeps only because the cluster needs a second copy (``copy_repair.py``)."""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Final

from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.ids import Digest, SiteId
from agent.logic.site.site_events_and_effects import LogMessage, Persist, SiteEffect
from agent.wire.catalog_documents import ModelVersion
from agent.wire.mesh_calls import Declined
from agent.wire.spare_messages import SpareTaken

SPARE_KEY: Final = "spare_file "
"""With a digest in hex, the ``meta`` row of a spare file."""
FETCHES_MAX: Final = 2
"""Models that are fetched at once, so that the link is left to those that somebody waits for."""
DISPLACED_S: Final = 300.0
"""After a spare file has made room, the site takes none for so long, or it would fill that room again."""
FAILED_S: Final = 30.0
"""For so long after a failed fetch, a lack of room may still be due to that fetch."""
REASON_CHARS_MAX: Final = 200


class SpareFiles:
    """Takes spare copies within a limit of disk space, and fetches a few at a time."""

    def __init__(
        self,
        stored: Collection[Digest],
        held: set[Digest],
        bytes_max: Callable[[], int],
        is_served: Callable[[bytes], bool],
        fetch: Callable[[ModelVersion, SiteId], None],
        emit: Callable[[SiteEffect], None],
    ) -> None:
        """``is_served``: whether this site needs the version with a key for itself."""
        self.digests = set(stored)
        self._held = held
        self._bytes_max = bytes_max
        self._is_served = is_served
        self._fetch = fetch
        self._emit = emit
        self._in_use: Mapping[bytes, ModelVersion] = {}
        self._taken: dict[bytes, tuple[ModelVersion, SiteId]] = {}
        """The incomplete copies, oldest first, each with the site that has asked for it."""
        self._fetching: set[bytes] = set()
        self._failures: dict[bytes, str] = {}
        self._failed_at = -math.inf
        self._displaced_at = -math.inf

    def follow(self, in_use: Mapping[bytes, ModelVersion], may_keep: Callable[[ModelVersion, SiteId], bool]) -> None:
        """Give up the copies that are no longer needed or allowed. A file that this site serves is no spare one."""
        self._in_use = in_use
        self._taken = {
            key: (version, sender)
            for key, (version, sender) in self._taken.items()
            if key in in_use and may_keep(in_use[key], sender)
        }
        self._failures = {key: reason for key, reason in self._failures.items() if key in in_use}
        self.fetch_next()
        if self.digests:
            awaited = {digest for version, _ in self._taken.values() for digest in version.blobs}
            served = {digest for key, version in in_use.items() if self._is_served(key) for digest in version.blobs}
            if ended := (self.digests - self._held - awaited) | (self.digests & served):
                self.digests -= ended
                self._emit(Persist(tuple(Delete("meta", (SPARE_KEY + digest.hex(),)) for digest in sorted(ended))))

    def take(self, key: bytes, sender: SiteId, now: float) -> SpareTaken | Declined:
        """Answer ``SpareRequest`` for a version in use whose files are allowed here, and are incomplete."""
        version = self._in_use[key]
        if reason := self._failures.pop(key, ""):
            return Declined(reason)
        if key in self._taken:
            return SpareTaken(is_complete=False)
        if not self._is_served(key):
            used_bytes = sum(kept.bytes for kept in self.list_kept() if kept != version)
            if used_bytes + version.bytes > self._bytes_max() or now < self._displaced_at + DISPLACED_S:
                return Declined("it has no room for a spare copy")
            missing = sorted(set(version.blobs) - self._held)
            self.digests.update(missing)
            rows = (Put("meta", {"key": SPARE_KEY + digest.hex(), "value": digest}) for digest in missing)
            self._emit(Persist(tuple(rows)))
            self._emit(LogMessage(f"this site keeps a spare copy of model {version.name}:{version.version}"))
        self._taken[key] = version, sender
        self.fetch_next()
        return SpareTaken(is_complete=False)

    def list_kept(self) -> list[ModelVersion]:
        """Return the versions in use of which this site has a spare copy, or has promised one."""
        return [version for version in self._in_use.values() if not self.digests.isdisjoint(version.blobs)]

    def fetch_next(self) -> None:
        """Forget the copies that are complete, and begin the next ones."""
        self._taken = {key: taken for key, taken in self._taken.items() if not self._held.issuperset(taken[0].blobs)}
        self._fetching &= self._taken.keys()
        for key, (version, sender) in self._taken.items():
            if key not in self._fetching and len(self._fetching) < FETCHES_MAX:
                self._fetching.add(key)
                self._fetch(version, sender)

    def fetch_failed(self, digest: Digest, reason: str, now: float) -> None:
        """Give up the copies with this file. The site that has asked for them turns to another."""
        for key in [key for key, (version, _) in self._taken.items() if digest in version.blobs]:
            del self._taken[key]
            self._failures[key] = f"it cannot fetch the files: {reason}"[:REASON_CHARS_MAX]
            self._failed_at = now
        self.fetch_next()

    def is_fetching(self, digest: Digest) -> bool:
        """Whether a file belongs to a copy that is being made."""
        return any(digest in self._taken[key][0].blobs for key in self._fetching)

    def may_lack_room(self, now: float) -> bool:
        """Whether it may be a spare copy that does not fit on the disk."""
        return bool(self._taken) or now < self._failed_at + FAILED_S

    def removed(self, digest: Digest, now: float) -> None:
        """A complete file was deleted."""
        if digest in self.digests and any(digest in version.blobs for version in self._in_use.values()):
            self._displaced_at = now
