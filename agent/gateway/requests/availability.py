"""Whether this site can get a model answered now, for balancers and clients that choose among sites.

It reads what the router knows, and asks the sites about a model without a copy. No model runs or loads, and nothing is
counted. A full queue does not make a site unavailable: its requests would fill the next site, until none is left.
"""

import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy
from agent.foundation.ids import SiteId
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.decisions.replicas import (
    UNREADY_S,
    find_refusal,
    has_replica,
    is_loaded_on_request,
    may_be_loaded,
)
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.routing.site_selection import WHOLE_SITE

WATCHED_SITES: Final = 3
VERDICT_S: Final = 2.0
"""Less than balancers wait for a check."""
LOOK_S: Final = 0.01


def why_out_of_service(state: SiteState) -> str:
    """Return why clients should leave this site, whatever they ask; empty if they need not.

    The other causes of ``SiteState.why_not_ready`` concern only its own workers, so it can still forward.
    """
    if state.shutdown.is_begun:
        return "the site is stopping"
    if state.usage.is_retired:
        return "the site is retired"
    return "the site is draining" if state.view.is_draining else ""


def can_get_answer(state: SiteState, routing: RoutingRequest, application: str, now_s: float) -> bool:
    """Return whether the router has a site for the request that is not known to fail it."""
    key = routing.model.key
    is_failing = state.health.detection.is_failing

    def fails_at(site: SiteId) -> bool:
        return is_failing((site, key), now_s, application) or state.site_latency.engine_rest_s(site, key, now_s) > 0

    if _lacks_code(state, routing):
        return False
    if not state.eligibility(routing).removed and not fails_at(state.view.site):
        return True
    if state.audit_fault:
        return False
    if routing.model.follows_demand and not has_replica(state, routing, now_s):
        if may_be_loaded(state, routing):
            state.demand.note_check(state.demand.flow_of(routing), now_s)
        return is_loaded_on_request(state, routing, now_s)
    # A site without requests has only the word of the others. The router would pass over the same sites in time.
    trusted = _without_failing_sites(state, routing)
    usable = [
        candidate.remote
        for candidate, _ in state.router.candidates(trusted, {}, now_s, application=application)
        if candidate.remote is not None
        and not state.checks.obstacle(candidate.remote)
        and not is_failing((candidate.site, WHOLE_SITE), now_s)
        and not fails_at(candidate.site)
    ]
    for remote in usable[:WATCHED_SITES]:  # or a site without requests would not notice that it is cut off
        state.checks.rely_on(remote, now_s)
    return bool(usable)


def _lacks_code(state: SiteState, routing: RoutingRequest) -> bool:
    local = state.local(routing.model.key)
    return local is not None and local.lacks_code


def _without_failing_sites(state: SiteState, routing: RoutingRequest) -> RoutingRequest:
    key = routing.model.key
    failing = {remote.site for remote in state.router.serving(key) if remote.says_failing(key)}
    return replace(routing, excluded=routing.excluded | failing)


def name_answering_version(state: SiteState, routing: RoutingRequest, *, is_default: bool) -> str:
    """Return ``NAME:VERSION`` for an available model. A load that fails gives its requests to the former version.

    Raises:
        Busy: the request names the very version that cannot be loaded.
    """
    model = routing.model
    former = state.view.known.get(model.former_key)
    if former is None or has_replica(state, routing, monotonic_s()):
        return f"{model.name}:{model.version}"
    if is_default:
        return f"{model.name}:{former.version}"
    raise Busy(
        f"site {state.view.name} cannot get model {model.name!r} answered by version {model.version}",
        why="its last load has failed",
        mend=f"atoll model status {model.name} says where",
    )


async def wait_for_verdicts(state: SiteState, routings: Sequence[RoutingRequest]) -> None:
    """Have the sites asked about models without a copy, unless that was done lately. Their verdict comes in moments."""
    give_up_at = monotonic_s() + VERDICT_S
    for routing in routings:
        if not routing.model.follows_demand or has_replica(state, routing, monotonic_s()):
            return
        if not may_be_loaded(state, routing):
            continue
        flow = state.demand.flow_of(routing)
        state.demand.note_check(flow, monotonic_s())
        while state.demand.decided_at.get(flow, -math.inf) < monotonic_s() - UNREADY_S:
            if monotonic_s() > give_up_at or has_replica(state, routing, monotonic_s()):
                return
            await asyncio.sleep(LOOK_S)
        if is_loaded_on_request(state, routing, monotonic_s()):
            return


def first_available(
    state: SiteState, routings: Sequence[RoutingRequest], application: str, now_s: float
) -> RoutingRequest:
    """Return the first of the routings to a model and to its fallbacks that would be answered.

    Raises:
        Busy: none would, or clients should leave this site.
    """
    requested = routings[0]
    why = why_out_of_service(state)
    if not why:
        for routing in routings:
            if can_get_answer(state, routing, application, now_s):
                return routing
        why = _explain(state, requested, now_s)
    raise Busy(
        f"site {state.view.name} cannot get model {requested.model.name!r} answered now",
        why=why,
        mend="ask another site",
    )


def _explain(state: SiteState, routing: RoutingRequest, now_s: float) -> str:
    if _lacks_code(state, routing):
        return f"no site runs the code of its job; atoll model status {routing.model.name} says why"
    if state.audit_fault:
        return f"it cannot forward requests: {state.audit_fault}"
    if not state.eligibility(routing).removed or state.router.can_answer(routing, now_s):
        return "its recent requests have failed at every site that may answer"
    if reason := find_refusal(state, routing, now_s):
        return f"no site can take it: {reason}"
    error = state.router.no_site_error(routing, is_worker_up=state.is_up(routing.model.key))
    return error.why or error.what
