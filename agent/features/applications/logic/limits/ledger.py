"""A coordinator's sums for one application, and each site's share of what is left."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import tzinfo
from typing import Final

from agent.features.applications.logic.limits.slot_pool import SlotPool
from agent.features.applications.logic.limits.tally import Tally
from agent.features.applications.logic.limits.terms import (
    MINUTE_S,
    PERIODS_KEPT,
    QUOTAS,
    RATES,
    find_fullest,
    find_period,
    share_places,
)
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import AMOUNT_MAX, Balance, Count, Grant, Limit, LimitReport, SlotGrant

DEMAND_S: Final = 60.0
"""Time constant with which past requests lose their weight for the shares."""
ACTIVE_S: Final = 120.0
"""A site without requests for so long has no share. A metered site reports twice in this time."""
EQUAL_PART: Final = 0.25
"""This part is shared equally and the rest by demand, so that a quiet site has room for a burst."""
IDLE_S: Final = 3.0
"""A site that has run no request for so long leaves its share of the places to the others."""
BUSY_SITES_MAX: Final = 16
"""Only so many sites get the places of idle ones, because each of their reports looks at all of them."""
SWEEP_EVERY_S: Final = 2.0
"""Only a sweep looks at all active sites, so the work for a report does not grow with the fleet."""


@dataclass(slots=True)
class _Reporter:
    run: bytes
    number: int = 0
    totals: dict[Limit, int] = field(default_factory=dict)
    held: dict[Limit, int] = field(default_factory=dict)
    held_until: float = -NEVER
    busy_until: float = -NEVER
    demand: float = 0.0
    demand_at: float = -NEVER
    claims_slots: bool = False

    def is_busy(self, now: float) -> bool:
        return bool(self.held) or now < self.busy_until


class Ledger:
    """One application at its coordinator. It has at most one row for each member."""

    def __init__(self, limits: Mapping[Limit, int], zone: tzinfo, now: float) -> None:
        self.limits = limits
        self.zone = zone
        self.reporters: dict[SiteId, _Reporter] = {}
        self.active: dict[SiteId, _Reporter] = {}
        """The sites that have had requests lately, or still run some."""
        self._busy: dict[SiteId, _Reporter] = {}
        """Those of them that were not idle at the last sweep, or since."""
        self.slots = SlotPool()
        self._tallies: dict[Limit, dict[int, Tally]] = {}
        self._buckets = dict.fromkeys(RATES, 0.0)
        self._held: Counter[Limit] = Counter()
        self._demand = 0.0
        self._advanced_at = now
        self._swept_at = now

    def find_tally(self, limit: Limit, wall_s: float) -> Tally:
        """Return the tally of a quota's present period."""
        tallies = self._tallies.setdefault(limit, {})
        period = find_period(limit, wall_s, self.zone)
        if period not in tallies:
            if len(tallies) >= PERIODS_KEPT:
                del tallies[next(iter(tallies))]
            tallies[period] = Tally()
        return tallies[period]

    def list_balances(self, now: float, wall_s: float, without: SiteId | None = None) -> tuple[Balance, ...]:
        """Return the use of each limit, ``without`` what one site holds."""
        self._advance(now)
        own = {} if without is None else self.reporters[without].held
        balances = []
        for limit in self.limits:
            used = self._buckets.get(limit, 0.0)
            if limit in QUOTAS:
                used = self.find_tally(limit, wall_s).used
            held = min(self._held[limit] - own.get(limit, 0), AMOUNT_MAX)
            balances.append(Balance(limit, find_period(limit, wall_s, self.zone), float(min(used, AMOUNT_MAX)), held))
        return tuple(balances)

    def take_report(self, site: SiteId, report: LimitReport, now: float, wall_s: float) -> Grant | None:
        """Count a report and answer it, unless a later one has overtaken it."""
        self._advance(now)
        reporter = self.reporters.setdefault(site, _Reporter(report.run))
        if reporter.run != report.run:
            reporter.run = report.run
            reporter.totals = {}
        elif report.number <= reporter.number:
            return None
        reporter.number = report.number

        for count in report.counts:
            if count.limit in RATES and count.limit in self.limits:
                self._fill_bucket(reporter, count, report.pending_s)
            elif count.limit in QUOTAS and count.period == find_period(count.limit, wall_s, self.zone):
                self.find_tally(count.limit, wall_s).take_count(site, report.run, count, now - report.pending_s, now)

        if report.demand or reporter.held:
            reporter.busy_until = now + IDLE_S
        self._set_held(reporter, {count.limit: count.held for count in report.counts if count.held})
        reporter.held_until = now + report.lease_s
        if report.demand:
            reporter.demand = _decay(reporter.demand, now - reporter.demand_at) + report.demand
            reporter.demand_at = now
            self._demand += report.demand
        if report.demand or reporter.held or report.wants_places:
            self.active[site] = reporter
            self._busy[site] = reporter

        sites = len(self.active) + (site not in self.active)
        share = self._find_share(reporter, sites, now)
        idle_share = self._find_idle_share(reporter, sites, now)
        if report.wants_places:
            self._set_places_aside(reporter, max(1.0, (1 - idle_share) / share))
        balances = self.list_balances(now, wall_s, without=site)
        slots = self._assign_slots(site, report, share, now)
        return Grant(
            report.application, report.run, report.number, wall_s, share, sites, balances, idle_share, slots=slots
        )

    def _assign_slots(self, site: SiteId, report: LimitReport, share: float, now: float) -> SlotGrant | None:
        limit = Limit.REQUESTS_AT_ONCE
        reporter = self.reporters[site]
        reporter.claims_slots = report.slots is not None
        if report.slots is not None:
            size = self.limits.get(limit, report.slots.size)
            return self.slots.assign(site, report.slots, size, share, now, reporter.held_until)
        if limit in self.limits:
            self.slots.count_unassigned(site, reporter.held.get(limit, 0), self.limits[limit], now, reporter.held_until)
        return None

    def _fill_bucket(self, reporter: _Reporter, count: Count, pending_s: float) -> None:
        amount: float = count.pending
        if count.total >= reporter.totals.get(count.limit, 0):
            amount = min(amount, count.total - reporter.totals.get(count.limit, 0))
        reporter.totals[count.limit] = count.total
        if pending_s > ACTIVE_S:  # the site was cut off, and only its last minute still matters
            amount *= MINUTE_S / pending_s
        fullest = find_fullest(self.limits[count.limit])
        self._buckets[count.limit] = min(fullest, self._buckets[count.limit] + amount)

    def _find_share(self, reporter: _Reporter, sites: int, now: float) -> float:
        if sites == 1:
            return 1.0
        # Each site counts one request more, so that the shares are equal if there are none.
        by_demand = (_decay(reporter.demand, now - reporter.demand_at) + 1) / (self._demand + sites)
        return min(1.0, EQUAL_PART / sites + (1 - EQUAL_PART) * by_demand)

    def _find_idle_share(self, reporter: _Reporter, sites: int, now: float) -> float:
        if Limit.REQUESTS_AT_ONCE not in self.limits or len(self._busy) > BUSY_SITES_MAX:
            return 0.0
        others = [other for other in self._busy.values() if other is not reporter and other.is_busy(now)]
        if not others:
            return 1.0  # exactly, so that rounding costs no place
        return max(0.0, 1 - sum(self._find_share(busy, sites, now) for busy in (reporter, *others)))

    def _set_places_aside(self, reporter: _Reporter, scale: float) -> None:
        """Hold the places that a site of 0.5 will fill, so that no other site is offered the same ones."""
        limit = Limit.REQUESTS_AT_ONCE
        free = self.limits.get(limit, 0) - self._held[limit]
        if free > 0:
            places = reporter.held.get(limit, 0) + share_places(free, scale)
            self._set_held(reporter, reporter.held | {limit: places})

    def _set_held(self, reporter: _Reporter, held: dict[Limit, int]) -> None:
        self._held.subtract(reporter.held)
        self._held.update(held)
        reporter.held = held

    def _advance(self, now: float) -> None:
        passed_s = now - self._advanced_at
        if passed_s <= 0:
            return
        self._advanced_at = now
        self._demand = _decay(self._demand, passed_s)
        for limit, used in self._buckets.items():
            self._buckets[limit] = max(0.0, used - passed_s * self.limits.get(limit, AMOUNT_MAX) / MINUTE_S)
        if now - self._swept_at < SWEEP_EVERY_S:
            return
        self._swept_at = now
        self.slots.expire(now)
        for site, reporter in tuple(self.active.items()):
            if reporter.held and now >= reporter.held_until:
                self._set_held(reporter, {})
            if not reporter.held and now - reporter.demand_at >= ACTIVE_S:
                del self.active[site]
        self._busy = {site: reporter for site, reporter in self._busy.items() if reporter.is_busy(now)}


def _decay(demand: float, passed_s: float) -> float:
    return demand * math.exp(-passed_s / DEMAND_S)
