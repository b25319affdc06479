"""The one function that decides what to do next with a request."""

from agent.logic.routing.decisions.attempt_log import AttemptLog, InternalCallPlan, Step
from agent.logic.routing.decisions.fallback_rules import choose_model
from agent.logic.routing.decisions.internal_call_rules import choose_loading_call, choose_lookup
from agent.logic.routing.decisions.routing_context import Request, RoutingContext
from agent.logic.routing.decisions.site_rules import choose_site


def choose(request: Request, log: AttemptLog, situation: RoutingContext, now: float) -> Step:
    """Return the next step. Ask at the start, when an attempt ends or has a piece, and at each step's ``look_at``.

    It does no I/O, and changes neither the request, nor the log, nor any budget. ``bookkeeping.record`` does the latter
    two for each step that is carried out.

    Raises:
        NotFound: the model has left the catalog.
    """
    if log.models is not None:
        return choose_model(request, log, log.models, situation, now)
    if log.errand is None:
        return choose_site(request, log, situation, now)
    if log.errand is InternalCallPlan.LOOKUP:
        return choose_lookup(request, log.attempts, situation, now)
    return choose_loading_call(request, log.attempts, now)
