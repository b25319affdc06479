"""Chooses the sites for a request to one model version.

The order: another site if that is clearly faster, or if the model keeps failing here; this site if its queue is short;
other sites; and this site's queue, as long as the deadline allows. If the only site with the model is restarting, the
request waits for it.

Inference is idempotent, so a second site may get a request: after a failure, within the retry budget, and while the
first is late, within the hedge budget (Dean and Barroso 2013, "The tail at scale"). The budgets keep repetitions from
adding to an overload. A site that is unreachable, fails or hangs is not overloaded, so leaving it costs no budget.

Only the sites that the request's labels allow are candidates.
"""

from dataclasses import replace
from typing import Final

from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.read_only_dataclass import copy_with
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    AttemptLog,
    Awaited,
    Deliver,
    Fail,
    Forward,
    Hold,
    Reason,
    RunHere,
    Start,
    Step,
    Verdict,
    Wait,
)
from agent.logic.routing.decisions.first_site import is_ejected_here, is_faster_elsewhere, may_take_extra, rank_sites
from agent.logic.routing.decisions.lateness import is_suspected, seems_hung
from agent.logic.routing.decisions.routing_context import (
    HELD_BACK_S_MAX,
    Request,
    RoutingContext,
    extended_deadline,
    may_repeat,
)
from agent.logic.routing.site_eligibility import THROTTLED_S, Eligibility, RoutingRequest
from agent.logic.serving.error_responses import deadline_exceeded

ATTEMPTS_MAX: Final = 3
"""Sites that may work on one request; more would only add load to an overloaded cluster."""
SITES_MAX: Final = 12
"""Sites tried for one request, including those that could not be reached."""
HELD_MAX: Final = 256
"""Requests that wait for a restarting site; more would take the connections that other models need."""
LOOK_S: Final = 0.25
"""How often a waiting request is checked: health changes without any event of its own."""

_MAY_HAVE_RUN: Final = (Verdict.DECLINED, Verdict.BROKEN, Verdict.MOVED, Verdict.FAILED)
_WORKER_GONE: Final = (Verdict.WORKER_LOST, Verdict.WORKER_CHANGED)
_TURNED_AWAY: Final = (Verdict.DECLINED, Verdict.REFUSED, Verdict.GONE, Verdict.LINK_FULL)
_QUEUE_HERE: Final = Start(RunHere(may_queue=True))
_TRY_HERE: Final = Start(RunHere(may_queue=False))


def choose_site(request: Request, log: AttemptLog, situation: RoutingContext, now: float) -> Step:
    """As ``choose``, for a log of sites."""
    attempts = log.attempts
    if not attempts:
        return _begin(request, situation, now)
    if attempts[-1].verdict is Verdict.ANSWERED:
        return Deliver(attempts[-1])
    running = [attempt for attempt in attempts if attempt.verdict is None]
    if (winner := _find_winner(request, attempts, running, situation, now)) is not None:
        return Deliver(winner)
    if not running:
        return _try_next(request, attempts, situation, now)
    if isinstance(running[-1].target, Hold):
        return _end_hold(request, attempts, situation, now)
    return _watch(request, log, running, situation, now)


def attempt_deadline(request: Request, attempts: list[Attempt], now: float, *, is_forward: bool) -> float:
    """Return the deadline of an attempt that starts now. A site that takes over a text begins anew."""
    if not request.text_until:
        return request.deadline
    if (is_forward and request.wants_last_only) or any(attempt.piece_at for attempt in attempts):
        return extended_deadline(request.deadline, request.text_until, now)
    return request.deadline


def no_site_error(routing: RoutingRequest, situation: RoutingContext) -> AtollError:
    """Return the error that says why no site can answer."""
    error = situation.router.no_site_error(routing, is_worker_up=situation.is_up(routing.model.key))
    if situation.router.view.refuses_all and isinstance(error, Unreachable):
        return Busy(error.what, why=error.why, mend=error.mend, retry_after_s=THROTTLED_S)
    return error


