"""Former versions of documents, for viewing and rolling back.

Each site keeps the versions that it saw; they are not replicated. A rollback is a new document with old
content.
"""

from collections.abc import Iterable

from agent.foundation.database_write_requests import Delete, Put
from agent.logic.catalog.catalog import CatalogEntry
from agent.wire.catalog_documents import Key, Stamp
from agent.wire.documents.kinds import key_of
from agent.wire.messagepack_codec import pack

TABLE = "former_documents"
FORMER_MAX = 10
"""Former versions kept of each document."""


class DocumentHistory:
    """Index of the former documents in the database."""

    def __init__(self, stored: Iterable[tuple[Key, int, Stamp]] = ()) -> None:
        """``stored``: key, slot and stamp of each stored row."""
        self._slots: dict[Key, dict[int, Stamp]] = {}
        for key, slot, stamp in stored:
            self._slots.setdefault(key, {})[slot] = stamp

    def note(self, former: CatalogEntry) -> Put:
        """Return the row that stores a replaced document, in place of the oldest if all slots are used."""
        key, stamp = key_of(former.body), former.document.stamp
        slots = self._slots.setdefault(key, {})
        slot = len(slots) if len(slots) < FORMER_MAX else min(slots, key=lambda position: slots[position])
        slots[slot] = stamp
        return Put(
            TABLE,
            {
                "kind": key.kind,
                "name": key.name,
                "slot": slot,
                "wall_ms": stamp.wall_ms,
                "count": stamp.count,
                "document": pack(former.document),
            },
        )

    def newest(self, key: Key) -> Stamp | None:
        """Return the largest stamp of the documents that were replaced under this key."""
        return max(self._slots.get(key, {}).values(), default=None)

    def forget(self, key: Key) -> list[Delete]:
        """Return the deletions for a removed document."""
        return [Delete(TABLE, (key.kind, key.name, slot)) for slot in self._slots.pop(key, {})]
