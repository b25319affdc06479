"""Records in the audit log who uses samples."""

from agent.audit.sample_access import Action, access_decision
from agent.daemon.api.requester import Requester
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.identity.admin_names import admin_title
from agent.site.site import Site

READS_TOGETHER_S = 60.0
"""Reads share an entry for this long. An open page and an export make thousands, which would displace other entries."""


class AccessLog:
    """Call it before data are given out or changed. It raises ``StoreFault`` or ``Busy`` if there is no record."""

    def __init__(self, site: Site, audit: AuditLog) -> None:
        self._site, self._audit = site, audit
        self._read_at: dict[object, float] = {}

    async def record(self, requester: Requester, dataset: str, action: Action, detail: str = "") -> None:
        """Return when the entry is on disk."""
        by = requester.name
        if requester.key_id:
            by = admin_title(requester.key_id, self._site.trust.admin_names()) + (by and f", {by}")
        await self._audit.write(access_decision(dataset, action, by, self._site.me, detail), int(wall_s() * 1000))

    async def record_read(self, requester: Requester, dataset: str, action: Action) -> None:
        """As ``record``, unless the same has just been recorded."""
        now = monotonic_s()
        self._read_at = {read: at for read, at in self._read_at.items() if now < at + READS_TOGETHER_S}
        if (requester, dataset, action) not in self._read_at:
            await self.record(requester, dataset, action)
            self._read_at[requester, dataset, action] = now
