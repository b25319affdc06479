"""Routes requests whose model the site itself has chosen: calls between models, its own calls, and fallbacks."""

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Refused
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.policy_residency_labels import RequestOrigin, applicable_policies, policy_labels, require_label
from agent.logic.routing.site_eligibility import RoutingRequest, resolve


def routing_of_call(
    state: SiteState, model: str, origin: RequestOrigin, residency: tuple[str, ...], *, is_data: bool, stays_here: bool
) -> RoutingRequest:
    """Find the model ``NAME`` or ``NAME:VERSION``, and the limits on where a call of it may be answered."""
    name, _, version = model.partition(":")
    view = state.view
    known = resolve(view, name, version or None)
    policies = applicable_policies(view.policies, view.groups, name, origin, view.list_bases(name))
    routing = RoutingRequest(known, residency, bounds=policy_labels(policies), origin=origin, stays_here=stays_here)
    if name in view.on_trial and name not in view.stand_ins and not version and is_data:
        routing = state.router.with_version_on_trial(routing, monotonic_s())
    elif view.stand_ins and not version:
        routing = state.router.with_stand_in(routing, monotonic_s())
    if is_data and stays_here and routing.model.kind.needs_upstream:
        raise Refused(f"model {name!r} runs on an upstream server", why="this request may not leave the site")
    if is_data and not stays_here:
        require_label(policies, residency)
    return routing