# --- the first attempt ---------------------------------------------------------------------------
def _begin(request: Request, situation: RoutingContext, now: float) -> Step:
    routing, router = request.routing, situation.router
    local = situation.eligibility(routing)
    if local.removed:
        return _try_next(request, [], situation, now)
    if routing.stays_here or not router.is_served_elsewhere(routing.model.key) or _is_too_large(request, situation):
        return _QUEUE_HERE if request.is_patient else _TRY_HERE
    if routing.hops:  # its first site has compared the sites already
        return _TRY_HERE

    is_ejected = bool(router.latency.health.troubled) and is_ejected_here(request, situation, now)
    if is_ejected or is_faster_elsewhere(request, local, situation, now):
        sites = _list_untried(request, [], situation, now, spares_metered=not is_ejected)
        if sites:
            reason = Reason.EJECTED if is_ejected else Reason.FASTER
            return _forward(request, sites, situation, now, reason, may_queue=is_ejected)
    return Start(_TRY_HERE.target, look_at=now + LOOK_S) if may_repeat(request) else _TRY_HERE


def _is_too_large(request: Request, situation: RoutingContext) -> bool:
    """The code of a model may send a larger body to another model than any site accepts, but only at this site."""
    return len(request.body) > situation.request_bytes_max


# --- while attempts run --------------------------------------------------------------------------
def _find_winner(
    request: Request, attempts: list[Attempt], running: list[Attempt], situation: RoutingContext, now: float
) -> Attempt | None:
    """Return the attempt whose result or pieces the caller gets, if that is decided."""
    for attempt in attempts:
        if attempt.verdict is Verdict.ANSWERED:
            return attempt
    for attempt in running:
        if attempt.is_offering and attempt.has_content:
            return attempt
    if len(running) == 1 and running[0].is_offering:
        is_held_too_long = now >= running[0].started_at + HELD_BACK_S_MAX
        if is_held_too_long or not _has_alternative(request, running[0], situation):
            return running[0]
    # A later attempt's error does not end an earlier one, which may still answer.
    for attempt in attempts:
        if attempt.verdict is None:
            break
        if attempt.verdict is Verdict.REJECTED or (attempt.verdict is Verdict.FAILED and not may_repeat(request)):
            return attempt
    return None


def _has_alternative(request: Request, attempt: Attempt, situation: RoutingContext) -> bool:
    if not may_repeat(request):
        return False
    if isinstance(attempt.target, Forward):
        return bool(attempt.target.others) or not situation.eligibility(request.routing).removed
    return situation.router.can_answer(request.routing, attempt.started_at)


def _watch(request: Request, log: AttemptLog, running: list[Attempt], situation: RoutingContext, now: float) -> Step:
    """Start a further attempt if the latest one is late, and stop one that another has made needless."""
    attempts, latest = log.attempts, running[-1]
    if request.idempotency_key is not None or any(attempt.verdict is Verdict.FATAL for attempt in attempts):
        return Wait()
    writing = next((attempt for attempt in running if attempt.has_content), None)
    if writing is not None and len(running) > 1 and not is_suspected(writing, situation, now):
        return Wait(now, stops=next(attempt for attempt in running if attempt is not writing))

    hedge_at = latest.target.hedge_at if isinstance(latest.target, Forward) else NEVER
    reason = None
    if is_suspected(latest, situation, now):
        reason = Reason.SUSPECTED
    elif writing is not None:
        pass  # a second generation would only write the same answer again
    elif latest is not attempts[-1] and attempts[-1].reason in (Reason.HUNG, Reason.FAILOVER):
        reason = Reason.FAILOVER  # the site that was to take over has failed
    elif seems_hung(request, latest, situation, now):
        reason = Reason.HUNG
    elif log.chosen_at < hedge_at <= now and len(attempts) == 1 + attempts.index(latest):
        reason = Reason.HEDGE

    step = None if reason is None else _hedge(request, attempts, latest, situation, now, reason)
    return step or Wait(min(now + LOOK_S, hedge_at if hedge_at > now else NEVER))


