"""A hybrid logical clock: its stamps follow the wall clock but never go back.

A change gets a larger stamp than all changes seen before, even if this site's clock is slow, so the newest
change wins. Stamps more than ``AHEAD_MS_MAX`` in the future are refused, so a fast clock cannot advance the
others.

Source: Kulkarni et al. 2014, "Logical Physical Clocks", figure 5.
"""

from statistics import median_high, median_low
from typing import Final

from agent.foundation.errors import Malformed, Refused
from agent.foundation.ids import SiteId
from agent.wire.catalog_documents import Stamp

AHEAD_MS_MAX: Final = 5 * 60 * 1000
"""Clocks without a time source drift less than this in a month; more means a wrong clock."""

IN_THE_FUTURE: Final = "in the future"
"""In the refusal of such a stamp."""

DIFFERS_MS: Final = 60 * 1000
"""Difference that is reported to the operator: synchronized clocks agree within a second, and an answer takes
up to ten."""

CLOCKS_MAX: Final = 15
"""Members whose clocks are compared, the latest ones; their median tolerates seven wrong clocks."""

_COUNT_MAX: Final = 2**31 - 1


class HybridClock:
    """Creates stamps larger than all created or seen before."""

    def __init__(self, last: Stamp | None = None) -> None:
        """``last``: the largest stored stamp, after a restart."""
        self._last = last or Stamp(0, 0)

    def tick(self, wall_ms: int) -> Stamp:
        """Create a stamp; ``wall_ms`` is Unix time in milliseconds."""
        if wall_ms > self._last.wall_ms:
            self._last = Stamp(wall_ms, 0)
        elif self._last.count < _COUNT_MAX:
            self._last = Stamp(self._last.wall_ms, self._last.count + 1)
        else:
            self._last = Stamp(self._last.wall_ms + 1, 0)
        return self._last

    def observe(self, stamp: Stamp, wall_ms: int) -> None:
        """Process a stamp from another site.

        Raises:
            Malformed: it is more than ``AHEAD_MS_MAX`` ahead of ``wall_ms``. The document must not be merged
                until this clock has caught up.
        """
        ahead_ms = stamp.wall_ms - wall_ms
        if ahead_ms > AHEAD_MS_MAX:
            raise Malformed(
                f"a resource is stamped {ahead_ms // 1000} s {IN_THE_FUTURE}",
                why=f"the limit is {AHEAD_MS_MAX // 1000} s",
                mend="set the clock of the site where it was signed, or of this one",
            )
        self._last = max(self._last, stamp)


class Clocks:
    """Compares this site's clock with those of other members, reported in their sync replies."""

    def __init__(self) -> None:
        """Start without reports."""
        self._offsets_ms: dict[SiteId, float] = {}
        self.heard_at = 0.0
        self.are_outdated = False
        """The other clocks may have been set since. Their reports stay until the next one replaces them all."""

    def __len__(self) -> int:
        """Number of members with a report."""
        return len(self._offsets_ms)

    def heard(self, site: SiteId, wall_ms: int, now: float) -> None:
        """Record a member's Unix time in milliseconds at ``now`` (monotonic, seconds); 0: not reported."""
        if wall_ms == 0:
            return
        if self.are_outdated:
            self._offsets_ms.clear()
        self.heard_at, self.are_outdated = now, False
        self._offsets_ms.pop(site, None)
        self._offsets_ms[site] = wall_ms - 1000.0 * now
        if len(self._offsets_ms) > CLOCKS_MAX:
            del self._offsets_ms[next(iter(self._offsets_ms))]

    def ahead_ms(self, wall_offset_s: float) -> int:
        """Return how far this site is ahead of the median member (negative: behind); 0 without reports.

        With an even number there are two medians, and this site's own clock decides between them. So of three
        sites the two with equal clocks are right, even if the third is a day ahead.

        Args:
            wall_offset_s: this site's Unix time minus its monotonic time, so that a corrected clock takes
                effect at once.
        """
        if not self._offsets_ms:
            return 0
        own, others = 1000.0 * wall_offset_s, self._offsets_ms.values()
        return round(own - min(max(own, median_low(others)), median_high(others)))

    def require_agreement(self, wall_offset_s: float) -> None:
        """Check this site's clock before a document is stamped.

        Raises:
            Refused: it differs from the others by more than ``AHEAD_MS_MAX``: they would refuse the document,
                or older documents would win over it.
        """
        ahead_ms = self.ahead_ms(wall_offset_s)
        if abs(ahead_ms) <= AHEAD_MS_MAX:
            return
        others = "that of the one member" if len(self) == 1 else f"those of {len(self)} members"
        consequence = (
            "they would refuse a resource that is stamped here"
            if ahead_ms > 0
            else "a resource that is stamped here would lose to older ones that this site refuses"
        )
        raise Refused(
            f"this site's clock is {abs(ahead_ms) // 1000} s "
            f"{'ahead of' if ahead_ms > 0 else 'behind'} {others} it has heard from",
            why=f"the limit is {AHEAD_MS_MAX // 1000} s; {consequence}",
            mend="set the clock here (timedatectl status shows whether it is synchronised), or sign "
            "at a site whose clock is right; nothing was signed",
        )
