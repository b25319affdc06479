"""Reads the stored usage for the coordinator, so that a quota agrees with the usage report."""

import asyncio
import logging
from dataclasses import replace
from datetime import tzinfo
from typing import Final

from agent.daemon.api.data_provenance import answering
from agent.daemon.core.site_names import living_names
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.applications.daemon.limits.exchange import Exchange
from agent.features.applications.daemon.usage.fleet_report import FleetUsage
from agent.features.applications.logic.limits.coordinator import Coordinator, StoredUsage
from agent.features.applications.logic.limits.terms import DAILY, MONTHLY
from agent.features.applications.logic.usage.query import read_query
from agent.foundation.backoff import Backoff
from agent.foundation.errors import AtollError, Malformed
from agent.foundation.ids import SiteId
from agent.logic.serving.error_responses import TooLarge
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import OPERATOR
from agent.wire.limit_messages import Limit

LOOK_EVERY_S: Final = 1.0
PAUSE_PER_SITE_S: Final = 0.2
"""After a recount, for each site that it has asked: new quotas and flapping sites must not keep the fleet busy."""
RETRY_S: Final = 5.0
RETRY_S_MAX: Final = 3600.0
BILLED: Final = ("completed", "stopped", "rejected")

_log = logging.getLogger("atoll.limits")


class Recount:
    """Asks all sites when this one gets a quota to coordinate, and later those that were missing or have restarted."""

    def __init__(self, site: Site, coordinator: Coordinator, exchange: Exchange, usage: FleetUsage) -> None:
        self._site = site
        self._coordinator = coordinator
        self._exchange = exchange
        self._usage = usage
        self._missing: dict[str, tuple[float, float]] = {}
        """By name: when to ask the site again, and how long that pause is."""
        self._withheld_applications: set[str] = set()
        self._is_running = False

    def is_complete(self, application: str) -> bool:
        """Whether the application's stored usage at every site has been read."""
        is_pending = self._coordinator.needs_full_recount or self._is_running or self._missing
        is_own = application in self._coordinator.own_applications  # others may know sooner that this site takes over
        return is_own and not is_pending and application not in self._withheld_applications

    async def run(self) -> None:
        """Recount whenever it is needed, until cancelled."""
        while await self._exchange.has_limits.wait():
            sites = self._take_due()
            if sites:
                await self._recount(sites)
            await asyncio.sleep(max(LOOK_EVERY_S, PAUSE_PER_SITE_S * len(sites)))

    def _take_due(self) -> dict[SiteId, str]:
        coordinator = self._coordinator
        if not (coordinator.needs_full_recount or coordinator.sites_to_recount or self._missing):
            return {}
        sites = dict(self._usage.list_sites())
        self._missing = {name: self._missing[name] for name in sites.values() if name in self._missing}
        if coordinator.needs_full_recount:
            self._missing.clear()
            self._withheld_applications.clear()
        else:
            due = {name for name, (retry_at, _) in self._missing.items() if retry_at <= monotonic_s()}
            due &= {sites[self._site.me], *living_names(self._site)}
            sites = {site: name for site, name in sites.items() if site in coordinator.sites_to_recount or name in due}
        coordinator.needs_full_recount = False
        coordinator.sites_to_recount = set()
        return sites

    async def _recount(self, sites: dict[SiteId, str]) -> None:
        usage = replace(self._usage, list_sites=lambda: sites)
        failed: set[str] = set()
        periods: dict[tuple[frozenset[Limit], tzinfo], set[str]] = {}
        for application, limit, zone in self._coordinator.own_quotas:
            periods.setdefault((DAILY if limit in DAILY else MONTHLY, zone), set()).add(application)
        self._is_running = True
        try:
            for (quotas, zone), applications in periods.items():
                failed |= await self._read_all(usage, quotas, zone, applications)
        except AtollError as error:
            _log.warning("the quotas cannot be recounted now: %s", error)
            failed = set(sites.values())
        self._is_running = False
        for name in sites.values():
            _, pause_s = self._missing.pop(name, (0.0, 0.0))
            if name in failed:
                pause_s = Backoff(RETRY_S, RETRY_S_MAX).next_s(pause_s)
                self._missing[name] = (monotonic_s() + pause_s, pause_s)

    async def _read_all(
        self, usage: FleetUsage, quotas: frozenset[Limit], zone: tzinfo, applications: set[str]
    ) -> set[str]:
        try:
            return await self._read(usage, quotas, zone, "")
        except TooLarge:
            failed: set[str] = set()
            for application in applications:
                failed |= await self._read(usage, quotas, zone, application)
            return failed

    async def _read(self, usage: FleetUsage, quotas: frozenset[Limit], zone: tzinfo, application: str) -> set[str]:
        """Return the names of the sites that should be asked again."""
        begun_s = wall_s()
        since = "today" if quotas == DAILY else ""
        parameters = {"since": since, "time_zone": str(zone), "by": "application,site_id", "application": application}
        with answering(OPERATOR):
            report = await usage.report(read_query(parameters, begun_s))
        stored = []
        for row in report.rows:
            if row.outcome in BILLED:
                tokens = row.prompt_tokens + row.answer_tokens
                stored.append(StoredUsage(row.application, _read_id(row.site_id), row.requests, tokens))
        self._coordinator.take_recount(quotas, zone, stored, monotonic_s(), begun_s)
        self._exchange.warn_outdated()

        reasons = {name: group.reason for group in report.unanswered for name in group.sites}
        self._withheld_applications.update(report.withheld_applications)
        return {name for name, reason in reasons.items() if reason not in ("withheld", "too_old")}


def _read_id(text: str) -> SiteId:
    try:
        return SiteId(bytes.fromhex(text))
    except ValueError:
        raise Malformed("a site's usage names no valid site") from None
