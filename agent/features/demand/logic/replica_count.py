"""A coordinator's count of one model's copies, which keeps it within ``replicas_max``.

Gossip shows only copies that are ready, so in a crowd every site would begin a download. Each therefore claims its copy
first. The count is not stored: the next coordinator learns it from gossip and from the sites' repeated claims.
"""

import math
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from agent.features.demand.logic.cache import MARGIN
from agent.features.demand.logic.environment import Label
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import ONLY_HERE, Claim, Verdict, split_mark

PROMISE_S: Final = 20.0
"""A site that fetches a model repeats its claim several times within this."""
NEWS_S: Final = 10.0
"""Time for all sites to hear of a change among the copies."""
REFUSAL_KEPT_S: Final = 60.0
"""Longer than the pauses between the checks of a balancer or a client."""


class ReplicaCount:
    """The copies of one model."""

    def __init__(self, allows: Callable[[Label, SiteId], bool]) -> None:
        """``allows``: see ``Environment``."""
        self._allows = allows
        self._holders: Collection[SiteId] = frozenset()
        self._replicas_max = 0
        self._promised_until: dict[SiteId, float] = {}
        self._claims: dict[SiteId, Claim] = {}
        self._replaced: SiteId | None = None
        """The holder that goes when the promised copy is ready."""
        self._leaving_until: dict[SiteId, float] = {}
        self._changed_at = -math.inf
        self._refused_at: dict[SiteId, float] = {}
        """When a site's check has last found no room."""

    def follow(self, holders: Collection[SiteId], replicas_max: int, now: float) -> None:
        """Take the sites whose copies are ready."""
        if replicas_max != self._replicas_max or holders != self._holders:
            self._holders = frozenset(holders)
            self._replicas_max = replicas_max
            self._changed_at = now
        elif not (self._promised_until or self._leaving_until):
            return
        promised = self._promised_until.items()
        self._promised_until = {site: until for site, until in promised if now < until and site not in holders}
        leaving = self._leaving_until.items()
        self._leaving_until = {site: until for site, until in leaving if now < until and site in holders}
        self._claims = {site: claim for site, claim in self._claims.items() if self.has(site)}
        if self.copies <= replicas_max:
            self._replaced = None

    @property
    def copies(self) -> int:
        """The copies that are ready or promised, and are to stay."""
        return len(self._holders) + len(self._promised_until) - len(self._leaving_until)

    @property
    def has_promises(self) -> bool:
        """Whether a copy is on its way."""
        return bool(self._promised_until)

    def has(self, site: SiteId) -> bool:
        """Whether a site has a copy, or is about to."""
        return site in self._holders or site in self._promised_until

    def promise(self, site: SiteId, now: float) -> None:
        """Count a copy that is on its way."""
        if site not in self._holders:
            self._promised_until[site] = now + PROMISE_S

    def judge(self, site: SiteId, claim: Claim, now: float) -> Verdict:
        """Decide on a claim."""
        if claim.stage == "dropped":
            self._promised_until.pop(site, None)
            return "yes"
        if claim.stage == "ready":
            if self.has(site):
                self._claims[site] = claim
            return self._judge_holder(site, now)
        if claim.stage == "checked":
            return self._judge_check(site, claim, now)
        if claim.stage != "arriving" and not self.has(site) and self.copies >= self._replicas_max:
            is_unsettled = claim.stage == "awaited" and now - self._changed_at < NEWS_S
            if self._promised_until or self.copies > self._replicas_max or is_unsettled:
                return "wait"
            self._replaced = self._find_replaced(site, claim)
            if self._replaced is None:
                return "wait" if claim.stage == "awaited" and not self._are_all_heard() else "no"
        self._claims[site] = claim
        self.promise(site, now)
        return "yes"

    def _judge_check(self, site: SiteId, claim: Claim, now: float) -> Verdict:
        """While the copies change, nobody can tell, so the last verdict holds: a move makes no room."""
        is_settled = self._are_all_heard() and not self._promised_until and now - self._changed_at >= NEWS_S
        if self.has(site) or self.copies < self._replicas_max:
            is_full = False
        elif is_settled and self.copies == self._replicas_max:
            is_full = self._find_replaced(site, replace(claim, stage="awaited")) is None
        else:
            is_full = now - self._refused_at.get(site, -math.inf) < REFUSAL_KEPT_S
        self._refused_at = {other: at for other, at in self._refused_at.items() if now - at < REFUSAL_KEPT_S}
        if is_full:
            self._refused_at[site] = now
        else:
            self._refused_at.pop(site, None)
        return "no" if is_full else "yes"

    def _judge_holder(self, site: SiteId, now: float) -> Verdict:
        if site in self._leaving_until:
            return "no"
        surplus = len(self._holders) - len(self._leaving_until) - self._replicas_max
        if surplus <= 0:
            return "yes"
        # Otherwise the copy that is measured first would go, although it may be the only one in use.
        are_comparable = self._replaced is not None or not any(claim.is_new for claim in self._claims.values())
        if not (self._are_all_heard() and are_comparable) and now - self._changed_at < NEWS_S:
            return "wait"
        if site not in sorted(self._list_movable(), key=self._usefulness)[:surplus]:
            return "yes"
        self._leaving_until[site] = now + PROMISE_S
        return "no"

    def _are_all_heard(self) -> bool:
        return all(holder in self._claims for holder in self._holders)

    def _usefulness(self, holder: SiteId) -> tuple[bool, bool, bool, float]:
        claim = self._claims[holder]
        return holder != self._replaced, bool(claim.sole_for), claim.is_late, claim.requests_per_s * claim.saving_s

    def _may_answer_for(self, site: SiteId, held: Claim) -> bool:
        """Whether all requests of a copy would still have a site if it moved to this one."""
        return all(split_mark(label)[0] != ONLY_HERE and self._allows(label, site) for label in held.sole_for)

    def _list_movable(self, *, with_new: bool = False) -> list[SiteId]:
        return [
            site
            for site, claim in self._claims.items()
            if site in self._holders and site not in self._leaving_until and not claim.is_pinned
            if with_new or not claim.is_new
        ]

    def _find_replaced(self, claimant: SiteId, wanted: Claim) -> SiteId | None:
        """Return the holder that is clearly less useful than the claimed copy would be."""
        # A site that hangs never says that its copy is no longer new, and one that hands it back wants it gone.
        movable = self._list_movable(with_new=wanted.stage == "awaited" or wanted.replaces is not None)
        harmless = [site for site in movable if self._may_answer_for(claimant, self._claims[site])]
        if wanted.replaces is not None:
            return wanted.replaces if wanted.replaces in harmless else None
        if wanted.stage == "awaited" and harmless:  # a later answer for some is better than none for others
            return min(harmless, key=self._usefulness)

        losses = []
        for site in movable if wanted.stage == "awaited" else harmless:
            held = self._claims[site]
            lost_s_per_s = held.requests_per_s * held.saving_s
            is_late = held.is_late
            if site == wanted.nearest:
                # It has counted the claimant's requests as its own, and the others could go to the claimant.
                lost_s_per_s = (held.requests_per_s - wanted.requests_per_s) * min(held.saving_s, wanted.saving_s)
                is_late &= MARGIN * wanted.requests_per_s < held.requests_per_s or wanted.is_late
            losses.append((is_late, MARGIN * lost_s_per_s, site))
        if not losses:
            return None
        is_late, lost_s_per_s, site = min(losses)
        is_better = (wanted.is_late, wanted.requests_per_s * wanted.saving_s) > (is_late, lost_s_per_s)
        return site if is_better else None
