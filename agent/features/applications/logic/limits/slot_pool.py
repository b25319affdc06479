"""Assigns the slots of one application's ``requests_at_once`` to sites, at its coordinator.

The pool counts for each site the most that it may be using, and grants only the rest. A count falls when the site says
that it has given up slots, or when the site has fallen silent.

While slots are plentiful, a site gets spare ones and keeps them, so that its requests need not wait. When a site lacks
slots, the pool recalls the idle ones. They are then scarce: each site returns a slot as soon as it is idle, so that the
pool can refuse further claims without asking anybody.
"""

from dataclasses import dataclass
from typing import Final

from agent.features.applications.logic.limits.slots import is_short
from agent.features.applications.logic.limits.terms import CUT_OFF_S
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import SlotClaim, SlotGrant

SPARE_PART: Final = 0.5
"""A site gets this part of its share as spare slots. The rest stays here, so that a further site needs no recall."""
SCARCE_S: Final = 1.0
"""Slots stay scarce for so long after a site has lacked one, which saves a recall for each refused request."""
RECALL_AGAIN_S: Final = 0.5
RECALLS_MIN: Final = 3
"""A recall may be lost, and is repeated several times before its site counts as cut off."""


@dataclass(slots=True)
class _Owner:
    slots: int
    needed: int
    """For the requests that it has reported."""
    until: float
    may_keep_idle: bool
    recalls: int = 0
    first_recalled_at: float = NEVER
    last_recalled_at: float = -NEVER


@dataclass(frozen=True, slots=True)
class _Shortage:
    wanted: int
    """0 once the site no longer waits."""
    noted_at: float


class SlotPool:
    """Has at most one row of each kind for each member."""

    def __init__(self) -> None:
        self._owners: dict[SiteId, _Owner] = {}
        self._taken = 0
        self._shortages: dict[SiteId, _Shortage] = {}
        self._recalls: set[SiteId] = set()

    def assign(self, site: SiteId, claim: SlotClaim, size: int, share: float, now: float, until: float) -> SlotGrant:
        """Answer a claim. ``share``: the site's part of the demand; ``until``: the end of its lease."""
        self._remove(site)
        former = self._shortages.pop(site, None)
        self._shortages = {other: lack for other, lack in self._shortages.items() if now - lack.noted_at < SCARCE_S}
        wanted = claim.running + claim.waiting
        is_recalling = is_short(claim, size - self._taken) and self._recall(now)

        room = max(0, size - self._taken)
        is_scarce = bool(self._shortages) or claim.kept > room
        if is_scarce:
            slots = min(wanted, self._leave_for_others(size, room))
        else:
            spare = int(max(0, size - wanted) * share * SPARE_PART) if wanted else 0
            slots = min(room, max(claim.kept, wanted + spare))

        counted = max(slots, claim.kept)  # it uses what it has kept until this grant arrives
        self._add(site, _Owner(counted, min(wanted, counted), until, may_keep_idle=not is_scarce or counted > wanted))
        if is_short(claim, slots):
            self._shortages[site] = _Shortage(wanted, now)
        elif former is not None:
            self._shortages[site] = _Shortage(0, former.noted_at)
        if self._taken > size:  # after a lowered limit, a partition or a change of the coordinator
            self._recall(now, but=site)
        return SlotGrant(slots, is_scarce, is_recalling)

    def count_unassigned(self, site: SiteId, slots: int, size: int, now: float, until: float) -> None:
        """Count what a site of 0.5 holds. It takes slots without asking, so the other sites must make room."""
        self._remove(site)
        self._add(site, _Owner(slots, slots, until, may_keep_idle=False))
        if self._taken > size:
            self._recall(now)

    def expire(self, now: float) -> None:
        """Free the slots whose lease has ended."""
        for site in [site for site, owner in self._owners.items() if now >= owner.until]:
            self._remove(site)

    def take_recalls(self) -> set[SiteId]:
        """Return, once, the sites that are to get ``ReportsRequest``."""
        recalls = self._recalls
        self._recalls = set()
        return recalls

    def _leave_for_others(self, size: int, room: int) -> int:
        """Return the most that a site gets while others wait. Otherwise a busy site would never let go of a slot."""
        waiting = {site: lack.wanted for site, lack in self._shortages.items() if lack.wanted}
        equal_part = max(1, size // (1 + len(waiting)))
        lacking = 0
        for site, wanted in waiting.items():
            owned = self._owners[site].slots if site in self._owners else 0
            lacking += max(0, min(wanted, equal_part) - owned)
        return min(room, max(equal_part, room - lacking))

    def _recall(self, now: float, but: SiteId | None = None) -> bool:
        """Ask for the slots that may be idle, and return whether an answer is still to come."""
        is_recalling = False
        for site, owner in self._owners.items():
            if not owner.may_keep_idle or site == but:
                continue
            is_due = now - owner.last_recalled_at >= RECALL_AGAIN_S
            if is_due and owner.recalls >= RECALLS_MIN and now - owner.first_recalled_at >= CUT_OFF_S:
                # A failed site must not block the slots that it did not use.
                self._taken -= owner.slots - owner.needed
                owner.slots = owner.needed
                owner.may_keep_idle = False
                continue
            is_recalling = True
            if is_due:
                owner.recalls += 1
                owner.first_recalled_at = min(owner.first_recalled_at, now)
                owner.last_recalled_at = now
                self._recalls.add(site)
        return is_recalling

    def _add(self, site: SiteId, owner: _Owner) -> None:
        if owner.slots:
            self._owners[site] = owner
            self._taken += owner.slots

    def _remove(self, site: SiteId) -> None:
        if (owner := self._owners.pop(site, None)) is not None:
            self._taken -= owner.slots
