"""Lets a request wait for a model that follows demand and has no copy which may answer it.

The gateway only says that a request waits. The control process finds a site (``agent.placement.searches``), and the
view shows when that one is ready.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, TypeVar

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.ids import SiteId
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.request_outcomes import Declined
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.replaced_version import GoneThere, is_gone_there
from agent.routing.site_eligibility import HOPS_MAX, RoutingRequest, is_allowed_in, resolve
from agent.serving.error_responses import DeadlineExceeded
from agent.wire.placement_messages import NoHostFound

WAITING_MAX: Final = 768
WAITING_PER_MODEL_MAX: Final = 512
"""Each request holds a connection, and other models need some too."""
LOOK_S: Final = 0.25
"""Workers and health checks change without a new view."""
NEWS_S: Final = 3.0
"""Time for the news that a site has died or has given up its copy."""
CHECKS_S_MAX: Final = 20.0
"""Time for the health checks of a silent site: one for each of a few open connections, and one for a new connection."""
REFUSED_AT_ONCE_S: Final = 1.0
"""For so long after a refusal, further requests get it too, instead of having all sites asked again."""
LINE_SHARE: Final = 0.8
"""Of the time that is left after the load, a request may spend this share behind others that have waited too."""
UNREADY_S: Final = 15.0
"""For so long after a refusal, the model does not count as ready."""

_Response = TypeVar("_Response")


def has_copy(state: SiteState, routing: RoutingRequest) -> bool:
    """Whether a site can answer now; the one that has forwarded the request counts."""
    now_s = monotonic_s()
    if routing.excluded != (throttled := state.demand.list_throttled(now_s)):
        routing = replace(routing, excluded=throttled)
    return not state.eligibility(routing).removed or state.router.can_answer(routing, now_s)


def may_be_loaded(state: SiteState, routing: RoutingRequest) -> bool:
    """Whether a running site may take the model and answer the request."""
    view = state.view
    known = view.known.get(routing.model.key)
    if known is None or not known.loads_in or routing.hops >= HOPS_MAX or state.shutdown.is_begun:
        return False
    places = {view.jurisdiction} & {*known.loads_in} if routing.stays_here else known.loads_in
    return any(is_allowed_in(view, place, routing) for place in places)


def is_loaded_on_request(state: SiteState, routing: RoutingRequest) -> bool:
    """Whether a request would have the model loaded, as far as is known without asking any site."""
    return may_be_loaded(state, routing) and not find_refusal(state, routing)


def find_refusal(state: SiteState, routing: RoutingRequest) -> str:
    """Return why the sites have lately refused the model; empty if they have not."""
    refusal = _refusal_since(state, routing, monotonic_s() - UNREADY_S)
    if refusal is not None and refusal.is_final:
        return refusal.reason
    return f"atoll model status {routing.model.name} says why" if routing.model.is_unplaced else ""


async def with_copy(
    state: SiteState, request: InferenceRequest, attempt: Callable[[InferenceRequest], Awaitable[_Response]]
) -> _Response:
    """Call ``attempt`` once the model has a copy, and again if the site with the last one has died or is hot."""
    header, body = request.header, request.body
    may_lose_copy = True
    while True:  # each further turn waits for a copy, which ends at the deadline
        request.header, request.body = header, body  # an attempt may convert them
        has_waited = not has_copy(state, request.routing) and may_be_loaded(state, request.routing)
        if has_waited:
            await _wait_for_copy(state, request)
        attempts = len(request.attempts)
        try:
            return await _attempt_in_turn(state, request, attempt) if has_waited else await attempt(request)
        except (GoneThere, Unreachable, Busy) as error:  # not raised for one that must not run twice, and may have run
            if _are_copies_throttled(state, request.routing):
                continue
            if isinstance(error, Busy) or not (may_lose_copy and await _has_lost_last_copy(state, request, error)):
                raise
            may_lose_copy = len(request.attempts) == attempts  # a request that a site has got may be what kills them


async def _attempt_in_turn(
    state: SiteState, request: InferenceRequest, attempt: Callable[[InferenceRequest], Awaitable[_Response]]
) -> _Response:
    async with state.demand.release.turn(request.model.name, LINE_SHARE * (request.deadline - monotonic_s())):
        return await attempt(request)


def _are_copies_throttled(state: SiteState, routing: RoutingRequest) -> bool:
    """Whether only sites that take no requests of others have a copy, and another site may load one."""
    if routing.hops or has_copy(state, routing) or not may_be_loaded(state, routing):
        return False
    return state.router.can_answer(routing, monotonic_s())


async def _wait_for_copy(state: SiteState, request: InferenceRequest) -> None:
    """Return when a site can answer, or waiting cannot help; ``request.model`` may then be a new default version.

    Raises:
        Busy: no site takes the model, or too many requests wait.
        DeadlineExceeded: it is not loaded in time.
    """
    demand = state.demand
    flow = demand.flow_of(request.routing)
    name = request.model.name
    if demand.waiting[flow] >= WAITING_PER_MODEL_MAX or demand.waiting.total() >= WAITING_MAX:
        raise Busy(f"model {name!r} is being loaded", why="too many requests wait for models", mend="try again later")
    since = monotonic_s() - REFUSED_AT_ONCE_S
    _check_hope(state, request, since)
    demand.begin_waiting(flow)
    try:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(LOOK_S, request.deadline - monotonic_s())):
                    await demand.changed.wait()
            if request.is_default:
                request.routing = replace(request.routing, model=resolve(state.view, name, None))
            if has_copy(state, request.routing) or not may_be_loaded(state, request.routing):
                return
            _check_hope(state, request, since)
    finally:
        demand.end_waiting(flow)


async def _has_lost_last_copy(state: SiteState, request: InferenceRequest, error: AtollError) -> bool:
    """Whether the asked site had the only copy, and has died or given it up; the view shows that in a moment."""
    is_gone = is_gone_there(error)
    if (
        (isinstance(error, Declined) and not is_gone)
        or request.routing.hops
        or not may_be_loaded(state, request.routing)
    ):
        return False
    failed_at = monotonic_s()
    holders = _list_holders(state, request.routing)
    # The successor may be ready at the same moment at which the loss shows.
    while has_copy(state, request.routing) and _list_holders(state, request.routing) <= holders:
        is_replaced = request.is_default and resolve(state.view, request.model.name, None).key != request.model.key
        awaits_check = any(map(state.checks.is_in_doubt, state.router.serving(request.model.key)))
        until = min(failed_at + (CHECKS_S_MAX if awaits_check else NEWS_S), request.deadline - LOOK_S)
        if monotonic_s() >= until or is_replaced:
            return False
        if is_gone:
            state.demand.note_miss(state.demand.flow_of(request.routing))
        await asyncio.sleep(LOOK_S)
    return True


def _list_holders(state: SiteState, routing: RoutingRequest) -> set[SiteId]:
    others = {remote.site for remote in state.router.serving(routing.model.key)}
    return others if state.eligibility(routing).removed else others | {state.view.site}


def _check_hope(state: SiteState, request: InferenceRequest, since: float) -> None:
    name = request.model.name
    refusal = _refusal_since(state, request.routing, since)
    if refusal is not None and refusal.is_final:
        mend = f"try again later; atoll model status {name} shows what the sites lack"
        raise Busy(f"no site can take model {name!r}", why=refusal.reason, mend=mend)
    if monotonic_s() >= request.deadline:
        raise _late_error(name, _refusal_since(state, request.routing, monotonic_s() - 3 * REFUSED_AT_ONCE_S))


def _late_error(model: str, refusal: NoHostFound | None) -> AtollError:
    return DeadlineExceeded(
        f"model {model!r} was not loaded before the request's deadline",
        why="it had no copy, and the load goes on" if refusal is None else refusal.reason,
        mend="ask again; with replicas_min = 1, a copy is always ready",
    )


def _refusal_since(state: SiteState, routing: RoutingRequest, since: float) -> NoHostFound | None:
    refusal, at = state.demand.refusals.get(state.demand.flow_of(routing), (None, since))
    return refusal if at >= since else None
