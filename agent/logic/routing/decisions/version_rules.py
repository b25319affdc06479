"""Chooses the versions of one model for a request, one after the other.

A request that names no version goes to this site's stand-in (``site.models.interim_versions``) if the sites with the
default version fail, and to the next version if its own has just been replaced. Any request waits for a model that
scales with demand and has no replica.
"""

from dataclasses import replace
from http import HTTPStatus
from typing import Final

from agent.foundation.errors import AtollError, Busy, NotFound, Unreachable
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    Awaited,
    GiveUp,
    Hold,
    Reason,
    Start,
    TryModel,
    Verdict,
    Wait,
)
from agent.logic.routing.decisions.replicas import has_replica, list_holders, may_be_loaded, refusal_since
from agent.logic.routing.decisions.routing_context import Request, RoutingContext, extended_deadline
from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.serving.error_responses import DeadlineExceeded, KeyReused

STAND_IN_SHARE: Final = 0.25
"""At least this share of a request's time is kept for the stand-in, in case the link to the new version is dead."""
STAND_IN_LOOK_S: Final = 0.1
STAND_IN_WAITING_MAX: Final = 256
"""Requests that wait for a stand-in to load; more would take the connections that other models need."""
WAITING_MAX: Final = 768
WAITING_PER_MODEL_MAX: Final = 512
"""Requests that wait for a replica. Each holds a connection, and other models need some too."""
LOOK_S: Final = 0.25
"""Workers and health checks change without a new view."""
LOSS_NEWS_S: Final = 3.0
"""Time for the news that a site has died or has given up its replica."""
CHECKS_S_MAX: Final = 20.0
"""Time for the health checks of a silent site: one for each of a few open connections, and one for a new connection."""
VERSION_NEWS_S: Final = 5.0
"""This site hears of a new default version by gossip, a moment after another site has refused the former."""
REFUSED_AT_ONCE_S: Final = 1.0
"""For so long after a refusal, further requests get it too, instead of having all sites asked again."""


def has_choice(request: Request, situation: RoutingContext) -> bool:
    """Whether any rule for models and versions can apply. Most requests for a local model need none."""
    model, view = request.routing.model, situation.router.view
    if model.follows_demand:
        return True
    if not request.is_default:
        return False
    local = view.local.get(model.key)
    return local is None or local.is_candidate or bool(model.fallback) or model.name in view.stand_ins


def begin_lane(request: Request, model: TryModel, situation: RoutingContext, now: float) -> Start:
    """Return the first step for a model, or for its next version."""
    routing, view = model.routing, situation.router.view
    if request.is_default:
        routing = _current_version(routing, situation)
        if routing is not model.routing:
            model = replace(model, routing=routing)
        if routing.model.name in view.stand_ins and situation.eligibility(routing).removed:
            return Start(replace(model, has_stand_in=True), look_at=now if request.idempotency_key is None else NEVER)
    if routing.model.follows_demand and not has_replica(situation, routing, now) and may_be_loaded(situation, routing):
        return _await_replica(model, situation, now)
    return Start(model)


def continue_lane(request: Request, lane: list[Attempt], situation: RoutingContext, now: float) -> Start | Wait | None:
    """Return the next step for the model of these attempts; None if the last one's result is the model's."""
    last = lane[-1]
    target = last.target
    if isinstance(target, Hold):
        step = _end_hold(request, last, target, situation, now)
        return replace(step, stops=last) if isinstance(step, Start) else step
    if last.verdict is None:
        return _watch(request, last, situation, now)
    if not isinstance(target, TryModel) or target.is_stand_in or last.has_sent:
        return None
    if target.has_stand_in:
        return _switch_to_stand_in(last, target, situation, now) if _needs_stand_in(request, last) else None
    if not isinstance(last.result, AtollError):
        return None
    retry = _after_lost_replica(request, lane, target, situation, now) if target.routing.model.follows_demand else None
    return retry or _go_to_next_version(request, last, target, situation, now)


def _current_version(routing: RoutingRequest, situation: RoutingContext) -> RoutingRequest:
    """Another version may have become the default while the body was received."""
    view, asked = situation.router.view, routing.model
    if view.known.get(asked.key) is asked and asked.is_default:
        return routing
    if situation.eligibility(routing).removed.ground != "absent":
        return routing
    model = resolve(view, asked.name, None)
    return routing if asked in (model, view.on_trial.get(model.name)) else replace(routing, model=model)


