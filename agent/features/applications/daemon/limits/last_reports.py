"""Stores what this site knows of each quota, so that a site that restarts while it is cut off keeps its bound."""

import asyncio
import logging
from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.features.applications.logic.limits.allowance import confirm
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Malformed
from agent.wire.limit_messages import Grant, LimitReport
from agent.wire.messagepack_codec import pack, unpack

KEY: Final = "limits"
"""Row of the table ``meta``."""
SAVE_EVERY_S: Final = 5.0

_log = logging.getLogger("atoll.limits")


@dataclass(frozen=True, slots=True)
class _Stored:
    reports: tuple[LimitReport, ...]


class LastReports:
    """The gateway's last report on each application, with what its grant has said."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.reports: dict[str, LimitReport] = {}
        self._has_changed = asyncio.Event()

    async def load(self) -> None:
        """Read those of the last run."""
        stored = await read_meta(self._store, KEY)
        if stored is None:
            return
        try:
            self.reports = {report.application: report for report in unpack(_Stored, stored).reports}
        except Malformed as error:
            _log.warning("the stored state of quotas cannot be read, so the coordinators are asked for it: %s", error)

    def note_report(self, report: LimitReport) -> None:
        """Keep a report."""
        self.reports[report.application] = report
        self._has_changed.set()

    def note_grant(self, grant: Grant) -> None:
        """Keep the answer to the last report."""
        report = self.reports.get(grant.application)
        if report is not None and (report.run, report.number) == (grant.run, grant.number):
            self.note_report(confirm(report, grant))

    def keep_only(self, applications: Container[str]) -> None:
        """Forget the applications that no longer have limits."""
        self.reports = {name: report for name, report in self.reports.items() if name in applications}

    async def keep_saving(self) -> None:
        """Write changes until cancelled."""
        while await self._has_changed.wait():
            await self.save()
            await asyncio.sleep(SAVE_EVERY_S)

    async def save(self) -> None:
        """Write them if they have changed."""
        if self._has_changed.is_set():
            self._has_changed.clear()
            stored = pack(_Stored(tuple(self.reports.values())))
            with suppress(AtollError):  # a failing disk has a finding of its own
                await self._store.commit((Put("meta", {"key": KEY, "value": stored}),))
