"""Writes to the audit log when the signatures of reviewers begin or cease to approve code at this site.

The database keeps what was written last. So a restart repeats nothing, and what changed while the agent was off is
written then.
"""

import asyncio
import logging

import orjson

from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError
from agent.logic.audit.code_reviews import Signature, decision_about
from agent.logic.site.site import Site

KEY = "code_reviews_logged"
"""The ``meta`` row."""
RETRY_S = 10.0

_log = logging.getLogger("atoll.audit")


class ReviewLog:
    """Follows ``CodePermission.reviewed``."""

    def __init__(self, site: Site, store: Store, audit: AuditLog) -> None:
        self._site, self._store, self._audit = site, store, audit
        self._logged: set[Signature] = set()
        self._changes: list[tuple[Signature, bool, float]] = []
        """Changes that are not in the log yet: a signature, whether it counts now, and since when.

        Only signed documents and settings can add to this list.
        """
        self._latest: set[Signature] = set()
        self._wake = asyncio.Event()

    async def open(self) -> None:
        """Compare the signatures that count now with what the previous run of the agent has logged."""
        stored = await read_meta(self._store, KEY)
        self._logged = {Signature(*load) for load in orjson.loads(stored or b"[]")}
        self._latest = set(self._logged)
        self.changed()

    def changed(self) -> None:
        """Take note at once, so that even the briefest approval gets its entry."""
        permission = self._site.code_permission
        present = {
            Signature(digest.hex(), name, key.hex())
            for digest in permission.reviewed
            for key, name in permission.reviewed[digest].items()
            if digest not in permission.refused
        }
        self._changes += [(signature, signature in present, wall_s()) for signature in sorted(present ^ self._latest)]
        self._latest = present
        if self._changes:
            self._wake.set()

    async def run(self) -> None:
        """Write the changes; after a crash between an entry and the row, the entry is written twice."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._write()
            except AtollError as error:
                _log.warning("the audit log lacks approvals of code so far: %s", error)
                await asyncio.sleep(RETRY_S)
                self._wake.set()

    async def _write(self) -> None:
        while self._changes:
            one, counts, at_s = self._changes[0]
            decision = decision_about(one, self._site.me, is_approved=counts)
            await self._audit.write(decision, int(at_s * 1000))
            del self._changes[0]
            self._logged ^= {one}
        value = orjson.dumps(sorted(map(tuple, self._logged)))
        await self._store.commit((Put("meta", {"key": KEY, "value": value}),))
