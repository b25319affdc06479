"""Says whether a model has a replica that may answer a request, or would get one.

The gateway only says that a request waits. The control process finds a site (the feature ``demand``), and
the view shows when that one is ready.
"""

from dataclasses import replace
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.routing.decisions.routing_context import RoutingContext
from agent.logic.routing.site_eligibility import HOPS_MAX, RoutingRequest, evaluate_local, is_allowed_in
from agent.wire.placement_messages import NoHostFound

UNREADY_S: Final = 15.0
"""For so long after a refusal, the model does not count as ready."""


def is_ready(situation: RoutingContext, routing: RoutingRequest, now: float) -> bool:
    """Whether any site can answer a request now, or would load the model for it."""
    local = evaluate_local(situation.router.view, routing, is_worker_up=situation.is_up(routing.model.key))
    if not local.removed:
        return True
    return situation.router.can_answer(routing, now) or is_loaded_on_request(situation, routing, now)


def has_replica(situation: RoutingContext, routing: RoutingRequest, now: float) -> bool:
    """Whether a site can answer now; the one that has forwarded the request counts."""
    if routing.excluded != (throttled := situation.demand.list_throttled(now)):
        routing = replace(routing, excluded=throttled)
    return not situation.eligibility(routing).removed or situation.router.can_answer(routing, now)


def may_be_loaded(situation: RoutingContext, routing: RoutingRequest) -> bool:
    """Whether a running site may take the model and answer the request."""
    view = situation.router.view
    known = view.known.get(routing.model.key)
    if known is None or not known.loads_in or routing.hops >= HOPS_MAX or situation.is_stopping:
        return False
    places = {view.jurisdiction} & {*known.loads_in} if routing.stays_here else known.loads_in
    return any(is_allowed_in(view, place, routing) for place in places)


def is_loaded_on_request(situation: RoutingContext, routing: RoutingRequest, now: float) -> bool:
    """Whether a request would have the model loaded, as far as is known without asking any site."""
    return may_be_loaded(situation, routing) and not find_refusal(situation, routing, now)


def find_refusal(situation: RoutingContext, routing: RoutingRequest, now: float) -> str:
    """Return why the sites have lately refused the model; empty if they have not."""
    refusal = refusal_since(situation, routing, now - UNREADY_S)
    if refusal is not None and refusal.is_final:
        return refusal.reason
    return f"atoll model status {routing.model.name} says why" if routing.model.is_unplaced else ""


def refusal_since(situation: RoutingContext, routing: RoutingRequest, since: float) -> NoHostFound | None:
    """Return the last word that no site takes the model, unless it is older."""
    refusal, at = situation.demand.refusals.get(situation.demand.flow_of(routing), (None, since))
    return refusal if at >= since else None


def list_holders(situation: RoutingContext, routing: RoutingRequest) -> frozenset[SiteId]:
    """Return the sites that have a replica."""
    others = frozenset(remote.site for remote in situation.router.serving(routing.model.key))
    return others if situation.eligibility(routing).removed else others | {situation.router.view.site}
