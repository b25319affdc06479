"""Decides at one site whether an application's request is within its limits, and when to report to the coordinator.

Only a request that lacks a slot of ``requests_at_once`` waits for a message. A site without requests sends none.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import tzinfo
from random import Random
from typing import Final

from agent.features.applications.logic.limits.meter import Meter
from agent.features.applications.logic.limits.slots import Slots, Waiter
from agent.features.applications.logic.limits.terms import (
    CUT_OFF_S,
    DAY_S,
    MINUTE_S,
    QUOTAS,
    find_end,
    find_period,
    share_places,
)
from agent.foundation.backoff import Backoff
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import RUN_BYTES, Count, Grant, Limit, LimitReport
from agent.wire.usage_records import QUARTER_S


@dataclass(frozen=True, slots=True)
class ReportInterval:
    """How often a site reports on an application that sends requests."""

    steady_s: float
    """Far from all limits."""
    urgent_s: float
    """Near a limit, once ``URGENT_BURST`` is spent."""


WIRED: Final = ReportInterval(10.0, 0.1)
METERED: Final = ReportInterval(60.0, 10.0)
URGENT_BURST: Final = 20
"""So many reports may follow each other without a pause, which keeps small limits exact."""
URGENT_PER_S: Final = 10.0
"""Urgent reports of all sites together on one application, so that a flood of requests spares the coordinator."""
UNPACED_PART: Final = 1 / 8
"""The use of this part of a quota's rest is reported whatever the pace. The rest shrinks each time, so that is rare."""
ALONE_S: Final = 2.0
"""Between urgent reports while no other site has requests of the application, so that none waits for them."""
LEASE_REPORTS: Final = 3
"""What a site holds is free again when it has missed so many steady reports."""
FIRST_RETRY_S: Final = 1.0
SOON_S: Final = 1.0
"""The wait that is advised if it depends on running requests or on the next grant."""
UNHEARD_PART: Final = 0.1
UNHEARD_REQUESTS: Final = 20
"""Before its first grant, a site uses only ``UNHEARD_PART`` of a quota, or so many requests if that is more."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """The limit that a request is beyond."""

    limit: Limit
    size: int
    retry_after_s: float
    is_used_up: bool = False
    """A quota has ended, so a retry is futile until its period does."""
    is_cut_off: bool = False
    """The limit may have room, but the site has used its share and cannot get more."""


class Allowance:
    """One application at one site. ``now`` is monotonic."""

    def __init__(
        self, application: str, limits: Mapping[Limit, int], zone: tzinfo, now: float, wall_s: float, rng: Random
    ) -> None:
        self.application = application
        self.zone = zone
        self.pace = WIRED
        self.meters: dict[Limit, Meter] = {}
        self._rates: list[Meter] = []
        self._request_meters: list[Meter] = []
        """Those that do not count tokens."""
        self._request_rate: Meter | None = None
        self._slots = Slots()
        self.waiters = self._slots.waiters
        """While there are any, the driver asks for ``next_waiter`` after each event."""
        self._slot_meter: Meter | None = None
        self.granted_at = -NEVER
        self.is_recounted = False
        """As in the last grant."""
        self.clock_offset_s = wall_s - now
        """Turns ``now`` into the coordinator's Unix time."""
        self._rng = rng
        self._share = 0.0
        self._scale = 1.0
        self._places_scale = 1.0
        self._sites = 1
        self._advanced_at = now
        self._turns_at = now
        self._holds_end_at = NEVER
        self._running = 0
        self._running_tokens = 0
        self._called_tokens = 0
        self._admitted = 0
        self._last_tokens = 1
        self._refused_at: dict[Limit, float] = {}

        self._run = rng.randbytes(RUN_BYTES)
        self._number = 0
        self._demand = 0
        self._pending_since = NEVER
        self._unanswered: LimitReport | None = None
        self._retry_s = FIRST_RETRY_S
        self._reported_at = -NEVER
        self._unanswered_since = NEVER
        self._urgent_left = float(URGENT_BURST)
        self._has_changed = False
        self._is_urgent = False
        self.set_limits(limits, zone, now)

    def set_limits(self, limits: Mapping[Limit, int], zone: tzinfo, now: float) -> None:
        """Apply these limits to what has been used already."""
        self.advance(now)
        self.zone = zone
        self.meters = {limit: self.meters.get(limit) or Meter(limit, size) for limit, size in limits.items()}
        for limit, meter in self.meters.items():
            meter.size = limits[limit]
        self._rates = [meter for meter in self.meters.values() if meter.is_rate]
        self._request_meters = [meter for meter in self.meters.values() if not meter.counts_tokens]
        self._request_rate = self.meters.get(Limit.REQUESTS_PER_MINUTE)
        self._slot_meter = self.meters.get(Limit.REQUESTS_AT_ONCE)
        if self._slot_meter is None:
            self._slots.owned = 0  # the coordinator stops counting them
        self.hold(0, 0)
        self._turn(now)

    def resume(self, report: LimitReport, now: float) -> None:
        """Go on from the last report before a restart, so that a restart gives no new quota."""
        self._share = report.share
        self._scale = 1 / (report.share or 1.0)
        self._places_scale = self._scale
        for count in report.counts:
            if count.limit in QUOTAS and count.limit in self.meters:
                self.meters[count.limit].resume(count, self._scale)
                if count.pending:
                    self._pending_since = now - DAY_S  # a coordinator may have counted it already
                    self._admitted = UNHEARD_REQUESTS
        self._turn(now)
        self.hurry()

    @property
    def running(self) -> int:
        """How many requests hold a place here."""
        return self._running

    # --- requests --------------------------------------------------------------------------------
    def admit(self, tokens: int | None, now: float, *, is_new: bool = True) -> Refusal | Waiter | None:
        """Begin a request, unless it is refused. ``tokens``: how many to hold; None if its model has no tokens.

        A ``Waiter`` holds nothing yet. ``end_wait`` must follow within ``WAIT_S_MAX``, or its removal from ``waiters``.
        """
        self.advance(now)
        self._demand += is_new
        refusal = None
        must_wait = False
        for meter in self._request_meters if tokens is None else self.meters.values():
            if meter.is_quota and meter.used >= meter.size:
                self._demand -= is_new
                return self._refuse_used_up(meter, now)
            if meter.counts_places:
                is_beyond = not self._has_slot(meter, now)
                if is_beyond and is_new and meter.held + len(self.waiters) < meter.size and self._can_claim(now):
                    must_wait = True
                    continue
            else:
                is_beyond = meter.find_room(self._scale) < 1 or (not self._share and self._needs_first_grant(meter))
            if is_beyond:
                found = self._refuse(meter, now)
                if refusal is None or found.retry_after_s > refusal.retry_after_s:
                    refusal = found
        self._has_changed = True
        if refusal is not None:
            return refusal
        if must_wait:
            waiter = Waiter(tokens)
            self.waiters[waiter] = None
            return waiter

        self._admitted += 1
        if self._request_rate is not None:
            self._request_rate.charge(1, self._scale)
            self._pending_since = min(self._pending_since, now)
        self.hold(1, tokens or 0)
        return None

    def next_waiter(self, now: float) -> Waiter | None:
        """Return the first waiting request if it need not wait any longer."""
        waiter = next(iter(self.waiters), None)
        meter = self._slot_meter
        if waiter is None or meter is None or waiter.is_denied:
            return waiter
        return waiter if self._has_slot(meter, now) or not self._can_claim(now) else None

    def end_wait(self, waiter: Waiter, now: float) -> Refusal | None:
        """Begin a waiting request, unless it is refused."""
        del self.waiters[waiter]
        refusal = self.admit(waiter.tokens, now, is_new=False)
        assert not isinstance(refusal, Waiter)
        return refusal

    def finish(self, held_tokens: int, billed_requests: int, billed_tokens: int, now: float) -> None:
        """End a request that was admitted."""
        self.advance(now)
        for meter in self.meters.values():
            if meter.counts_tokens:
                if billed_tokens:
                    meter.charge(billed_tokens, self._scale)
            elif meter.is_quota:
                meter.charge(billed_requests, self._scale)
            if (
                meter.is_quota
                and meter.pending
                and meter.pending * self._scale > UNPACED_PART * (meter.size - meter.used)
            ):
                self._urgent_left = max(1.0, self._urgent_left)
        self._last_tokens = billed_tokens or self._last_tokens
        self._pending_since = min(self._pending_since, now)
        self._has_changed = True
        self.hold(-1, -held_tokens)

    def hold(self, requests: int, tokens: int) -> None:
        """Change what is set aside for running requests by these amounts."""
        self._running += requests
        self._running_tokens += tokens
        for meter in self.meters.values():
            if meter.counts_tokens:
                meter.held = self._running_tokens
            elif not meter.is_rate:
                meter.held = self._running
            if (meter.pending or meter.held != meter.held_reported) and meter.has_news(self._scale):
                self._is_urgent = True

    def check_call(self, spent: int, now: float) -> Refusal | None:
        """Say whether a running request's code may call a model; ``spent``: the tokens of its calls so far.

        The request was admitted, and a refusal wastes its work. So the estimates of other requests do not count, nor
        does the site's share: the code may run at a site that the application never asks.
        """
        self.advance(now)
        refusal = None
        for meter in self.meters.values():
            excess = meter.used + self._called_tokens + 1 - meter.size
            if not meter.counts_tokens or excess <= 0:
                continue
            if meter.is_quota and meter.used + spent >= meter.size:
                return self._refuse_used_up(meter, now)
            refusal = Refusal(meter.limit, meter.size, excess * MINUTE_S / meter.size if meter.is_rate else SOON_S)
        self._has_changed = True
        return refusal

    def hold_for_calls(self, tokens: int) -> None:
        """Change by this amount what the calls of running requests have taken, or may take."""
        self._called_tokens += tokens
        self._has_changed = True
        self.hold(0, tokens)

    def _has_slot(self, meter: Meter, now: float) -> bool:
        slots = self._slots
        if meter.held < slots.owned and meter.held < meter.size and now < slots.owned_until:
            return True
        return not self._can_claim(now) and self._has_share_of_places(meter)

    def _can_claim(self, now: float) -> bool:
        """Whether a coordinator assigns slots to this site. Otherwise it goes by its share, as for other limits."""
        return self._slots.are_assigned and now - self._unanswered_since < CUT_OFF_S

    def _has_share_of_places(self, meter: Meter) -> bool:
        """Whether the site has taken less than its share of the places that were free at its last grant."""
        free = meter.size - meter.held_elsewhere - meter.held_reported
        return meter.left >= 1 and meter.held < meter.held_reported + share_places(free, self._places_scale)

    def _refuse_used_up(self, meter: Meter, now: float) -> Refusal:
        ends_at = find_end(meter.limit, meter.period, self.zone) - self.clock_offset_s
        return Refusal(meter.limit, meter.size, ends_at - now, is_used_up=True)

    def _needs_first_grant(self, meter: Meter) -> bool:
        is_beyond = meter.used + meter.held >= UNHEARD_PART * meter.size
        return meter.is_quota and is_beyond and self._admitted >= UNHEARD_REQUESTS

    def _refuse(self, meter: Meter, now: float) -> Refusal:
        self._refused_at[meter.limit] = now

        is_certain = meter.size - meter.used - meter.held < 1
        if not is_certain:
            self._is_urgent = True
        is_cut_off = not is_certain and now - self._unanswered_since >= CUT_OFF_S
        wait_s = self.pace.steady_s if is_cut_off and meter.is_quota else SOON_S
        if meter.is_rate and meter.size - meter.assumed < 1:
            wait_s = (meter.assumed + 1 - meter.size) * MINUTE_S / meter.size
            if not is_certain:
                wait_s = min(wait_s, self.pace.steady_s)
        return Refusal(meter.limit, meter.size, wait_s, is_cut_off=is_cut_off)

    def advance(self, now: float) -> None:
        """Bring the meters to this time."""
        for meter in self._rates:
            if meter.used or meter.assumed:
                meter.drain(now - self._advanced_at)
        self._advanced_at = now
        if now >= self._turns_at:
            self._turn(now)
        if now >= self._holds_end_at:
            self._holds_end_at = NEVER
            for meter in self.meters.values():
                meter.held_elsewhere = 0
                meter.held_reported = 0

    def _turn(self, now: float) -> None:
        wall_s = now + self.clock_offset_s
        for meter in self.meters.values():
            meter.turn(find_period(meter.limit, wall_s, self.zone))
        self._turns_at = now + QUARTER_S - wall_s % QUARTER_S

    # --- the coordinator -------------------------------------------------------------------------
    def hurry(self) -> None:
        """Report as soon as the pace allows, also if the last reports were in vain."""
        self._sites = max(self._sites, 2)  # somebody else waits for it
        self._retry_s = FIRST_RETRY_S
        self._is_urgent = True

    def recall_slots(self) -> None:
        """Return the idle slots to the coordinator."""
        self._slots.recall()

    def note_cut_off(self) -> None:
        """Note that the site does not hear the coordinator, so that there is no need to wait for an answer."""
        if self._unanswered is not None:
            self._unanswered_since = -NEVER

    def wake_at(self) -> float:
        """Return when ``report`` is due, which may be in the past."""
        if self._unanswered is not None:
            return self._reported_at + self._retry_s
        due_at = self._reported_at + self.pace.steady_s
        if self._is_urgent:
            due_at = min(due_at, self._reported_at + (1 - self._urgent_left) * self._find_gap_s())
        elif not (self._has_changed or self._running or self._called_tokens):
            due_at = NEVER
        if self._slot_meter is not None:
            return min(due_at, self._slots.find_due_at(self._running, self._sites))
        return due_at

    def _find_gap_s(self) -> float:
        if self._sites == 1:
            return max(self.pace.urgent_s, ALONE_S)
        return min(self.pace.steady_s, max(self.pace.urgent_s, self._sites / URGENT_PER_S))

    def report(self, now: float) -> LimitReport:
        """Return the next report. It replaces one that has not been answered."""
        self.advance(now)
        if self._unanswered is not None:
            self._retry_s = Backoff(FIRST_RETRY_S, self.pace.steady_s).next_s(self._retry_s)
        self._unanswered_since = min(self._unanswered_since, now)
        self._number += 1
        self._unanswered = LimitReport(
            self.application,
            self._run,
            self._number,
            self._demand,
            pending_s=max(0.0, now - self._pending_since),
            lease_s=LEASE_REPORTS * self.pace.steady_s,
            wants_places=False,
            share=self._share,
            counts=tuple(meter.report() for meter in self.meters.values()),
            slots=None if self._slot_meter is None else self._slots.claim(self._slot_meter.size, self._running, now),
        )
        self._demand = 0
        self._has_changed = False
        self._is_urgent = False
        earned = (now - self._reported_at) / self._find_gap_s()
        self._urgent_left = max(0.0, min(URGENT_BURST, self._urgent_left + earned) - 1)
        self._reported_at = now
        return self._unanswered

    def take_grant(self, grant: Grant, now: float) -> None:
        """Take the answer to the latest report, and ignore any other."""
        report = self._unanswered
        if report is None or (grant.run, grant.number) != (report.run, report.number):
            return
        self.advance(now)
        self._unanswered = None
        self._unanswered_since = NEVER
        self._retry_s = FIRST_RETRY_S + 2 * (now - self._reported_at)
        self._share = grant.share
        self._scale = 1 / grant.share
        self._places_scale = max(1.0, (1 - grant.idle_share) / grant.share)
        self._sites = grant.sites
        self._holds_end_at = now + report.lease_s
        self.clock_offset_s = grant.wall_s - now
        self._turn(now)

        counts = {count.limit: count for count in report.counts}
        for balance in grant.balances:
            meter = self.meters.get(balance.limit)
            if meter is not None and balance.limit in counts and balance.period == meter.period:
                meter.settle(counts[balance.limit], balance, self._scale)
                self._stagger(meter)
        if report.slots is not None and self._slot_meter is not None:
            self._slots.take_grant(report.slots, grant.slots, self._reported_at + report.lease_s)
        self.granted_at = now
        self.is_recounted = grant.is_recounted
        is_pending = any(meter.pending for meter in self.meters.values())
        self._pending_since = self._reported_at if is_pending else NEVER
        self._has_changed |= is_pending
        self.hold(0, 0)

    def _stagger(self, meter: Meter) -> None:
        """Let a random number of other sites go first, or all would take the next free request at the same moment."""
        was_refused = self._refused_at.get(meter.limit, -NEVER) > self.granted_at
        if meter.is_rate and (was_refused or meter.left < 1):
            cost = self._last_tokens if meter.counts_tokens else 1
            meter.assumed += self._rng.random() * (self._scale - 1) * cost


def confirm(report: LimitReport, grant: Grant) -> LimitReport:
    """Return what ``Allowance.resume`` needs once a report has been answered."""
    counts = tuple(Count(balance.limit, balance.period, 0, 0, 0, int(balance.used)) for balance in grant.balances)
    return replace(report, share=grant.share, counts=counts, slots=None)
