"""Adds up one quota in one day or month, from the reports of sites and from their stored usage.

Both tell of the same requests, and either may be ahead. Where it is unclear whether they overlap, the tally takes the
lower sum, because one that is too high could never be corrected.
"""

from dataclasses import dataclass

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import Count


@dataclass(slots=True)
class _Row:
    used: int = 0
    changed_at: float = -NEVER
    run: bytes = b""
    """Empty if ``used`` comes from a recount."""
    reported: int = 0
    """The run's total that ``used`` includes."""


class Tally:
    """The use of a quota by site."""

    def __init__(self) -> None:
        self.rows: dict[SiteId, _Row] = {}
        self.used = 0
        """More than the sum of the rows if an earlier coordinator knew of sites that this one has not heard."""
        self.watched = 0
        """The part of ``used`` that was first reported to this coordinator."""
        self._sum = 0

    def take_count(self, site: SiteId, run: bytes, count: Count, pending_since: float, now: float) -> None:
        """Take a site's report."""
        row = self.rows.setdefault(site, _Row())
        if row.run == run and count.total >= row.reported:
            added = count.total - row.reported
        elif pending_since > row.changed_at:
            added = max(count.pending, count.total - row.used)
        else:
            added = max(0, count.total - row.used)
        row.run = run
        row.reported = count.total

        new = min(added, count.pending)
        self.watched += new
        self.used = max(self.used + new, count.known + count.pending)
        self._add(row, added, now)

    def take_stored(self, site: SiteId, used: int, now: float) -> bool:
        """Take what the usage report has for a site, and return whether that is more than was known."""
        row = self.rows.setdefault(site, _Row())
        if used <= row.used:
            return False
        row.run = b""
        self._add(row, used - row.used, now)
        return True

    def _add(self, row: _Row, amount: int, now: float) -> None:
        if amount:
            row.used += amount
            row.changed_at = now
            self._sum += amount
            self.used = max(self.used, self._sum)