def _end_hold(request: Request, attempt: Attempt, hold: Hold, situation: RoutingContext, now: float) -> Start | Wait:
    model, cause = hold.resumes, hold.cause
    assert model is not None
    if cause is None:
        return _end_wait_for_replica(request, attempt, model, situation, now)
    step: Start | Wait | None
    if hold.awaited is Awaited.STAND_IN:
        step = _switch_to_stand_in(cause, model, situation, now, is_held=True)
    elif hold.awaited is Awaited.LOSS_OF_REPLICA:
        step = _end_wait_for_loss(request, attempt, hold, model, situation, now)
        step = step or _go_to_next_version(request, cause, model, situation, now)
    else:
        step = _go_to_next_version(request, cause, model, situation, now, held_since=attempt.started_at)
    return step or Start(GiveUp(model, cause.result))


# --- the stand-in --------------------------------------------------------------------------------
def _watch(request: Request, attempt: Attempt, situation: RoutingContext, now: float) -> Start | Wait:
    """Give up the default version if the stand-in should take over. Once it has sent a piece, it gets all its time."""
    model = attempt.target
    if not (isinstance(model, TryModel) and model.has_stand_in) or request.idempotency_key or attempt.piece_at:
        return Wait()
    routing = find_stand_in(model.routing, situation)
    if routing is None:
        return Wait(now + STAND_IN_LOOK_S)
    left_s = model.deadline - attempt.started_at
    kept_s = max(STAND_IN_SHARE * left_s, 2 * situation.router.view.local[routing.model.key].service_us / 1e6)
    give_up_at = model.deadline - kept_s if kept_s <= left_s / 2 else NEVER
    if now < give_up_at and situation.router.with_stand_in(model.routing, now) is model.routing:
        return Wait(min(now + STAND_IN_LOOK_S, give_up_at))
    stand_in = TryModel(routing, model.deadline, model.lane, is_stand_in=True)
    return Start(stand_in, Reason.HUNG if now >= give_up_at else Reason.NEXT, stops=attempt)


def _needs_stand_in(request: Request, failed: Attempt) -> bool:
    if isinstance(failed.result, Unreachable | Busy | KeyReused):  # the stand-in may have answered this key before
        return True
    return failed.status == HTTPStatus.GATEWAY_TIMEOUT and request.idempotency_key is None


def _switch_to_stand_in(
    failed: Attempt, model: TryModel, situation: RoutingContext, now: float, *, is_held: bool = False
) -> Start | Wait | None:
    deadline = model.deadline
    if failed.piece_at and failed.expectation is not None and not is_held:  # the stand-in begins anew
        deadline = extended_deadline(deadline, failed.expectation.text_until, now)
    if (routing := find_stand_in(model.routing, situation)) is not None:
        return Start(TryModel(routing, deadline, model.lane, is_stand_in=True))
    look_at = now + STAND_IN_LOOK_S
    if look_at >= deadline or not _is_stand_in_loading(model.routing, situation):
        return None
    if is_held:
        return Wait(look_at)
    if situation.held[Awaited.STAND_IN] >= STAND_IN_WAITING_MAX:
        return None
    return Start(Hold(Awaited.STAND_IN, replace(model, deadline=deadline), failed), look_at=look_at)


def find_stand_in(routing: RoutingRequest, situation: RoutingContext) -> RoutingRequest | None:
    """Return the routing to this site's stand-in, if that may and can answer now."""
    stand_in = situation.router.view.stand_in(routing.model.name)
    if stand_in is None or (routing.stays_here and stand_in.kind.needs_upstream):
        return None
    routing = replace(routing, model=stand_in)
    return None if situation.eligibility(routing).removed else routing


def _is_stand_in_loading(routing: RoutingRequest, situation: RoutingContext) -> bool:
    view = situation.router.view
    model = view.local.get(view.stand_ins.get(routing.model.name, b""))
    if model is None or situation.is_stopping:
        return False
    return model.is_about_to_be_ready or model.awaits_code or (model.is_ready and not situation.is_up(model.key))


# --- models that scale with demand ---------------------------------------------------------------
def _await_replica(model: TryModel, situation: RoutingContext, now: float) -> Start:
    waiting, name = situation.demand.waiting, model.routing.model.name
    if waiting[situation.demand.flow_of(model.routing)] >= WAITING_PER_MODEL_MAX or waiting.total() >= WAITING_MAX:
        error = Busy(f"model {name!r} is being loaded", why="too many requests wait for models", mend="try again later")
        return Start(GiveUp(model, error))
    if (hopeless := _find_why_hopeless(model, situation, now, since=now)) is not None:
        return Start(GiveUp(model, hopeless))
    return Start(Hold(Awaited.REPLICA, model), look_at=min(now + LOOK_S, model.deadline))


