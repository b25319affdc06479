"""The slots of ``requests_at_once`` that one site owns, and the requests that wait for one.

A site never uses more slots than the coordinator's ``slot_pool`` counts for it. It therefore gives up slots before it
sends the report that says so, and takes new ones only from the grant for its latest report.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from agent.features.applications.logic.limits.terms import CUT_OFF_S
from agent.foundation.state_machine_interface import NEVER
from agent.wire.limit_messages import SlotClaim, SlotGrant

WAIT_S_MAX: Final = CUT_OFF_S + 2.0
"""Long enough to outlast a coordinator, or an owner of idle slots, that has just failed."""
CLAIMS_PER_S: Final = 100.0
"""Reports of all sites together that ask for an application's slots or return them, to spare the coordinator."""
CLAIM_GAP_S_MAX: Final = 0.5
"""With very many sites, a request must still get its answer within ``WAIT_S_MAX``."""


@dataclass(slots=True, eq=False)
class Waiter:
    """A request that waits for a slot."""

    tokens: int | None
    """As for ``Allowance.admit``."""
    is_claimed: bool = False
    """A report has asked for its slot."""
    is_denied: bool = False
    """The coordinator has answered that all slots are in use."""


class Slots:
    """One application's slots at one site."""

    def __init__(self) -> None:
        self.owned = 0
        self.owned_until = -NEVER
        self.are_assigned = True
        """False if the last grant came from a coordinator of 0.5, which assigns no slots."""
        self.waiters: OrderedDict[Waiter, None] = OrderedDict()
        """In the order of arrival. With the running requests, they are never more than the limit."""
        self._counted = 0
        """What the coordinator counts for this site."""
        self._is_scarce = False
        self._is_recalled = False
        self._is_short = False
        """The coordinator takes this site to be waiting, and keeps free slots for it."""
        self._claimed_at = -NEVER

    def recall(self) -> None:
        """Give up the idle slots with the next report."""
        self._is_recalled = self.owned > 0 or bool(self.waiters)  # a recall may overtake the grant

    def find_due_at(self, running: int, sites: int) -> float:
        """Return when the coordinator should get the next claim."""
        if self.waiters or self._is_short or self._is_recalled or (self._is_scarce and running < self._counted):
            return self._claimed_at + min(CLAIM_GAP_S_MAX, sites / CLAIMS_PER_S)
        return NEVER

    def claim(self, size: int, running: int, now: float) -> SlotClaim:
        """Return the claim for a report that is sent now."""
        if self.find_due_at(running, 1) < NEVER:  # other reports must not delay the next request that has to wait
            self._claimed_at = now
        if now >= self.owned_until:
            self.owned = 0
        if self._is_recalled or self._is_scarce:
            self.owned = min(self.owned, running)
        self._is_recalled = False
        for waiter in self.waiters:
            waiter.is_claimed = True
        return SlotClaim(size, running, len(self.waiters), kept=max(self.owned, running))

    def take_grant(self, claim: SlotClaim, grant: SlotGrant | None, lease_ends_at: float) -> None:
        """Take the answer to the latest claim."""
        self.are_assigned = grant is not None
        if grant is None:
            self.owned = 0
            self._is_scarce = False
            self._is_short = False
            return
        self.owned = grant.slots
        # A request that takes a slot at the last moment is reported before the coordinator's lease ends.
        self.owned_until = lease_ends_at - CUT_OFF_S
        self._counted = max(grant.slots, claim.kept)
        self._is_scarce = grant.is_scarce
        self._is_short = is_short(claim, grant.slots)
        if self._is_short and not grant.is_recalling:
            for waiter in self.waiters:
                waiter.is_denied = waiter.is_claimed


def is_short(claim: SlotClaim, slots: int) -> bool:
    """Whether so many slots leave a waiting request without one."""
    return claim.waiting > 0 and slots < claim.running + claim.waiting
