"""This site's model list, used when it does not fit into the record, with its latest changes."""

from collections.abc import Collection

from agent.wire.limits import INVENTORY_MAX
from agent.wire.membership_records import INVENTORY_CHANGES_MAX, INVENTORY_ENTRY_BYTES, InventoryHead, Served
from agent.wire.model_inventory import GONE, REFUSED, digest_of, pace_of, pack_inventory

PACE_STEPS = 3
"""Run times are announced again after a change of 30 %; each change takes room in the record."""


class OwnModelList:
    """The list as last announced."""

    def __init__(self) -> None:
        """Start with an empty list."""
        self._paces: dict[bytes, int] = {}
        self._changes: dict[bytes, int] = {}
        """Changed entries by key, the newest last."""
        self.packed = b""

    def update(self, serving: Collection[Served]) -> None:
        """Update the list."""
        former, paces = self._paces, {}
        for served in list(serving)[:INVENTORY_MAX]:
            pace, announced = pace_of(served), former.get(served.key)
            if announced is not None and REFUSED not in (pace, announced) and abs(pace - announced) < PACE_STEPS:
                pace = announced
            paces[served.key] = pace
        changed = {key: pace for key, pace in paces.items() if former.get(key) != pace}
        changed.update(dict.fromkeys(former.keys() - paces.keys(), GONE))
        if not changed:
            return
        for key in changed:
            self._changes.pop(key, None)
        self._changes.update(changed)
        self._changes = dict(list(self._changes.items())[-INVENTORY_CHANGES_MAX:])
        self._paces, self.packed = paces, pack_inventory(paces)

    def head(self, room_bytes: int) -> InventoryHead:
        """The list's digest and its latest changes, in at most ``room_bytes``, for the record."""
        count = max(0, min(INVENTORY_CHANGES_MAX, room_bytes // INVENTORY_ENTRY_BYTES))
        newest = list(self._changes.items())[::-1][:count]
        changes = b"".join(key + bytes((pace,)) for key, pace in newest)
        return InventoryHead(digest_of(self.packed), changes)
