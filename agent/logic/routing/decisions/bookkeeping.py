"""Writes a started attempt into the log, and charges it to the budgets. The gateway and the simulator both do so."""

from agent.logic.routing.decisions.attempt_log import Attempt, AttemptLog, Forward, Reason, Start, TryModel
from agent.logic.routing.decisions.routing_context import Request, RoutingContext


def record(request: Request, log: AttemptLog, situation: RoutingContext, step: Start, now: float) -> Attempt:
    """Return the new entry of the log."""
    target, reason, earlier = step.target, step.reason, log.attempts
    attempt = Attempt(target, reason, now)
    if earlier:
        attempt.earlier = tuple(former.health for former in earlier if former.health is not None)
    if isinstance(target, Forward):
        if not (earlier and any(isinstance(former.target, Forward) for former in earlier)):
            situation.retries.deposit()
            situation.hedges.deposit()
        if request.routing.text is not None:
            situation.router.forwarding(request.routing, (target.site, *target.others), now)
    if reason is not Reason.NEXT:
        _charge(log, situation, step, now)
    earlier.append(attempt)
    return attempt


def _charge(log: AttemptLog, situation: RoutingContext, step: Start, now: float) -> None:
    if step.reason is Reason.RETRY:
        situation.retries.withdraw()
    elif step.reason is Reason.HEDGE:
        situation.hedges.withdraw()
    elif step.reason is Reason.HUNG and step.stops is not None and isinstance(step.stops.target, TryModel):
        _check_first_choice(step.stops.target, situation, now)
    elif step.reason is Reason.HUNG:
        running = [attempt.health for attempt in log.attempts if attempt.verdict is None and attempt.health]
        if running:
            situation.router.latency.health.note_hedge(running[-1].host, now)


def _check_first_choice(silent: TryModel, situation: RoutingContext, now: float) -> None:
    """A health check of the site that has probably had the request spares further requests the wait."""
    router = situation.router
    for site, _ in router.candidates(silent.routing, {}, now)[:1]:
        if site.remote is not None:
            router.checks.connect_failed(site.remote, now)
