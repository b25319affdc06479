"""Keeps the totals of privacy ledgers that witnesses return to a program which cannot read them.

The site's next note replaces theirs, and its database may be an older backup. The next program with ledgers merges
these rows. The totals are not told again, so a site that is restored meanwhile waits for its operator.
"""

from hashlib import sha256

from agent.daemon.core.witness_records import RecordContributor
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put
from agent.logic.training.ledger_rows import NOTE_PART, UNREAD_NOTE_KEY


def keep_unread_totals(store: Store) -> RecordContributor:
    """Return the part of the sealed note that stands in for that of the ledgers."""

    async def read() -> bytes:
        return b""

    async def merge(content: bytes) -> None:
        await store.commit([Put("meta", {"key": UNREAD_NOTE_KEY + sha256(content).hexdigest(), "value": content})])

    return RecordContributor(NOTE_PART, read, merge)
