"""What the site's database remembers about backups. Each backup has it too, so a recovered site continues from it."""

import logging
from dataclasses import dataclass, replace

from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.features.backups.daemon.dormant import MEMORY_KEY
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Malformed
from agent.wire.membership_records import Site
from agent.wire.messagepack_codec import pack, unpack

_log = logging.getLogger("atoll.backups")


@dataclass(frozen=True, slots=True)
class BackupMetadata:
    """A row of the table ``meta``."""

    began_at: float = 0.0
    """See ``BackupDescription``; 0 before the first backup."""
    holders: tuple[Site, ...] = ()
    """The sites that may still have backups of this one."""
    mounted_folder: str = ""
    """``backups.folder``, once it has been seen on another disk."""


async def load_memory(store: Store) -> BackupMetadata:
    """Call it at every start: a database that was damaged begins another history, even if this row was rescued."""
    packed = await read_meta(store, MEMORY_KEY)
    if packed is None:
        return BackupMetadata()
    try:
        memory = unpack(BackupMetadata, packed)
    except Malformed as error:
        _log.warning("the record of this site's backups cannot be read, and begins anew: %s", error)
        return BackupMetadata()
    if store.findings:
        memory = replace(memory, began_at=0.0)
        await save_memory(store, memory)
    return memory


async def save_memory(store: Store, memory: BackupMetadata) -> None:
    """Return when it is on disk."""
    await store.commit([Put("meta", {"key": MEMORY_KEY, "value": pack(memory)})])