def _hedge(
    request: Request, attempts: list[Attempt], latest: Attempt, situation: RoutingContext, now: float, reason: Reason
) -> Step | None:
    """Return the step that gives the request to a second site; None if there is none."""
    is_open_here = _is_open_here(request, attempts, situation)
    if is_open_here and may_repeat(request) and reason is not Reason.HEDGE:
        return Start(_run_here(attempts, may_queue=True), reason, now + LOOK_S)
    forwards = _list_forwards(_since_hold(attempts))
    if len(forwards) >= (SITES_MAX if reason is Reason.SUSPECTED else ATTEMPTS_MAX):
        return None
    is_late_here = isinstance(latest.target, RunHere)
    sites = _list_untried(request, attempts, situation, now, spares_metered=is_late_here or is_open_here)
    if not sites or not (
        is_late_here or reason is Reason.SUSPECTED or may_take_extra(sites[0], request, situation, now)
    ):
        return None
    if reason is Reason.HEDGE and not situation.hedges.has_token:
        return Wait(now + LOOK_S, refused=Reason.HEDGE)
    may_queue = latest.target.may_queue if isinstance(latest.target, Forward) else request.is_patient
    return _forward(request, sites, situation, now, reason, may_queue=may_queue)


# --- when nothing runs ---------------------------------------------------------------------------
def _try_next(request: Request, attempts: list[Attempt], situation: RoutingContext, now: float) -> Step:
    for attempt in attempts:
        if attempt.verdict is Verdict.FATAL:
            return Deliver(attempt)
    recent = _since_hold(attempts)
    if recent and (step := _try_again(request, recent, situation, now)) is not None:
        return step

    is_open_here = bool(attempts) and _is_open_here(request, attempts, situation)
    forward = _try_other_site(request, attempts, situation, now, is_open_here=is_open_here)
    if isinstance(forward, Start | Fail):
        return forward
    if is_open_here:
        look_at = now + LOOK_S if may_repeat(request) else NEVER
        return Start(_run_here(attempts, may_queue=request.is_patient), look_at=look_at, refused=forward)
    return replace(_hold_or_give_up(request, attempts, situation, now), refused=forward)


def _try_again(request: Request, recent: list[Attempt], situation: RoutingContext, now: float) -> Step | None:
    """Return the step that asks the same site again, because its worker or its address has changed."""
    last = recent[-1]
    look_at = now + LOOK_S if may_repeat(request) else NEVER
    if isinstance(last.target, RunHere) and last.verdict in _WORKER_GONE:
        if now >= attempt_deadline(request, recent, now, is_forward=False):
            return Fail(deadline_exceeded())
        reason = Reason.RERUN if last.verdict is Verdict.WORKER_LOST else Reason.NEXT
        return Start(_run_here(recent, may_queue=last.target.may_queue), reason, look_at)
    if isinstance(last.target, Forward) and last.verdict is Verdict.MOVED:
        site = last.target.site.site
        is_first_move = sum(forward.site.site == site for forward in _list_forwards(recent)) == 1
        # The site may have moved to another jurisdiction.
        if is_first_move and (moved := situation.router.eligible_site(request.routing, site)) is not None:
            return Start(Forward(moved, last.target.may_queue, last.target.others), look_at=look_at)
    return None