def _end_wait_for_replica(
    request: Request, hold: Attempt, model: TryModel, situation: RoutingContext, now: float
) -> Start | Wait:
    routing = model.routing
    if request.is_default:
        routing = replace(routing, model=resolve(situation.router.view, routing.model.name, None))
    model = TryModel(routing, model.deadline, model.lane, has_waited=True)
    if has_replica(situation, routing, now) or not may_be_loaded(situation, routing):
        return Start(model)
    if (hopeless := _find_why_hopeless(model, situation, now, since=hold.started_at)) is not None:
        return Start(GiveUp(model, hopeless))
    return Wait(min(now + LOOK_S, model.deadline))


def _find_why_hopeless(model: TryModel, situation: RoutingContext, now: float, *, since: float) -> AtollError | None:
    name = model.routing.model.name
    refusal = refusal_since(situation, model.routing, since - REFUSED_AT_ONCE_S)
    if refusal is not None and refusal.is_final:
        mend = f"try again later; atoll model status {name} shows what the sites lack"
        return Busy(f"no site can take model {name!r}", why=refusal.reason, mend=mend)
    if now < model.deadline:
        return None
    refusal = refusal_since(situation, model.routing, now - 3 * REFUSED_AT_ONCE_S)
    return DeadlineExceeded(
        f"model {name!r} was not loaded before the request's deadline",
        why="it had no replica, and the load goes on" if refusal is None else refusal.reason,
        mend="ask again; with replicas_min = 1, a replica is always ready",
    )


def _after_lost_replica(
    request: Request, lane: list[Attempt], model: TryModel, situation: RoutingContext, now: float
) -> Start | None:
    """Wait for a new replica if the site with the last one has died, has given it up or is too hot."""
    failed, routing = lane[-1], model.routing
    # A request that must not run twice, and may have run, has another error.
    has_lost_site = failed.verdict is Verdict.GONE or isinstance(failed.result, Unreachable | Busy)
    if not has_lost_site or routing.hops or not may_be_loaded(situation, routing):
        return None
    model = TryModel(routing, model.deadline, model.lane)
    if not has_replica(situation, routing, now) and situation.router.can_answer(routing, now):
        return begin_lane(request, model, situation, now)  # only throttled sites have one
    if isinstance(failed.result, Busy) or failed.verdict is Verdict.DECLINED:
        return None
    # A request that a site has got may be what kills them.
    holds = (attempt.target for attempt in lane if isinstance(attempt.target, Hold))
    if any(hold.awaited is Awaited.LOSS_OF_REPLICA and hold.cause and hold.cause.has_reached_site for hold in holds):
        return None
    if now + LOOK_S >= model.deadline:
        return None
    return Start(Hold(Awaited.LOSS_OF_REPLICA, model, failed, list_holders(situation, routing)), look_at=now)


def _end_wait_for_loss(
    request: Request, attempt: Attempt, hold: Hold, model: TryModel, situation: RoutingContext, now: float
) -> Start | Wait | None:
    routing, router = model.routing, situation.router
    # The successor may be ready at the same moment at which the loss shows.
    if not (has_replica(situation, routing, now) and list_holders(situation, routing) <= hold.holders):
        return begin_lane(request, model, situation, now)
    if request.is_default and resolve(router.view, routing.model.name, None).key != routing.model.key:
        return None
    awaits_check = any(map(router.checks.is_in_doubt, router.serving(routing.model.key)))
    until = min(attempt.started_at + (CHECKS_S_MAX if awaits_check else LOSS_NEWS_S), model.deadline - LOOK_S)
    return Wait(now + LOOK_S) if now < until else None


# --- replaced versions ---------------------------------------------------------------------------
def _go_to_next_version(
    request: Request,
    failed: Attempt,
    model: TryModel,
    situation: RoutingContext,
    now: float,
    *,
    held_since: float | None = None,
) -> Start | Wait | None:
    routing, view = model.routing, situation.router.view
    is_gone = failed.verdict is Verdict.GONE
    has_no_site = isinstance(failed.result, Unreachable) and not situation.router.can_answer(routing, now)
    if not (request.is_default and (is_gone or has_no_site or isinstance(failed.result, NotFound))):
        return None
    name, key = routing.model.name, routing.model.key
    default = resolve(view, name, None)
    if default.key != key:
        return begin_lane(
            request, TryModel(replace(routing, model=default), model.deadline, model.lane), situation, now
        )
    if not (is_gone and any(known.key != key for known in view.versions(name))):
        return None
    until = min((now if held_since is None else held_since) + VERSION_NEWS_S, model.deadline - STAND_IN_LOOK_S)
    if now >= until:
        return None
    return Start(Hold(Awaited.NEXT_VERSION, model, failed), look_at=until) if held_since is None else Wait(until)
