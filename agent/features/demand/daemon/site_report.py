"""This site's demand and copies, and what it has failed to place."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from agent.daemon.api.data_provenance import RECIPIENT
from agent.daemon.core.findings import Audience, Finding
from agent.drivers.system.clock import monotonic_s
from agent.features.demand.logic.demand_placement import SitePlacement
from agent.features.demand.logic.dormant import DormantPlacement
from agent.features.demand.logic.environment import Label
from agent.features.demand.logic.explanation import FAILURE_SHOWN_S, RECENT_S, Explanation, count_labels, explain
from agent.features.demand.logic.machine import DemandPlacement
from agent.logic.site.models.handovers import HANDED_OVER
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import WITHHELD
from agent.wire.answers.placement import Placements, SiteDemand
from agent.wire.origin import Origin
from agent.wire.placement_messages import ONLY_HERE, split_mark

MODELS_TOLD_MAX: Final = 200
"""Rows in an answer about all models, those in trouble and the busiest first: about 60 KB."""
_NO_DEMAND: Final = Explanation("", 0.0, 0.0)


def get_placement(site: Site) -> SitePlacement:
    """Return the machine that the manifest has put into the site."""
    if isinstance(site.placement, DormantPlacement):
        return site.placement.wake(monotonic_s())
    assert isinstance(site.placement, SitePlacement)
    return site.placement


async def answer_placement(
    site: Site, origins: Callable[[], Sequence[Origin]], arguments: Mapping[str, Any], _by: str
) -> Placements:
    """Answer for one ``model``, or for all. ``origins``: of all that the site has lately handled.

    A recipient outside a request's label gets a part for every model, or it would learn which model was asked.
    """
    now = monotonic_s()
    is_partial = not RECIPIENT.get().may_get(origins(), "load")
    placement = get_placement(site)
    placement.catch_up(now)
    placement.machine.cache.follow_site(now)
    rows = []
    for model in placement.surroundings.terms:
        is_wanted = arguments.get("model") in (None, model)
        if not is_wanted:
            continue
        if is_partial:
            found = _explain_in_part(site, model, now)
        else:
            found = explain(placement.machine, placement.surroundings, model, now)
        if placement.surroundings.has_failed_to_load(model) and not (found and found.stage):
            found = (found or _NO_DEMAND)._replace(reason=_describe_failed_load(site, model))
        if found is not None:
            rows.append(_describe(site, model, found))
    rows.sort(key=lambda row: (bool(row.unplaced), row.requests_per_s + row.received_per_s), reverse=True)
    return Placements(models=rows[:MODELS_TOLD_MAX], is_partial=is_partial)


def _explain_in_part(site: Site, model: str, now: float) -> Explanation | None:
    def is_told(marked: Label) -> bool:
        label, _ = split_mark(marked)
        return label != ONLY_HERE and RECIPIENT.get().may_get([Origin("request", residency=label)], "load")

    found = count_labels(get_placement(site).machine, model, is_told, now)
    return found and found._replace(reason=get_placement(site).surroundings.why_unable(model) or WITHHELD)


def list_unlabelled_origins(origins: Sequence[Origin]) -> list[Origin]:
    """Return those that bind the whole answer. Only the labels of requests are counted apart."""
    return [origin for origin in origins if origin.kind != "request" or origin.has_floor]


def list_demand_origins(machine: DemandPlacement) -> set[Origin]:
    """Return the labels of the requests in the answer. Those that were refused have passed no other count."""
    now = monotonic_s()
    flows = (pair for demand in machine.demand.models.values() for pair in demand.flows.items())
    labels = {split_mark(label)[0] for label, flow in flows if now - flow.seen_at < RECENT_S}
    return {Origin("request", residency=label) for label in labels - {ONLY_HERE}}


def _describe_failed_load(site: Site, model: str) -> str:
    version = site.placement.offered[model].version.version
    return f"version {version} could not be loaded here; requests get an earlier version, if there is one"


def _describe(site: Site, model: str, found: Explanation) -> SiteDemand:
    surroundings = get_placement(site).surroundings
    is_unable = bool(surroundings.why_unable(model))
    is_leaving = model in site.versions.handovers.kept
    return SiteDemand(
        model=model,
        copy_="leaving" if is_leaving else found.stage,
        requests_per_s=round(float(found.own_per_s), 2),
        received_per_s=round(float(found.received_per_s), 2),
        why=HANDED_OVER if is_leaving else found.reason,
        is_late=found.is_late,
        can_take=not (is_unable or found.lacks_memory or get_placement(site).machine.cache.why_too_large(model)),
        lacks_capacity=found.lacks_memory or (is_unable and surroundings.is_selected(model)),
        is_overloaded=found.is_overloaded,
        unplaced=found.unplaced,
        is_shut_out=found.is_shut_out,
    )


def check_placement(site: Site) -> Iterator[Finding]:
    """Report each model for which no host was found lately. Only a site that has searched sends an alert."""
    now = monotonic_s()
    for model, loadable in sorted(site.placement.loadable.items()):
        if loadable.mark:
            continue  # an adapter, whose base model is reported
        reason, failed_at = get_placement(site).machine.searches.failures.get(model, ("", -math.inf))
        has_searched = now - failed_at < FAILURE_SHOWN_S
        if has_searched or loadable.is_unplaced:
            yield Finding(
                "placement",
                "advice",
                f"no site takes a replica of model {model} that is needed" + (f": {reason}" if has_searched else ""),
                f"atoll model status {model} shows what the sites lack",
                scope="models" if has_searched else "elsewhere",
                readers=Audience.ALL if has_searched else Audience.DOCTOR,
                alert_key=f"placement {model}",
            )
    surroundings = get_placement(site).surroundings
    for model in sorted(surroundings.offered):
        if model not in surroundings.taken and surroundings.has_failed_to_load(model):
            evidence = f"model {model}: {_describe_failed_load(site, model)}"
            remedy = "atoll logs shows why; push a corrected version, or remove this one"
            yield Finding("placement", "advice", evidence, remedy, scope="models", alert_key=f"failed load {model}")
    for model in site.versions.handovers.list_stranded(now):
        yield Finding(
            "placement",
            "advice",
            f"model {model} has moved away from this site, but its deployment selects no site that can take it",
            f"this site goes on serving it; check the names in atoll get deployment {model}, or start those sites",
            scope="models",
            alert_key=f"handover {model}",
        )
