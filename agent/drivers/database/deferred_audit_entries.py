"""Audit entries of commands that ran while the agent did not, which alone may write the log.

They wait beside the keys, so a backup has them too.
"""

import asyncio
import logging
from functools import partial
from hashlib import sha256
from pathlib import Path

from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import wall_s
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.keystore import keep_beside_keys
from agent.drivers.system.state_files import read_state_file
from agent.foundation.errors import AtollError
from agent.logic.audit.hash_chain import Decision
from agent.wire.messagepack_codec import pack, unpack

PREFIX = "audit-entry-"

_log = logging.getLogger("atoll.audit")


def defer_entry(identity_dir: Path, decision: Decision) -> None:
    """Store an entry durably for the next start."""
    packed = pack(decision)
    with as_store_fault("the entry for the audit log cannot be stored"):
        keep_beside_keys(identity_dir, PREFIX + sha256(packed).hexdigest(), packed)


def read_deferred(file: Path) -> Decision | None:
    """Return a stored entry, or raise ``Corruption``."""
    mend = "note that the audit log lacks a command from the time of this file, then delete it"
    return read_state_file(file, partial(unpack, Decision), mend)


async def write_deferred(identity_dir: Path, audit: AuditLog) -> None:
    """Move the stored entries into the log. One that fails is tried again at the next start."""
    for file in await asyncio.to_thread(lambda: sorted(identity_dir.glob(f"{PREFIX}*"))):
        try:
            decision = read_deferred(file)
            if decision is not None:
                await audit.write(decision, int(wall_s() * 1000))
            file.unlink()
        except (AtollError, OSError) as error:
            _log.error("%s cannot be added to the audit log: %s", file, error)
