"""Fetches the model lists of members that serve more models than fit into their record.

The record holds the list's digest and its latest changes, so most changes need no call. Missing
lists are requested from the owner of one of them, which probably knows the others too, and from
another member if it does not answer.
"""

from collections.abc import Callable
from random import Random

from agent.foundation.backoff import Backoff
from agent.foundation.errors import Malformed
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.events import InventoryReceived
from agent.logic.membership.swim import Swim
from agent.logic.site.site_events_and_effects import AskSite, CallEnded
from agent.wire.limits import INVENTORIES_PER_CALL_MAX, MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import Inventories, InventoriesRequest, Inventory
from agent.wire.model_inventory import require_inventory

TIMEOUT_S = 5.0
REPLY_BYTES_MAX = MESH_BODY_BYTES_MAX // 2
"""Size of all lists in one reply; 256 sites with 500 models each need 1.2 MB."""
SPREAD_S = 0.002
"""Random delay per site of the cluster, so that 1,000 sites ask the owner of a new list over two
seconds."""
RETRY = Backoff(first_s=1.0, max_s=60.0)


class ModelListFetch:
    """The lists that this site lacks, and when to request them."""

    def __init__(self, swim: Swim, rng: Random, ask: AskSite, tell: Callable[[InventoryReceived, float], None]) -> None:
        """``tell`` gives an event to membership."""
        self._swim, self._rng, self._ask, self._tell = swim, rng, ask, tell
        self._due: dict[SiteId, float] = {}
        self._tries: dict[SiteId, int] = {}
        """Failed attempts, of sites in ``_due``."""
        self._is_asking = False
        self._due_at = NEVER
        """At or before the earliest time in ``_due``."""

    def wake_at(self) -> float:
        """When the next call is due."""
        return NEVER if self._is_asking else self._due_at

    def changed(self, site: SiteId, now: float) -> None:
        """A member's record or state changed."""
        if not self._swim.lacks_inventory(site):
            self._remove(site)
        elif site not in self._due:
            self._due[site] = now + self._rng.random() * SPREAD_S * len(self._swim.members())
            self._due_at = min(self._due_at, self._due[site])

    def woke(self, now: float) -> None:
        """Request the lists that are due."""
        if now < self.wake_at():
            return
        for site in [due for due in self._due if not self._swim.lacks_inventory(due)]:
            self._remove(site)
        self._due_at = min(self._due.values(), default=NEVER)
        if now < self._due_at:
            return
        wanted = sorted(self._due, key=lambda site: self._due[site])[:INVENTORIES_PER_CALL_MAX]
        target, members = self._target(wanted[0]), self._swim.members()
        self._is_asking = True

        def answered(ended: CallEnded, at: float) -> None:
            self._is_asking = False
            if isinstance(ended.reply, Inventories):
                self._take(ended.reply, target, at)
            for site in wanted:
                if site in self._due and self._swim.lacks_inventory(site):
                    tries = self._tries[site] = self._tries.get(site, 0) + 1
                    delay_s = RETRY.pause_s(tries - 1)
                    self._due[site] = at + delay_s * self._rng.uniform(0.5, 1.5)
                else:
                    self._remove(site)
            self._due_at = min(self._due.values(), default=NEVER)

        message = InventoriesRequest(tuple(wanted))
        self._ask(target, members[target].record.endpoint, message, TIMEOUT_S, answered)

    def answer(self, wanted: InventoriesRequest) -> Inventories:
        """Reply with the requested lists that this site knows."""
        known, room = [], REPLY_BYTES_MAX
        for site in wanted.sites:
            packed = self._swim.inventory(site)
            if packed and (room := room - len(packed)) >= 0:
                known.append(Inventory(site, packed))
        return Inventories(tuple(known))

    def _target(self, owner: SiteId) -> SiteId:
        """The owner at first, then in turn another member that has a list itself and so knows this call."""
        if not self._tries.get(owner, 0) % 2:
            return owner
        others = [
            member.site
            for member in self._swim.members().values()
            if member.state == "alive" and member.record.inventory is not None and member.site != owner
        ]
        return self._rng.choice(others) if others else owner

    def _take(self, reply: Inventories, sender: SiteId, now: float) -> None:
        for inventory in reply.known:
            try:
                require_inventory(inventory.packed)
            except Malformed:
                continue
            self._tell(InventoryReceived(inventory.site, inventory.packed, inventory.site == sender), now)

    def _remove(self, site: SiteId) -> None:
        self._due.pop(site, None)
        self._tries.pop(site, None)
        if not self._due:
            self._due_at = NEVER
