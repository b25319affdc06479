"""Says why a site has a model or lacks it, for the operator."""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from agent.features.demand.logic.cache import MARGIN
from agent.features.demand.logic.demand import SHOWN_WINDOW_S, Flow, ReplicaBenefit
from agent.features.demand.logic.environment import Environment, Label
from agent.features.demand.logic.machine import DemandPlacement
from agent.features.demand.logic.referrals import is_overloaded

RECENT_S: Final = 300.0
"""Older demand is not shown."""
FAILURE_SHOWN_S: Final = 60.0
SHUT_OUT: Final = "replicas_max is reached by replicas that may not serve its requests"


class Explanation(NamedTuple):
    """One model at one site."""

    stage: str
    """A ``CopyStage``; empty without a copy."""
    own_per_s: float
    received_per_s: float
    """The requests of other sites that this one answers."""
    reason: str = ""
    is_late: bool = False
    lacks_memory: bool = False
    """The demand would be worth a copy, but there is no room."""
    is_overloaded: bool = False
    unplaced: str = ""
    """Why this site's last search has found no site for a copy."""
    is_shut_out: bool = False
    """Its own requests have a residency that no copy meets, and the model may have no further copy."""


def explain(machine: DemandPlacement, surroundings: Environment, model: str, now: float) -> Explanation | None:
    """Return None if the site has neither a copy nor demand."""
    if model not in surroundings.terms:
        return None
    machine.cache.forget_sums()
    copy = machine.cache.copies.get(model)
    flows = machine.demand.of(model).flows.values()
    unplaced, failed_at = machine.searches.failures.get(model, ("", now))
    if now - failed_at > FAILURE_SHOWN_S:
        unplaced = ""
    if copy is None and not unplaced and all(now - flow.seen_at > RECENT_S for flow in flows):
        return None

    worth = machine.demand.worth(model, now)
    lacks_memory = False
    is_shut_out = _is_shut_out(machine, surroundings, model, now)
    if copy is None and is_shut_out:
        reason = surroundings.why_unable(model) or SHUT_OUT
    elif copy is None:
        reason, lacks_memory = _why_absent(machine, surroundings, model, worth, now)
    elif copy.stage == "ready":
        reason = surroundings.why_unable(model) or _why_present(machine, model, worth, now)
    else:
        reason = surroundings.why_unable(model) or copy.reason
    return _count(machine, model, flows, now)._replace(
        reason=reason,
        is_late=worth.is_late,
        lacks_memory=lacks_memory,
        is_overloaded=any(is_overloaded(flow, now) for flow in flows),
        unplaced=unplaced,
        is_shut_out=is_shut_out,
    )


def count_labels(
    machine: DemandPlacement, model: str, is_wanted: Callable[[Label], bool], now: float
) -> Explanation | None:
    """As ``explain``, but only the stage and the rates of some labels. Nothing in it shows whether there are others."""
    flows = [flow for label, flow in machine.demand.of(model).flows.items() if is_wanted(label)]
    if model not in machine.cache.copies and all(now - flow.seen_at > RECENT_S for flow in flows):
        return None
    return _count(machine, model, flows, now)


def _count(machine: DemandPlacement, model: str, flows: Collection[Flow], now: float) -> Explanation:
    """A fading mean would show demand for minutes after it has ended."""
    copy = machine.cache.copies.get(model)
    asked = (flow for flow in flows if _is_asked(flow, now))
    received = (flow for flow in flows if now - flow.received.counted_at < SHOWN_WINDOW_S)
    return Explanation(
        stage="" if copy is None else copy.stage,
        own_per_s=sum(flow.own.mean_per_s(SHOWN_WINDOW_S, now) for flow in asked),
        received_per_s=sum(flow.runs_for_others.at(now) for flow in received) / SHOWN_WINDOW_S,
    )


def _is_asked(flow: Flow, now: float) -> bool:
    return now - flow.own.counted_at < SHOWN_WINDOW_S


def _is_shut_out(machine: DemandPlacement, surroundings: Environment, model: str, now: float) -> bool:
    """The searches cannot tell: a site accepts each time, until the coordinator has refused again."""
    if len(surroundings.holders(model)) < surroundings.terms[model].replicas_max:
        return False
    return any(
        _is_asked(flow, now)
        and not (model in machine.cache.copies and surroundings.allows(label, surroundings.me))
        and surroundings.nearest_copy(model, label) is None
        and any(surroundings.hosts(model, label))
        for label, flow in machine.demand.of(model).flows.items()
    )


def _why_present(machine: DemandPlacement, model: str, worth: ReplicaBenefit, now: float) -> str:
    if reason := machine.cache.why_kept(model):
        return reason
    copy = machine.cache.copies[model]
    used_at = machine.demand.of(model).used_at
    if (unused_s := now - max(used_at, copy.since)) > SHOWN_WINDOW_S:
        return f"it has had no request for {unused_s:.0f} s, and stays until idle_s or until its memory is needed"
    if used_at < copy.since:
        return copy.reason
    if worth.is_last:
        return "no other replica may serve its requests"
    target = ", which would otherwise miss a latency target" if worth.is_late else ""
    return f"it saves {1000 * max(worth.saving_s, 0.0):.0f} ms for each request{target}"


def _why_absent(
    machine: DemandPlacement, surroundings: Environment, model: str, worth: ReplicaBenefit, now: float
) -> tuple[str, bool]:
    """Return the reason, and whether it is memory that a worthwhile copy lacks."""
    cache = machine.cache
    if reason := surroundings.why_unable(model):
        return reason, False
    is_worthwhile = worth.is_late or worth.saved_s_per_s > cache.rent_s_per_s(model)
    if reason := cache.why_too_large(model):
        return reason, is_worthwhile
    eviction = cache.find_room(model, now, is_late=worth.is_late)
    if is_worthwhile and (eviction is None or MARGIN * eviction.saved_s_per_s > worth.saved_s_per_s):
        return "more useful models fill its memory", True

    flows = machine.demand.of(model).flows
    if flows and not any(surroundings.allows(label, surroundings.me) for label in flows):
        reason = "the residency of its requests excludes this site"
    elif not worth.requests_per_s:
        reason = "its requests have ended"
    elif worth.saving_s < 0:
        reason = "another site responds sooner than this one"
    elif machine.claims.is_refused(model, now):
        reason = "replicas_max is reached, and the other replicas are of more use"
    else:
        reason = cache.why_too_costly(model, now) or "its requests have not yet paid for a replica"
    return reason, False
