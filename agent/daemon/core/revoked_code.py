"""Keeps a second list of the code that the operator has revoked, so that no damage or restore allows it again.

The list is a folder with an empty file for each digest. While the database is sound, it alone counts.
"""

import asyncio
import logging
from collections.abc import Collection
from pathlib import Path

from agent.drivers.database.store import Store
from agent.drivers.system.directory_fsync_and_listing import blobs_in, synced
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.state_files import remove_file, replace_file
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.ids import Digest
from agent.foundation.state_entries import StateFolder
from agent.logic.site.code_permission import APPROVED_KEY, REFUSED_KEY

_log = logging.getLogger("atoll.daemon")


def copy_revocations(state_dir: Path, revoked: Collection[Digest]) -> None:
    """Make the list equal to that of the database. Blocks."""
    folder = state_dir / StateFolder.REVOKED_CODE
    try:
        listed = {digest for digest, _ in blobs_in(folder)}
        if revoked and not listed:
            folder.mkdir(0o700, exist_ok=True)
            synced(state_dir)
        for digest in set(revoked) - listed:
            replace_file(folder / digest.hex(), b"")
        for digest in listed.difference(revoked):
            remove_file(folder / digest.hex())
    except OSError as error:  # the next decision or start tries again
        _log.error("the second list of revoked code cannot be written: %s", error)


async def apply_revocations(state_dir: Path, store: Store) -> None:
    """Write the list into a database that may lack the latest revocations."""
    folder = state_dir / StateFolder.REVOKED_CODE
    with as_store_fault(f"the database may lack revocations of code, and {folder} cannot be read"):
        listed = await asyncio.to_thread(list, blobs_in(folder))
    for digest, status in listed:
        revocation = Put("meta", {"key": REFUSED_KEY + digest.hex(), "value": status.st_mtime})
        await store.commit([Delete("meta", (APPROVED_KEY + digest.hex(),)), revocation])
