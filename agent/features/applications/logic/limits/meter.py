"""A site's estimate of how much of one limit the fleet has used.

Between two grants a site knows only its own requests. With a share of a fifth, it assumes that the others use four
times as much meanwhile: its ``scale`` is 5. So all sites together stay within what was left.
"""

from typing import Final

from agent.features.applications.logic.limits.terms import (
    MINUTE_S,
    OF_TOKENS,
    PERIODS_KEPT,
    QUOTAS,
    RATES,
    find_fullest,
)
from agent.wire.limit_messages import AMOUNT_MAX, Balance, Count, Limit

NEWS_PART: Final = 1 / 16
"""A change by this part of what was left is reported at once. Reports thus come faster as a limit comes near."""


class Meter:
    """One limit of one application at one site. A rate is a leaky bucket that holds one minute's amount."""

    def __init__(self, limit: Limit, size: int) -> None:
        self.limit = limit
        self.size = size
        self.is_quota = limit in QUOTAS
        self.is_rate = limit in RATES
        self.counts_tokens = limit in OF_TOKENS
        self.counts_places = limit is Limit.REQUESTS_AT_ONCE
        self.period = 0
        self.used = 0.0
        """What the fleet has used for certain."""
        self.assumed = 0.0
        """``used``, and what the other sites have probably used since the last grant."""
        self.held = 0
        self.held_elsewhere = 0
        self.held_reported = 0
        self.pending = 0
        self._total = 0
        self._earlier: dict[int, tuple[int, int, float, float]] = {}

    @property
    def left(self) -> float:
        """What the fleet has left at most."""
        return self.size - self.used - self.held - self.held_elsewhere

    def find_room(self, scale: float) -> float:
        """Return what the fleet has probably left; a request needs 1."""
        room = self.size - self.assumed - self.held - self.held_elsewhere
        if self.held > self.held_reported:
            room -= (self.held - self.held_reported) * (scale - 1)
        return room

    def has_news(self, scale: float) -> bool:
        """Whether the other sites should soon know what has changed here."""
        change = self.pending + abs(self.held - self.held_reported)
        # ``left`` is written out: a property's call would double the time, for each meter and request.
        return change > 0 and change * scale >= NEWS_PART * (self.size - self.used - self.held - self.held_elsewhere)

    def charge(self, amount: int, scale: float) -> None:
        """Count use at this site."""
        self._total += amount
        self.pending += amount
        self.used += amount
        self.assumed += amount * scale

    def drain(self, passed_s: float) -> None:
        """Let time pass for a rate."""
        drained = passed_s * self.size / MINUTE_S
        if self.assumed > self.size:
            self.used = min(self.used, find_fullest(self.size))
            self.assumed = min(self.assumed, find_fullest(self.size))
        self.used = self.used - drained if self.used > drained else 0.0
        self.assumed = self.assumed - drained if self.assumed > drained else 0.0

    def turn(self, period: int) -> None:
        """Go on in this day or month."""
        if period == self.period:
            return
        self._earlier[self.period] = (self._total, self.pending, self.used, self.assumed)
        self._total, self.pending, self.used, self.assumed = self._earlier.pop(period, (0, 0, 0.0, 0.0))
        self.period = period
        if len(self._earlier) >= PERIODS_KEPT:
            del self._earlier[next(iter(self._earlier))]

    def report(self) -> Count:
        """Return what the coordinator needs."""
        known = max(0, int(self.used) - self.pending) if self.is_quota else 0
        amounts = (min(amount, AMOUNT_MAX) for amount in (self._total, self.pending, self.held, known))
        return Count(self.limit, self.period, *amounts)

    def settle(self, reported: Count, balance: Balance, scale: float) -> None:
        """Take the coordinator's answer to a report."""
        if reported.period == self.period:
            self.pending = max(0, self._total - reported.total)
        self.used = balance.used + self.pending
        self.assumed = balance.used + self.pending * scale
        self.held_reported = reported.held
        self.held_elsewhere = balance.held

    def resume(self, count: Count, scale: float) -> None:
        """Begin with what an earlier run knew of a quota."""
        self.turn(count.period)
        self.used += count.known
        self.assumed += count.known
        self.charge(count.pending, scale)
