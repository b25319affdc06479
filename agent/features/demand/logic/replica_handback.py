"""Hands one of a model's ``replicas_min`` copies back to a larger site, once demand no longer keeps it here.

At ``replicas_max``, demand may have moved that copy to a small site. No eviction can end it there, so it would take the
memory of other models for ever.
"""

import math
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Final

from agent.features.demand.logic.cache import ReplicaCache
from agent.features.demand.logic.environment import Environment
from agent.features.demand.logic.events import Emit, Send
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import ReplicaReply, ReplicaRequest

HOSTS_ASKED: Final = 3
"""The largest sites that have no copy."""
CROWDED_S: Final = 5.0
"""For so long after a request has lacked the memory, copies that are in use are handed back too."""
PAUSE_S: Final = 60.0
"""After all of those sites have declined."""


@dataclass(slots=True)
class _Offer:
    declined: set[SiteId] = field(default_factory=set)
    accepted_by: SiteId | None = None
    is_asked: bool = False
    failed_at: float = -math.inf
    was_crowded: bool = False

    def has_failed(self, now: float, *, is_crowded: bool) -> bool:
        """Whether the sites that would be asked have lately declined."""
        return now < self.failed_at + PAUSE_S and (self.was_crowded or not is_crowded)


class ReplicaHandback:
    """The site that accepts is asked again until its copy is ready. This one then goes as any surplus copy does."""

    def __init__(self, surroundings: Environment, cache: ReplicaCache, emit: Emit) -> None:
        self._surroundings = surroundings
        self._cache = cache
        self._emit = emit
        self._offers: dict[str, _Offer] = {}
        self._crowded_until = -math.inf

    def can_make_room(self, model: str, now: float) -> bool:
        """Whether a model would fit if the copies went that another site may still take."""
        terms = self._surroundings.terms
        kept = self._list_minimum_copies()
        returnable = (other for other in kept if self._next_host(other, now, is_crowded=True) is not None)
        returned_bytes = sum(terms[other].memory_bytes for other in returnable)
        return terms[model].memory_bytes <= self._cache.unkept_bytes + returned_bytes

    def note_crowded(self, now: float) -> None:
        """A copy that is needed waits for that room."""
        self._crowded_until = now + CROWDED_S

    def offer_due(self, now: float) -> None:
        """Offer the copies that are idle or in the way."""
        is_crowded = now < self._crowded_until
        copies = self._cache.copies
        self._offers = {model: offer for model, offer in self._offers.items() if model in copies or offer.is_asked}
        for model in self._list_minimum_copies():
            if not (is_crowded or self._cache.why_useless(model, now)):
                continue
            offer = self._offers.setdefault(model, _Offer())
            if offer.is_asked or offer.has_failed(now, is_crowded=is_crowded):
                continue
            if (host := self._next_host(model, now, is_crowded=is_crowded)) is None:
                self._offers[model] = _Offer(failed_at=now, was_crowded=is_crowded)
            else:
                offer.is_asked = True
                self._emit(Send(host, ReplicaRequest(model, is_awaited=False, may_evict=True, is_returned=True)))

    def answered(self, site: SiteId, wanted: ReplicaRequest, reply: object) -> None:
        """Take a site's answer."""
        offer = self._offers[wanted.model]
        offer.is_asked = False
        if isinstance(reply, ReplicaReply) and reply.verdict == "accepted":
            offer.accepted_by = site
        else:
            offer.declined.add(site)

    def _list_minimum_copies(self) -> list[str]:
        surroundings = self._surroundings
        deployed = (model for model in self._cache.copies if model in surroundings.terms)
        return [model for model in deployed if surroundings.keeps_minimum(model) and not surroundings.why_pinned(model)]

    def _next_host(self, model: str, now: float, *, is_crowded: bool) -> SiteId | None:
        """An idle copy moves only to a higher tier. One that is in the way goes to any site that would relieve it."""
        surroundings = self._surroundings
        offer = self._offers.get(model, _Offer())
        if offer.has_failed(now, is_crowded=is_crowded) or len(offer.declined) >= HOSTS_ASKED:
            return None
        holders = surroundings.holders(model)
        hosts = surroundings.hosts(model, ())
        if not is_crowded:
            hosts = filter(surroundings.is_higher_tier, hosts)
        elif len(holders) < surroundings.terms[model].replicas_max:  # the best holder has to keep its copy
            hosts = takewhile(lambda site: site != surroundings.me, hosts)
        # The successor's copy is ready a moment before this one goes.
        passed_over = {*holders, surroundings.me} - {offer.accepted_by} | offer.declined
        return next((site for site in hosts if site not in passed_over), None)
