"""Answers the reports of sites, and decides which sites to warn and whose stored usage to read.

A coordinator stores nothing. A new one learns the sums from the next reports, and from a recount of the usage that
is kept for billing.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import tzinfo
from typing import Final

from agent.features.applications.logic.limits.ledger import Ledger
from agent.features.applications.logic.limits.terms import OF_TOKENS, QUOTAS, find_period
from agent.foundation.ids import SiteId
from agent.wire.limit_messages import Balance, Grants, Limit, LimitReports

FEW_SITES: Final = 16
"""A rate can be reached many times a second, so only an application with so few sites has them told of it."""
WARNING_PART: Final = 0.8


@dataclass(frozen=True, slots=True)
class StoredUsage:
    """What is billed to an application for the requests that have entered at one site."""

    application: str
    site: SiteId
    requests: int
    tokens: int


@dataclass(frozen=True, slots=True)
class EndingQuota:
    """A quota of which at least ``part`` is used."""

    application: str
    limit: Limit
    size: int
    part: float
    was_watched: bool
    """False if that was so before this site took over."""


class Coordinator:
    """The ledgers at one site. It answers any report, because the sender may know of a change before it does."""

    def __init__(self) -> None:
        self.bystanders: Sequence[SiteId] = ()
        """Sites that are told when a quota ends, even if the application has never used them."""
        self.needs_full_recount = False
        self.sites_to_recount: set[SiteId] = set()
        """The driver clears both when it begins a recount."""
        self._limits: Mapping[str, Mapping[Limit, int]] = {}
        self.own_quotas: set[tuple[str, Limit, tzinfo]] = set()
        self.own_applications: frozenset[str] = frozenset()
        self._zones: Mapping[str, tzinfo] = {}
        self._ledgers: dict[str, Ledger] = {}
        self._used_up: dict[str, set[tuple[Limit, int]]] = {}
        self._outdated: dict[SiteId, set[str]] = {}

    def configure(
        self, limits: Mapping[str, Mapping[Limit, int]], zones: Mapping[str, tzinfo], own: Iterable[str]
    ) -> None:
        """Take the limits and time zones of all applications, and the names of those that this site coordinates."""
        self._limits = limits
        self._zones = zones
        for application in tuple(self._ledgers):
            if application in limits:
                self._ledgers[application].limits = limits[application]
                self._ledgers[application].zone = zones[application]
            else:
                del self._ledgers[application]
                self._used_up.pop(application, None)
        self.own_applications = frozenset(own)
        quotas = {
            (name, limit, zones[name]) for name in self.own_applications for limit in limits[name] if limit in QUOTAS
        }
        self.needs_full_recount |= bool(quotas - self.own_quotas)
        self.own_quotas = quotas

    def answer(self, site: SiteId, message: LimitReports, now: float, wall_s: float) -> Grants:
        """Count the reports of a site."""
        grants = []
        for report in message.reports:
            if report.application not in self._limits:
                continue
            ledger = self._open(report.application, now)
            former = ledger.reporters.get(site)
            if former is not None and former.run != report.run and not QUOTAS.isdisjoint(ledger.limits):
                self.sites_to_recount.add(site)  # it may have ended before it could report

            reached = _find_reached(ledger, now, wall_s)
            grant = ledger.take_report(site, report, now, wall_s)
            if grant is None:
                continue
            grants.append(grant)
            outdated = self._find_unwarned(report.application, wall_s)
            outdated.update(ledger.slots.take_recalls())
            changed = reached ^ _find_reached(ledger, now, wall_s)
            if changed and len(ledger.active) <= FEW_SITES:
                # A site that claims slots needs no news of them, and would give up its spare ones.
                is_for_all = changed != {Limit.REQUESTS_AT_ONCE}
                outdated.update(other for other, row in ledger.active.items() if is_for_all or not row.claims_slots)
            self._outdate(report.application, outdated - {site})
        return Grants(tuple(grants))

    def take_recount(
        self, quotas: frozenset[Limit], zone: tzinfo, usage: Iterable[StoredUsage], now: float, wall_s: float
    ) -> None:
        """Take the stored usage of some sites, in the period that ``quotas`` have at ``wall_s`` in ``zone``."""
        sums: dict[tuple[str, Limit, SiteId], int] = {}
        for stored in usage:
            for limit in quotas:
                if (stored.application, limit, zone) in self.own_quotas:
                    key = (stored.application, limit, stored.site)
                    sums[key] = sums.get(key, 0) + (stored.tokens if limit in OF_TOKENS else stored.requests)

        raised = set()
        for (application, limit, site), used in sums.items():
            tally = self._open(application, now).find_tally(limit, wall_s)
            if tally.take_stored(site, used, now):
                raised.add(application)
                self._outdate(application, (site,))  # a later report would mix counted requests with new ones
        for application in sorted(raised):
            self._outdate(application, self._find_unwarned(application, wall_s))
            if len(self._ledgers[application].active) <= FEW_SITES:
                self._outdate(application, self._ledgers[application].active)

    def take_outdated(self) -> dict[SiteId, set[str]]:
        """Return, once, the applications for which each site is to get ``ReportsRequest``."""
        outdated = self._outdated
        self._outdated = {}
        return outdated

    def list_reported(self, site: SiteId, applications: Iterable[str]) -> set[str]:
        """Return those of the applications on which a site has reported."""
        return {name for name in applications if name in self._ledgers and site in self._ledgers[name].reporters}

    def list_balances(self, application: str, now: float, wall_s: float) -> tuple[Balance, ...]:
        """Return the fleet's use of the limits of an application that has some."""
        return self._open(application, now).list_balances(now, wall_s)

    def list_ending(self, wall_s: float) -> Iterator[EndingQuota]:
        """Yield the quotas of which ``WARNING_PART`` is used, and again those that are used up."""
        for application, ledger in self._ledgers.items():
            for limit in sorted(QUOTAS.intersection(ledger.limits)):
                size = ledger.limits[limit]
                tally = ledger.find_tally(limit, wall_s)
                for part in (WARNING_PART, 1.0):
                    if tally.used >= part * size:
                        yield EndingQuota(application, limit, size, part, tally.used - tally.watched < part * size)

    def _open(self, application: str, now: float) -> Ledger:
        if application not in self._ledgers:
            self._ledgers[application] = Ledger(self._limits[application], self._zones[application], now)
        return self._ledgers[application]

    def _find_unwarned(self, application: str, wall_s: float) -> set[SiteId]:
        """Return all sites of the application if one of its quotas has just ended."""
        ledger = self._ledgers[application]
        sites: set[SiteId] = set()
        used_up = set()
        for limit in QUOTAS.intersection(ledger.limits):
            tally = ledger.find_tally(limit, wall_s)
            if tally.used >= ledger.limits[limit]:
                quota = (limit, find_period(limit, wall_s, ledger.zone))
                used_up.add(quota)
                if quota not in self._used_up.get(application, ()):
                    sites.update(tally.rows, ledger.reporters, self.bystanders)
        self._used_up[application] = used_up
        return sites

    def _outdate(self, application: str, sites: Iterable[SiteId]) -> None:
        for site in sites:
            self._outdated.setdefault(site, set()).add(application)


def _find_reached(ledger: Ledger, now: float, wall_s: float) -> set[Limit]:
    balances = ledger.list_balances(now, wall_s)
    return {balance.limit for balance in balances if ledger.limits[balance.limit] - balance.used - balance.held < 1}
