"""Archives the audit log's older entries, and deletes those beyond ``audit.keep_days``."""

import logging
from collections.abc import Callable, Iterator
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Finding
from agent.drivers.database.audit_archive import RECENT_ENTRIES, AuditArchive
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.audit_segments import as_json
from agent.drivers.system.clock import wall_s
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import AtollError
from agent.wire.messagepack_codec import pack

LOOK_S: Final = 600.0
DAY_S: Final = 86_400

_log = logging.getLogger("atoll.audit")


class AuditRetention:
    """If it fails, the entries stay in the database."""

    def __init__(self, core: Core, log: AuditLog, archive: AuditArchive, keys: Callable[[], SiteKeys]) -> None:
        self._core, self._log, self._archive, self._keys = core, log, archive, keys
        self._failure = ""

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            try:
                await self._tidy()
                self._failure = ""
            except (AtollError, OSError) as error:
                if not self._failure:
                    _log.error("old entries of the audit log cannot be archived or deleted: %s", error)
                self._failure = str(error)
            await sleep_until_tick(LOOK_S)

    async def _tidy(self) -> None:
        head = self._log.head.sequence
        if days := self._core.settings.audit.keep_days:
            await self._archive.delete_before(int((wall_s() - days * DAY_S) * 1000), head)
        if head > RECENT_ENTRIES:
            await self._archive.move_old_entries(head, self._describe_owner())

    def _describe_owner(self) -> str:
        """Each segment can be verified on its own, also when the site has other keys."""
        from agent.logic.audit.export_verification import first_line  # noqa: PLC0415 - loaded on first use

        keys = self._keys()
        proof = as_json({"site": keys.site.hex(), "root": keys.root, "passport": pack(keys.passport)})
        return first_line(keys.cluster, {**proof, "receipts": []})

    def checks(self) -> Iterator[Finding]:
        """Report a failure."""
        if self._failure:
            evidence = f"old entries of the audit log cannot be archived or deleted: {self._failure}"
            yield Finding("audit-archive", "problem", evidence, "free disk space, or set audit.keep_days")
