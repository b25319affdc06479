"""Adds up what the sites say of their demand and copies, by model and region."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.many_sites import ask_fleet, sort_for_sample
from agent.daemon.api.site_listing import LISTED_MAX
from agent.daemon.core.site_names import living_names, name_some
from agent.daemon.core.site_questions import SiteQuestions
from agent.drivers.system.clock import monotonic_s
from agent.features.demand.daemon.site_report import MODELS_TOLD_MAX, get_placement
from agent.features.demand.logic.explanation import SHUT_OUT
from agent.foundation.fleet_answers import FleetAnswers
from agent.logic.membership.member import REACHABLE
from agent.logic.site.site import Site
from agent.wire.answers.placement import (
    LocatedDemand,
    ModelDemand,
    ModelReplicas,
    PlacementReport,
    Placements,
    RegionDemand,
    ReplicaList,
)
from agent.wire.capability_levels import Capability, supports
from agent.wire.question_types import ModelQuery
from agent.wire.questions import PLACEMENT

WAIT_S: Final = 5.0
"""An operator is waiting; the sites that have not answered by then are named."""
FRESH_S: Final = 1.0
SITES_PER_S: Final = 20
"""Answers are used again for ``FRESH_S``, or for longer if there are many, since a page reads them every second."""
KEPT_MAX: Final = 16
"""Models whose answers are kept."""
SITES_MAX: Final = 1000
"""Sites that are asked about one model. About all models, only ``LISTED_MAX`` are."""
DEMAND_PER_S_MIN: Final = 0.1
"""A few stray requests make no shortage."""
SERVING: Final = ("ready", "arriving")

_Answers = FleetAnswers[Placements]


class FleetPlacement:
    """The routes for ``atoll model status`` and the web UI."""

    def __init__(
        self, site: Site, questions: SiteQuestions, find_unknown_places: Callable[[], Mapping[str, list[str]]]
    ) -> None:
        self._find_unknown_places = find_unknown_places
        self._site = site
        self._questions = questions
        self._kept: dict[str, tuple[float, _Answers]] = {}
        self._asking = asyncio.Lock()

    async def show_copies(self, request: web.Request) -> web.Response:
        """``GET /1/placement/copies[?model=NAME]``: what gossip tells, without asking any site."""
        return answer(ReplicaList(models=self._list_models(request.query.get("model", ""))))

    async def show(self, request: web.Request) -> web.Response:
        """``GET /1/placement[?model=NAME]``; docs/publish/placement.md has the keys."""
        name = request.query.get("model", "")
        unknown = {model: places for model, places in self._find_unknown_places().items() if name in ("", model)}
        if not self._list_models(name):
            return answer(PlacementReport(models=[], unanswered=[], partial=[], unknown_places=unknown))
        found = await self._ask(name)
        site = self._site
        identities = filter(None, (site.identity, *map(site.identities.get, site.swim.members())))
        regions = {identity.claims.name: identity.claims.region for identity in identities}
        by_model: defaultdict[str, list[LocatedDemand]] = defaultdict(list)
        for other, placements in found.answers.items():
            for row in placements.models:
                by_model[row.model].append(LocatedDemand.read({"site": other, "region": regions.get(other, "")} | row))

        unanswered = found.list_unanswered()
        partial = sorted(other for other, placements in found.answers.items() if placements.is_partial)
        missing = (other for group in unanswered for other in group.sites)
        partly_known = {regions.get(other, "") for other in (*missing, *partial)}
        models = []
        for copies in self._list_models(name):
            told = sorted(by_model[copies.model], key=lambda row: (not row.copy_, -row.requests_per_s))
            model = ModelDemand(
                model=copies.model,
                replicas_min=copies.replicas_min,
                replicas_max=copies.replicas_max,
                holders=copies.holders,
                why_kept=self._explain_minimum(copies.model),
                requests_per_s=round(sum(row.requests_per_s for row in told), 2),
                unplaced=next((row.unplaced for row in told if row.unplaced), ""),
                regions=sum_regions(told, [regions.get(holder, "") for holder in copies.holders], partly_known),
            )
            if name:
                model.sites = told
            models.append(model)
        return answer(PlacementReport(models=models, unanswered=unanswered, partial=partial, unknown_places=unknown))

    def _explain_minimum(self, model: str) -> str:
        """Say why a model keeps a copy although its ``replicas_min`` is 0; empty if it does not."""
        surroundings = get_placement(self._site).surroundings
        if surroundings.terms[model].replicas_min == surroundings.offered[model].deployment.replicas_min:
            return ""
        living = (member for member in self._site.swim.members().values() if member.state in REACHABLE)
        if older := [member.site for member in living if not supports(member.record, Capability.DEMAND)]:
            return f"sites of an older release cannot wait for a load: {name_some(self._site, older)}"
        return "a replica needs a successor"

    def _list_models(self, name: str) -> list[ModelReplicas]:
        self._site.placement.catch_up(monotonic_s())
        surroundings = get_placement(self._site).surroundings
        return [
            ModelReplicas(
                model=model,
                replicas_min=surroundings.offered[model].deployment.replicas_min,
                replicas_max=terms.replicas_max,
                holders=sorted(map(surroundings.name_of, surroundings.holders(model))),
            )
            for model, terms in surroundings.terms.items()
            if name in ("", model)
        ]

    async def _ask(self, model: str) -> _Answers:
        arguments: ModelQuery = {"model": model} if model else {}

        async def ask(site: str) -> Placements:
            placements = await self._questions.ask(site, PLACEMENT, arguments)
            del placements.models[MODELS_TOLD_MAX:]
            return placements

        async with self._asking:
            fresh = [(name, kept) for name, kept in self._kept.items() if monotonic_s() < kept[0]]
            self._kept = dict(fresh[-KEPT_MAX:])
            if model not in self._kept:
                names = [self._site.identity.claims.name, *sort_for_sample(living_names(self._site))]
                offline = self._questions.list_offline()
                sites_max = SITES_MAX if model else LISTED_MAX
                found = await ask_fleet(names, ask, offline=offline, wait_s=WAIT_S, sites_max=sites_max)
                self._kept[model] = monotonic_s() + max(FRESH_S, len(found.answers) / SITES_PER_S), found
            return self._kept[model][1]


def sum_regions(
    rows: Sequence[LocatedDemand], holders_regions: Sequence[str], partly_known: Container[str] = ()
) -> list[RegionDemand]:
    """Return each region's demand and copies, the busiest first. A site that has told nothing may still have a copy."""
    by_region: dict[str, list[LocatedDemand]] = {region: [] for region in holders_regions}
    for row in rows:
        by_region.setdefault(row.region, []).append(row)
    regions = []
    for region, its_rows in by_region.items():
        copies = holders_regions.count(region)
        regions.append(
            RegionDemand(
                region=region,
                requests_per_s=round(sum(row.requests_per_s for row in its_rows), 2),
                copies=copies,
                shortage=_find_shortage(its_rows, copies),
                is_complete=region not in partly_known,
            )
        )
    return sorted(regions, key=lambda region: (-region.requests_per_s, region.region))


def _find_shortage(rows: Sequence[LocatedDemand], copies: int) -> str:
    """Say why a region lacks capacity; empty if it does not."""
    serving = [row for row in rows if row.copy_ in SERVING]
    if serving and len(serving) >= copies and all(row.is_overloaded for row in serving):
        return "requests queue at all of its replicas"
    has_demand = sum(row.requests_per_s for row in rows) >= DEMAND_PER_S_MIN
    if has_demand and (shut_out := next((row.site for row in rows if row.is_shut_out), "")):
        return f"at {shut_out}, {SHUT_OUT}"
    if serving or copies or not has_demand or any(row.can_take for row in rows):
        return ""
    return next((f"at {row.site}, {row.why}" for row in rows if row.lacks_capacity), "")
