"""Tells a nearby site of unmet demand: a tower tells its hub, and an overloaded site a neighbor."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from agent.features.demand.logic.cache import ReplicaCache
from agent.features.demand.logic.demand import FORWARD_S, SAMPLES_MIN, Demand, Flow
from agent.features.demand.logic.environment import Environment, Label, Neighbor
from agent.features.demand.logic.events import Emit, Send
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import AMOUNT_MAX, ROWS_MAX, DemandReferred, ModelCounts, ModelsDeclined, Referral

EVERY_S: Final = 4.0
METERED_EVERY_S: Final = 20.0
REQUESTS_MIN: Final = 10
WAIT_S_MAX: Final = 300.0
"""Fewer requests than ``REQUESTS_MIN`` wait so long for more, so that referrals add little to the traffic."""
NEARER_SHARE: Final = 0.2
"""A site must be nearer by this share of the round trip; estimates are not more exact."""
OVERLOAD_S: Final = 0.05
"""A copy is overloaded if its requests wait so long on average. One more copy is assumed to halve that."""
WAITED_S: Final = 2.0
"""Fewer requests than ``SAMPLES_MIN`` prove it if they have waited so long together: a slow model answers few."""
DECLINED_S: Final = 20.0
"""How long a site gets no referrals for a model that it has declined."""


@dataclass(slots=True)
class _Unsent:
    since: float
    requests: int = 0


def is_overloaded(flow: Flow, now: float) -> bool:
    """Whether requests wait too long for this site's copy."""
    is_recent = now - flow.ran_at < METERED_EVERY_S
    waits = flow.queue_s
    is_proven = waits.samples >= SAMPLES_MIN or (waits.samples > 1 and waits.samples * waits.value >= WAITED_S)
    return is_recent and is_proven and waits.value > OVERLOAD_S


class Referrals:
    """Gathers requests, and sends them now and then."""

    def __init__(self, surroundings: Environment, demand: Demand, cache: ReplicaCache, emit: Emit) -> None:
        self._surroundings = surroundings
        self._demand = demand
        self._cache = cache
        self._emit = emit
        self._unsent: dict[tuple[str, Label], _Unsent] = {}
        self._declined_until: dict[tuple[str, SiteId], float] = {}

    def count(self, counts: ModelCounts, span_s: float, now: float) -> None:
        """Take the gateway's counts."""
        if requests := counts.own + counts.received:
            self._unsent.setdefault((counts.model, counts.label), _Unsent(now - span_s)).requests += requests

    def pass_on(self, referral: Referral, now: float) -> None:
        """Take referred requests for which this site has no memory to spare, so that a higher tier hears of them."""
        key = referral.model, referral.label
        if key not in self._unsent:
            referred_at = self._demand.of(referral.model).flow(referral.label).referred_on_at
            self._unsent[key] = _Unsent(max(now - referral.span_s, referred_at))
        self._unsent[key].requests += referral.requests

    def send_due(self, now: float) -> None:
        """Send what has gathered."""
        surroundings = self._surroundings
        every_s = METERED_EVERY_S if surroundings.is_metered else EVERY_S
        self._declined_until = {pair: until for pair, until in self._declined_until.items() if now < until}
        by_site: defaultdict[SiteId, list[Referral]] = defaultdict(list)
        for (model, label), unsent in list(self._unsent.items()):
            flow = self._demand.of(model).flows.get(label) if model in surroundings.terms else None
            span_s = now - unsent.since
            if flow is not None and span_s < (every_s if unsent.requests >= REQUESTS_MIN else WAIT_S_MAX):
                continue
            del self._unsent[model, label]
            if flow is not None and (found := self._choose(model, label, flow, now)) is not None:
                site, saving_s = found
                flow.referred_on_at = now
                # Sums of other sites' figures may exceed what the wire allows.
                requests = min(unsent.requests, int(AMOUNT_MAX))
                span_s = min(span_s, AMOUNT_MAX)
                by_site[site].append(Referral(model, label, requests, span_s, saving_s, flow.is_late(now)))
        for site, referrals in by_site.items():
            for first in range(0, len(referrals), ROWS_MAX):
                self._emit(Send(site, DemandReferred(tuple(referrals[first : first + ROWS_MAX]))))

    def answered(self, site: SiteId, call: DemandReferred, reply: object, now: float) -> None:
        """Note which models a site has declined; a silent one has declined all."""
        for referral in call.referrals:
            if not isinstance(reply, ModelsDeclined) or referral.model in reply.models:
                self._declined_until[referral.model, site] = now + DECLINED_S + 2 * referral.span_s

    def _choose(self, model: str, label: Label, flow: Flow, now: float) -> tuple[SiteId, float] | None:
        """Return the site that should hear of these requests, and what its copy would save each."""
        surroundings = self._surroundings
        copy = self._cache.copies.get(model)
        is_own = (
            copy is not None and copy.stage in ("arriving", "ready") and surroundings.allows(label, surroundings.me)
        )
        if is_own:
            if not is_overloaded(flow, now):
                return None
            delay_s = flow.queue_s.value / 2
        elif (nearest := surroundings.nearest_copy(model, label)) is not None:
            delay_s = nearest.rtt_s
        else:
            return None  # the request itself has a site sought for it

        nearer = self._list_nearer(model, label, delay_s - max(FORWARD_S, NEARER_SHARE * delay_s))
        # All towers of a region choose the same hub, where their demand adds up.
        chosen = next((neighbor for neighbor in nearer if neighbor.is_higher_tier), None)
        if chosen is None and nearer and (is_own or not self._could_take(model, label, now)):
            chosen = nearer[0]
        return None if chosen is None else (chosen.site, delay_s - chosen.rtt_s)

    def _list_nearer(self, model: str, label: Label, rtt_s_max: float) -> list[Neighbor]:
        holders = self._surroundings.holders(model)
        return [
            neighbor
            for neighbor in self._surroundings.neighbors(model, label)
            if neighbor.rtt_s <= rtt_s_max
            and neighbor.site not in holders
            and (model, neighbor.site) not in self._declined_until
        ]

    def _could_take(self, model: str, label: Label, now: float) -> bool:
        surroundings = self._surroundings
        if surroundings.why_unable(model) or not surroundings.allows(label, surroundings.me):
            return False
        return not (self._cache.why_too_large(model) or self._cache.why_too_costly(model, now))
