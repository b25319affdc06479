"""Carries the gateway's reports to their coordinators, and the grants back."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from agent.daemon.core.feature_interface import Core
from agent.drivers.mesh.server import Handle
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.daemon.limits.directory import Directory, split
from agent.features.applications.daemon.limits.last_reports import LastReports
from agent.features.applications.logic.limits.coordinator import Coordinator
from agent.foundation.errors import AtollError, Unreachable
from agent.foundation.ids import SiteId
from agent.logic.membership.member import REACHABLE
from agent.wire.limit_messages import (
    CoordinatorUnreachable,
    Grants,
    LimitReport,
    LimitReports,
    LimitsResumed,
    ReportsRequest,
)
from agent.wire.mesh_calls import Call, Done, Reply

CALL_TIMEOUT_S: Final = 5.0
REFRESH_EVERY_S: Final = 2.0
WARNINGS_AT_ONCE: Final = 32
"""Calls that tell sites of outdated grants. The end of a quota may concern every site."""
CLOSE_S: Final = 0.5
"""For the last reports; the rest of the site needs most of its time to stop."""


async def call_site(core: Core, site: SiteId, message: Call) -> Reply:
    """Call a member, or this site itself; raises ``AtollError``."""
    if site == core.site.me:
        return await core.handle(site, message)
    if not _is_heard(core, site):
        raise Unreachable("this site does not hear it")
    _, reply = await core.mesh.call(site, core.site.swim.members()[site].record.endpoint, message, CALL_TIMEOUT_S)
    return reply


def _is_heard(core: Core, site: SiteId) -> bool:
    member = core.site.swim.members().get(site)
    return site == core.site.me or (member is not None and member.state in REACHABLE)


class Exchange:
    """Both ends of the calls. One call at a time goes to each site, with all that has gathered meanwhile."""

    def __init__(
        self, core: Core, coordinator: Coordinator, directory: Directory, post: Callable[[object], bool]
    ) -> None:
        self._core = core
        self._coordinator = coordinator
        self._directory = directory
        self._post = post
        self.last = LastReports(core.store)
        self.unanswered_since: dict[str, float] = {}
        """By application."""
        self._outbox: dict[SiteId, dict[str, LimitReport]] = {}
        self._warnings: dict[SiteId, set[str]] = {}
        self._warning_places = asyncio.Semaphore(WARNINGS_AT_ONCE)
        self._is_metered = False
        self.has_limits = asyncio.Event()
        self.is_recounted: Callable[[str], bool] = lambda _: False
        """Tells whether this site has read an application's stored usage at every site."""

    def follow_catalog(self) -> None:
        """Apply changed entries."""
        self._directory.read_catalog()
        entries = self._directory.entries
        self.last.keep_only(entries)
        self.unanswered_since = {name: since for name, since in self.unanswered_since.items() if name in entries}
        self._refresh()
        if entries:
            self.has_limits.set()
        else:
            self.has_limits.clear()

    async def follow_members(self) -> None:
        """Notice new coordinators, until cancelled."""
        while await self.has_limits.wait():
            self._refresh()
            await asyncio.sleep(REFRESH_EVERY_S)

    def _refresh(self) -> None:
        for names in split(name for name in self._directory.refresh() if name in self.last.reports):
            self._post(ReportsRequest(names))
        if self._is_metered != self._core.site.swim.record.is_metered:
            self._is_metered = not self._is_metered
            self._post(LimitsResumed(self._is_metered))

    def resume_gateway(self) -> None:
        """Tell a new gateway what the last one knew."""
        for names in split(self.last.reports) or [()]:
            self._post(LimitsResumed(self._is_metered, tuple(self.last.reports[name] for name in names)))

    def receive(self, message: LimitReports) -> None:
        """Pass on the gateway's reports."""
        site = self._core.site
        unheard = []
        for report in message.reports:
            coordinator = self._directory.coordinators.get(report.application)
            if coordinator is None:
                continue
            self.last.note_report(report)
            self.unanswered_since.setdefault(report.application, monotonic_s())
            if coordinator not in self._outbox:
                self._outbox[coordinator] = {}
                self._core.driver.spawn(self._send_reports(coordinator))
            self._outbox[coordinator][report.application] = report
            if not _is_heard(self._core, coordinator) or (site.swim.is_isolated and coordinator != site.me):
                unheard.append(report.application)
        if unheard:  # at once, because these reports may wait behind a call that gets no answer
            self._post(CoordinatorUnreachable(tuple(unheard)))

    async def _send_reports(self, coordinator: SiteId) -> None:
        waiting = self._outbox[coordinator]
        while waiting:
            message = LimitReports(tuple(waiting.pop(name) for name in split(waiting)[0]))
            with suppress(AtollError):  # the gateway repeats its reports
                reply = await call_site(self._core, coordinator, message)
                if isinstance(reply, Grants):
                    self._post(reply)
                    for grant in reply.grants:
                        self.last.note_grant(grant)
                        self.unanswered_since.pop(grant.application, None)
        del self._outbox[coordinator]

    def wrap(self, others: Handle) -> Handle:
        """Handle ``LimitReports`` and ``ReportsRequest``; pass all other calls to ``others``."""

        async def handle(sender: SiteId, message: Call) -> Reply:
            if isinstance(message, ReportsRequest):
                self._post(message)
                return Done()
            if not isinstance(message, LimitReports):
                return await others(sender, message)
            grants = self._coordinator.answer(sender, message, monotonic_s(), wall_s()).grants
            self.warn_outdated()
            return Grants(tuple(replace(grant, is_recounted=self.is_recounted(grant.application)) for grant in grants))

        return handle

    def warn_outdated(self) -> None:
        """Have the sites report whose grants the coordinator holds to be outdated."""
        for site, applications in self._coordinator.take_outdated().items():
            if site not in self._warnings:
                self._warnings[site] = set()
                self._core.driver.spawn(self._send_warnings(site))
            self._warnings[site] |= self._directory.keep_allowed(site, applications)
            self._warnings[site] |= self._coordinator.list_reported(site, applications)  # it may own slots

    async def _send_warnings(self, site: SiteId) -> None:
        waiting = self._warnings[site]
        while waiting:
            async with self._warning_places:
                names = split(waiting)[0]
                waiting.difference_update(names)
                with suppress(AtollError):  # the site then learns it with its next request
                    await call_site(self._core, site, ReportsRequest(names))
        del self._warnings[site]

    async def close(self) -> None:
        """Give the last reports a moment to arrive, and store them."""
        until = monotonic_s() + CLOSE_S
        while self._outbox and monotonic_s() < until:  # noqa: ASYNC110 - once
            await asyncio.sleep(CLOSE_S / 20)
        await self.last.save()
