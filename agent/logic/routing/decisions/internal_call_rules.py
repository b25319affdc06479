"""Repeats the calls that a site makes for itself. They are few and no application's, so they cost no budget."""

from typing import Final

from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    CallModel,
    Deliver,
    Fail,
    LookUp,
    Start,
    Step,
    Verdict,
    Wait,
)
from agent.logic.routing.decisions.routing_context import Request, RoutingContext
from agent.logic.routing.decisions.site_rules import no_site_error

LOOKUP_SITES_MAX: Final = 3
"""Sites that are asked for a model's metadata. Each silent one keeps a client waiting for seconds."""
CALL_EVERY_S: Final = 0.25
"""Time from one call of code that is being loaded to the next."""


def choose_lookup(request: Request, attempts: list[Attempt], situation: RoutingContext, now: float) -> Step:
    """Ask the best site that serves the model for its metadata, and the next one if that cannot be reached."""
    if attempts and attempts[-1].verdict is None:
        return Wait()
    if attempts and (attempts[-1].verdict is not Verdict.UNREACHED or len(attempts) >= LOOKUP_SITES_MAX):
        return Deliver(attempts[-1])
    asked = {attempt.target.site.site for attempt in attempts if isinstance(attempt.target, LookUp)}
    for site, _ in situation.router.candidates(request.routing, situation.under_way, now):
        if site.site not in asked:
            return Start(LookUp(site))
    return Deliver(attempts[-1]) if attempts else Fail(no_site_error(request.routing, situation))


def choose_loading_call(request: Request, attempts: list[Attempt], now: float) -> Step:
    """Repeat a call until its deadline while no site takes it, because the called model may still be loading too."""
    if not attempts:
        return Start(CallModel())
    last = attempts[-1]
    if last.verdict is None:
        return Wait()
    again_at = max(now, last.started_at + CALL_EVERY_S)
    if last.verdict is not Verdict.BUSY or again_at + CALL_EVERY_S > request.deadline:
        return Deliver(last)
    return Wait(again_at) if now < again_at else Start(CallModel())