def _try_other_site(
    request: Request, attempts: list[Attempt], situation: RoutingContext, now: float, *, is_open_here: bool
) -> Start | Fail | Reason | None:
    """Return the step that forwards the request; ``Reason.RETRY`` if only the budget forbids it, otherwise None."""
    recent = _since_hold(attempts)
    if recent and not _may_try_further_site(request, recent, situation):
        return None
    keeps_option = is_open_here and attempts[0].reason is not Reason.EJECTED
    # If this site or the one before can still answer, no metered site has to.
    spares_metered = keeps_option or (bool(attempts) and not request.is_patient)
    sites = _list_untried(request, attempts, situation, now, spares_metered=spares_metered)
    if not sites and not _list_forwards(recent) and situation.is_stopping:
        # Two restarting sites must not hold requests for each other: neither stops before its requests end.
        sites = [site for site in [situation.router.stopping_server(request.routing)] if site is not None]
    if not sites:
        return None
    if now >= attempt_deadline(request, attempts, now, is_forward=True):
        return Fail(deadline_exceeded())
    reason = _reason_after(recent[-1]) if recent else Reason.NEXT
    if reason is Reason.RETRY and not situation.retries.has_token:
        return reason
    return _forward(request, sites, situation, now, reason, may_queue=request.is_patient and not keeps_option)


def _may_try_further_site(request: Request, recent: list[Attempt], situation: RoutingContext) -> bool:
    forwards = _list_forwards(recent)
    if len(forwards) >= SITES_MAX:
        return False
    worked = 0
    for attempt in reversed(recent):
        worked += attempt.verdict in _MAY_HAVE_RUN
        if isinstance(attempt.target, RunHere):
            if _is_too_large(request, situation):
                return False
            is_full_everywhere = attempt is recent[-1] and bool(forwards) and attempt.verdict is not Verdict.FAILED
            if is_full_everywhere and not situation.router.has_metered_server(request.routing.model.key):
                return False
            break
    return worked < ATTEMPTS_MAX


def _reason_after(failed: Attempt) -> Reason:
    has_failed = failed.verdict is Verdict.FAILED or (failed.health is not None and bool(failed.health.failure))
    if has_failed:
        return Reason.FAILOVER
    if isinstance(failed.target, RunHere):
        return Reason.NEXT
    return Reason.RETRY if failed.verdict in _MAY_HAVE_RUN else Reason.FAILOVER


def _hold_or_give_up(request: Request, attempts: list[Attempt], situation: RoutingContext, now: float) -> Step:
    recent = _since_hold(attempts)
    # This site's own result tells the caller more than another site's.
    ended = [attempt for attempt in reversed(recent) if attempt.verdict is not Verdict.CANCELLED]
    ended.sort(key=lambda attempt: not isinstance(attempt.target, RunHere))
    failed = [attempt for attempt in ended if attempt.verdict is Verdict.FAILED]
    if failed:
        return Deliver(failed[0] if isinstance(failed[0].target, RunHere) else failed[-1])
    last = next((attempt for attempt in ended if isinstance(attempt.target, Forward)), None)
    is_held = bool(attempts) and attempts[-1].verdict is None
    if (is_held or situation.held[Awaited.RESTART] < HELD_MAX) and _expects_restart(request, last, situation, now):
        may_have_run = last is not None and last.verdict in (Verdict.BROKEN, Verdict.MOVED)
        if not may_have_run or situation.retries.has_token:
            return Start(Hold(Awaited.RESTART), Reason.RETRY if may_have_run else Reason.NEXT, now + LOOK_S)
    return Deliver(ended[0]) if ended else Fail(no_site_error(request.routing, situation))


def _expects_restart(request: Request, last: Attempt | None, situation: RoutingContext, now: float) -> bool:
    """Whether nobody can answer the request until a site has restarted; ``last``: its latest forward."""
    routing, router = request.routing, situation.router
    deadline = max(request.deadline, request.text_until) if request.wants_last_only else request.deadline
    # The first site of a request knows best where else it can go.
    if routing.hops or now + 2 * LOOK_S >= deadline or not situation.eligibility(routing).removed:
        return False
    is_rejoining = now < situation.rejoins_until and (
        last is not None or isinstance(no_site_error(routing, situation), Unreachable)
    )
    if not (is_rejoining or router.expects_server(routing, now)):
        return False
    return not ((last is None or last.verdict in _TURNED_AWAY) and router.can_answer(routing, now))


