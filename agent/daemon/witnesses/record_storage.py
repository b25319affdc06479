"""Stores the sealed notes of the sites whose witness this one is."""

import asyncio
from hashlib import sha256
from math import ceil
from typing import Final

from agent.daemon.core.store_queries import read_rows
from agent.drivers.database.store import Store
from agent.drivers.mesh.server import Handle
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.errors import AtollError, Refused
from agent.foundation.ids import SiteId
from agent.logic.site.mesh.state_sync import digest8
from agent.logic.site.site import Site
from agent.wire.mesh_calls import Call, Declined, Reply
from agent.wire.witness_record_messages import StoreWitnessRecord, WitnessRecordStored

NOTE_KEY: Final = "sealed_note"
"""The first word of the key of a ``meta`` row with a note. The address, the writer and this site's last loss follow."""
KEPT_BYTES_MAX: Final = 256 << 20
"""All notes together. Most have about a kilobyte, and each site can store only one."""


class WitnessRecordStorage:
    """A witness. It cannot read the notes."""

    def __init__(self, site: Site, store: Store, lost_s: float) -> None:
        """``lost_s``: when this site last lost rows of its database, Unix time; 0: never."""
        self._site = site
        self._store = store
        self._lost_s = lost_s
        self._changing = asyncio.Lock()

    def wrap(self, others: Handle) -> Handle:
        """Handle ``StoreWitnessRecord``; pass all other calls to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if not isinstance(message, StoreWitnessRecord):
                return await others(sender, message)
            try:
                async with self._changing:
                    return await self._answer(sender, message)
            except AtollError as error:
                return Declined(str(error)[:400])

        return handle

    async def _answer(self, sender: SiteId, request: StoreWitnessRecord) -> WitnessRecordStored:
        query = "SELECT key, value FROM meta WHERE key GLOB ?"
        rows = await read_rows(self._store, query, f"{NOTE_KEY} {request.address.hex()} *")
        unmerged = next((row["value"] for row in rows if sha256(row["value"]).digest() not in request.merged), b"")
        if request.sealed and not unmerged:
            await self._keep(sender, request)
        # A note that came back with this site's own backup may have been replaced after that backup.
        has_latest = any(row["key"].endswith(f" {self._lost_s}") for row in rows)
        catalog = digest8(self._site.catalog, self._site.trust)
        return WitnessRecordStored(unmerged, 0 if has_latest else ceil(self._lost_s), catalog)

    async def _keep(self, sender: SiteId, request: StoreWitnessRecord) -> None:
        """Other witnesses know the address too, so a site replaces only its own note and its former identities'."""
        if (identity := self._site.identities.get(sender)) is None:
            raise Refused("the sender is not known here yet")
        start = f"{NOTE_KEY} {request.address.hex()}"
        former = tuple(f"{start} {site.hex()} " for site in identity.claims.replaces)
        query = "SELECT key, length(value) AS bytes FROM meta WHERE key GLOB ?"
        sizes = {row["key"]: row["bytes"] for row in await read_rows(self._store, query, f"{NOTE_KEY} *")}
        replaced = [key for key in sizes if key.split()[2] == sender.hex() or key.startswith(former)]
        if sum(sizes.values()) - sum(sizes[key] for key in replaced) + len(request.sealed) > KEPT_BYTES_MAX:
            raise Refused(f"this witness keeps at most {KEPT_BYTES_MAX >> 20} MiB of notes")
        note = Put("meta", {"key": f"{start} {sender.hex()} {self._lost_s}", "value": request.sealed})
        await self._store.commit([*(Delete("meta", (key,)) for key in replaced), note])
