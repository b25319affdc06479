"""Says why a site has a model or lacks it, for the operator."""

from typing import Final, NamedTuple

from agent.placement.cache import MARGIN
from agent.placement.demand import Worth
from agent.placement.estimates import RequestRate
from agent.placement.machine import DemandPlacement
from agent.placement.referrals import is_overloaded
from agent.placement.surroundings import Surroundings

SHOWN_WINDOW_S: Final = 30.0
RECENT_S: Final = 300.0
"""Older demand is not shown."""
FAILURE_SHOWN_S: Final = 60.0


class Explanation(NamedTuple):
    """One model at one site."""

    stage: str
    """A ``CopyStage``; empty without a copy."""
    own_per_s: float
    received_per_s: float
    reason: str
    is_late: bool
    lacks_memory: bool
    """The demand would be worth a copy, but there is no room."""
    is_overloaded: bool
    unplaced: str
    """Why this site's last search has found no site for a copy."""


def explain(machine: DemandPlacement, surroundings: Surroundings, model: str, now: float) -> Explanation | None:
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
    if copy is None:
        reason, lacks_memory = _why_absent(machine, surroundings, model, worth, now)
    elif copy.stage == "ready":
        reason = surroundings.why_unable(model) or _why_present(machine, model, worth, now)
    else:
        reason = surroundings.why_unable(model) or copy.reason
    return Explanation(
        stage="" if copy is None else copy.stage,
        own_per_s=sum(_shown_per_s(flow.own, now) for flow in flows),
        received_per_s=sum(_shown_per_s(flow.received, now) for flow in flows),
        reason=reason,
        is_late=worth.is_late,
        lacks_memory=lacks_memory,
        is_overloaded=any(is_overloaded(flow, now) for flow in flows),
        unplaced=unplaced,
    )


def _shown_per_s(rate: RequestRate, now: float) -> float:
    """A fading mean would show demand for minutes after it has ended."""
    return rate.mean_per_s(SHOWN_WINDOW_S, now) if now - rate.counted_at < SHOWN_WINDOW_S else 0.0


def _why_present(machine: DemandPlacement, model: str, worth: Worth, now: float) -> str:
    if reason := machine.cache.why_kept(model):
        return reason
    copy = machine.cache.copies[model]
    used_at = machine.demand.of(model).used_at
    if (unused_s := now - max(used_at, copy.since)) > SHOWN_WINDOW_S:
        return f"it has had no request for {unused_s:.0f} s, and stays until idle_s or until its memory is needed"
    if used_at < copy.since:
        return copy.reason
    if worth.is_last:
        return "no other copy may answer its requests"
    target = ", which would otherwise miss a latency target" if worth.is_late else ""
    return f"it saves {1000 * max(worth.saving_s, 0.0):.0f} ms for each request{target}"


def _why_absent(
    machine: DemandPlacement, surroundings: Surroundings, model: str, worth: Worth, now: float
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
        reason = "another site answers sooner than this one"
    elif machine.claims.is_refused(model, now):
        reason = "replicas_max is reached, and the other copies are of more use"
    else:
        reason = cache.why_too_costly(model, now) or "its requests have not yet paid for a copy"
    return reason, False