def _end_hold(request: Request, attempts: list[Attempt], situation: RoutingContext, now: float) -> Step:
    hold = attempts[-1]
    if now < hold.started_at + LOOK_S:
        return Wait(hold.started_at + LOOK_S)
    step = _try_next(request, attempts, situation, now)
    if not isinstance(step, Start):
        return step
    return Wait(now + LOOK_S) if isinstance(step.target, Hold) else copy_with(step, stops=hold)


# --- reading the log -----------------------------------------------------------------------------
def _since_hold(attempts: list[Attempt]) -> list[Attempt]:
    """After a wait, every site may be tried again."""
    for index in range(len(attempts) - 1, -1, -1):
        if isinstance(attempts[index].target, Hold):
            return attempts[index + 1 :]
    return attempts


def _list_forwards(attempts: list[Attempt]) -> list[Forward]:
    return [attempt.target for attempt in attempts if isinstance(attempt.target, Forward)]


def _is_open_here(request: Request, attempts: list[Attempt], situation: RoutingContext) -> bool:
    """Whether this site could still answer the request."""
    if situation.eligibility(request.routing).removed:
        return False
    for attempt in reversed(_since_hold(attempts)):
        if isinstance(attempt.target, RunHere):
            if attempt.verdict is Verdict.QUEUE_LONG:
                return request.is_patient and not attempt.target.may_queue
            return attempt.verdict is Verdict.CANCELLED or attempt.verdict in _WORKER_GONE
    return True


def _list_untried(
    request: Request, attempts: list[Attempt], situation: RoutingContext, now: float, *, spares_metered: bool
) -> list[Eligibility]:
    """Return the other sites that may get the request now, the best first."""
    routing = request.routing
    if attempts or spares_metered:
        recent = _since_hold(attempts)
        has_failed_here = any(
            isinstance(attempt.target, RunHere) and attempt.verdict is Verdict.FAILED for attempt in recent
        )
        tried = set()
        for attempt in recent:
            if isinstance(attempt.target, Forward):
                # A site that has only declined to queue the request is needed now.
                is_needed = has_failed_here and attempt.verdict is Verdict.DECLINED and not attempt.target.may_queue
                if not is_needed:
                    tried.add(attempt.target.site.site)
        routing = copy_with(routing, excluded=routing.excluded | tried, spares_metered=spares_metered)
    is_retry = bool(attempts) and any(attempt.health is not None for attempt in attempts)
    return [site for site, _ in rank_sites(request, routing, situation, now, is_retry=is_retry)]


def _run_here(attempts: list[Attempt], *, may_queue: bool) -> RunHere:
    """Run a request in at most one other worker: the request itself may be what crashes them."""
    return RunHere(may_queue, is_last_worker=any(attempt.verdict is Verdict.WORKER_LOST for attempt in attempts))


def _forward(
    request: Request,
    sites: list[Eligibility],
    situation: RoutingContext,
    now: float,
    reason: Reason,
    *,
    may_queue: bool,
) -> Start:
    """Return the step that sends the request to the first of ``sites``."""
    site, routing = sites[0], request.routing
    model = routing.model
    is_alone = len(sites) == 1 and not model.follows_demand and model.key not in situation.router.view.local
    if is_alone or request.idempotency_key is not None:
        return Start(Forward(site, may_queue), reason)
    look_at, hedge_at = now + LOOK_S, NEVER
    if site.remote is not None and site.remote.status != "alive":
        look_at = now
    # Generating a text may take long, and twice as long if other sites generate it too.
    elif len(sites) > 1 and routing.text is None and reason not in (Reason.HEDGE, Reason.HUNG, Reason.SUSPECTED):
        under_way = situation.under_way.get(site.site, 0)
        hedge_at = now + situation.router.latency.hedge_delay_ms(model.key, site, under_way) / 1000
    return Start(Forward(site, may_queue, tuple(sites[1:]), hedge_at), reason, min(look_at, hedge_at))
