"""Says when a request that this site could answer should go to another one first."""

from agent.logic.routing.decisions.routing_context import Request, RoutingContext
from agent.logic.routing.score import Prediction, predict
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest
from agent.logic.routing.site_selection import is_text_better_away
from agent.logic.serving.run_times import size_class


def rank_sites(
    request: Request, routing: RoutingRequest, situation: RoutingContext, now: float, *, is_retry: bool = False
) -> list[tuple[Eligibility, Prediction]]:
    """Return the best few other sites that ``routing`` allows, the best first."""
    size = None  # the time of an answer in pieces says nothing about the size of its request
    if not (request.is_stream or request.wants_last_only):
        size = size_class(len(request.body), request.header)
    return situation.router.candidates(routing, situation.under_way, now, size, request.application, is_retry=is_retry)


def is_ejected_here(request: Request, situation: RoutingContext, now: float) -> bool:
    """Whether the model keeps failing at this site, and works at another."""
    latency, view = situation.router.latency, situation.router.view
    key = request.routing.model.key
    if (model := view.local.get(key)) is not None and model.is_counted:
        return False  # its rollout must see the failures
    if not latency.rest_s(view.site, now, key, request.application):
        return False
    others = rank_sites(request, request.routing, situation, now)
    return any(not latency.rest_s(site.site, now, key, request.application) for site, _ in others)


def is_faster_elsewhere(request: Request, local: Eligibility, situation: RoutingContext, now: float) -> bool:
    """Whether another site would answer clearly sooner than this one."""
    routing, router = request.routing, situation.router
    key = routing.model.key
    if router.view.is_draining:  # any site is better then, unless it is failing or its link costs money
        return any(
            site.remote and not site.remote.is_metered and router.latency.is_trusted(site.site, now, key)
            for site, _ in router.candidates(routing, situation.under_way, now)[:1]
        )
    times = situation.predict_here(routing, local, size_class(len(request.body), request.header))
    if times is None:
        return False
    local, wait_ms = times
    home = predict(local, local_wait_ms=wait_ms, in_flight=0)
    if routing.text is not None:  # generating a text may take long, so forwarding can pay even if this site is idle
        best = _best_other_site(request, situation, now)
        return best is not None and is_text_better_away((local, home), best)
    if router.latency.stays_home(key, home.total_ms):
        return False
    best = _best_other_site(request, situation, now) if wait_ms else None
    return router.latency.is_better_away(key, home.total_ms, None if best is None else best[1].total_ms)


def may_take_extra(site: Eligibility, request: Request, situation: RoutingContext, now: float) -> bool:
    """Whether a site may get a request that would be answered without it."""
    assert site.remote is not None
    latency = situation.router.latency
    if site.remote.pays_for_traffic or latency.rest_s(site.site, now, request.routing.model.key, request.application):
        return False
    return latency.is_trusted(site.site, now)


def _best_other_site(request: Request, situation: RoutingContext, now: float) -> tuple[Eligibility, Prediction] | None:
    found = rank_sites(request, request.routing, situation, now)
    return found[0] if found and may_take_extra(found[0][0], request, situation, now) else None
