"""Models for the web UI (implements ``agent.features.web_ui.daemon.page.models``)."""

from collections import Counter
from itertools import islice
from operator import itemgetter

from agent.daemon.api.site_listing import LISTED_MAX, by_attention, in_short, shortened
from agent.daemon.models.cluster_request_stats import ClusterModelRequests
from agent.daemon.models.loading import AdminModels
from agent.daemon.models.recent_requests import SAMPLE_S, SAMPLES
from agent.daemon.models.rollout_status import AdminRollouts
from agent.drivers.system.clock import monotonic_s
from agent.features.web_ui.logic.model_answers import (
    FleetRequests,
    ModelDetails,
    ModelOverview,
    Placement,
    RequestTotals,
    RolloutBrief,
    ShownRollout,
    ShownVersion,
    SiteColumn,
    SiteWithMetrics,
    VersionLine,
)
from agent.foundation.countries import folded
from agent.foundation.errors import NotFound
from agent.logic.identity.claims import Claims
from agent.logic.membership.member import Member
from agent.logic.site.gateway_view import known_models
from agent.logic.site.models.lifecycle import ModelState
from agent.logic.site.site import Site
from agent.wire.answers.models import RequestMetrics
from agent.wire.answers.rollouts import ModelRollout
from agent.wire.catalog_documents import Deployment, Key
from agent.wire.gateway_control_messages import model_key

VERSIONS_SHOWN_MAX = 2000
"""With 200 sites, half a megabyte. Who has more finds them by name."""
CPU_SHARE = 0.02
"""Part of the event loop that the overview may take; each second somebody asks."""
_LETTERS = {"ready": "r", "refused": "x"}
_LETTER_ORDER = b"aulrfx"
"""If the sites of a region have different letters, the letter that comes last here is shown."""
_Place = tuple[str, str, str]
"""Jurisdiction, region and name."""


class PageModels:
    """Reads the models of one site and of the cluster."""

    def __init__(
        self, site: Site, models: AdminModels, rollouts: AdminRollouts, requests: ClusterModelRequests
    ) -> None:
        self._site, self._models, self._rollouts = site, models, rollouts
        self._requests = requests
        self._overviews: dict[str, tuple[float, ModelOverview]] = {}

    # --- where they are served -------------------------------------------------------------------
    def models(self, find: str) -> ModelOverview:
        """See ``ModelViews.models``."""
        began_at = monotonic_s()
        fresh_until, overview = self._overviews.get(find, (0.0, None))
        if overview and began_at < fresh_until:
            return overview
        overview = self._overview(find)
        took_s = monotonic_s() - began_at
        self._overviews = {find: (began_at + took_s / CPU_SHARE, overview)}
        return overview

    def _overview(self, find: str) -> ModelOverview:
        site = self._site
        unit, places = self._places()
        known = [model for model in known_models(site) if find in model.name]
        shown, versions = known[:VERSIONS_SHOWN_MAX], site.versions.all_versions()
        needs_replica = site.placement.needs_replica
        width = len(places)
        starts = {model.key: number * width for number, model in enumerate(shown)}
        letters = bytearray(b"." * (width * len(shown)))
        """A line for each version, with a letter for each site."""
        for column, (_, there) in enumerate(places):
            # Most sites have the same models. The last letter counts.
            marks = {mark for member in there for mark in self._marks(member)}
            for keys, letter in sorted(marks, key=lambda mark: _LETTER_ORDER.index(mark[1])):
                for key in keys:
                    if (start := starts.get(key)) is not None:
                        letters[start + column] = letter
        lines = []
        for model in shown:
            version = versions[model.name, model.version]
            line = VersionLine(
                name=model.name,
                version=model.version,
                kind=version.kind.name,
                bytes=version.bytes,
                residency=list(version.residency),
                is_default=model.is_default,
                is_retired=version.is_retired,
            )
            if model.loads_in and not needs_replica(model.name):
                line.is_on_request = True
            line.sites = letters[starts[model.key] : starts[model.key] + width].decode()
            lines.append(line)
        return ModelOverview(
            unit=unit,
            site_count=sum(len(there) for _, there in places),
            sites=[
                SiteColumn(
                    name=name,
                    region=region,
                    jurisdiction=jurisdiction,
                    is_alive=any(member is None or member.state == "alive" for member in there),
                )
                for (jurisdiction, region, name), there in places
            ],
            models=lines,
            left_out=max(0, len(known) - VERSIONS_SHOWN_MAX),
            rollouts=[_in_short(rollout) for rollout in self._rollouts.rollouts("")],
        )

    def _places(self) -> tuple[str, list[tuple[_Place, list[Member | None]]]]:
        """What one letter stands for, and the sites of each; None: this site."""
        site = self._site
        sites: list[tuple[Claims, Member | None]] = [(site.identity.claims, None)]
        sites += [
            (identity.claims, member)
            for member in site.swim.members().values()
            if member.state != "left" and (identity := site.identities.get(member.site))
        ]
        if len(sites) <= LISTED_MAX:
            each = [((folded(claims.jurisdiction), claims.region, claims.name), [it]) for claims, it in sites]
            return "site", sorted(each, key=itemgetter(0))
        regions = {(claims.jurisdiction, claims.region) for claims, _ in sites}
        unit = "region" if len(regions) <= LISTED_MAX else "jurisdiction"
        groups: dict[_Place, list[Member | None]] = {}
        for claims, it in sites:
            land = folded(claims.jurisdiction)
            place = (land, claims.region, claims.region) if unit == "region" else (land, "", land)
            groups.setdefault(place, []).append(it)
        return unit, sorted(groups.items(), key=itemgetter(0))

    def _marks(self, member: Member | None) -> list[tuple[frozenset[bytes], int]]:
        """Keys of the models at a site, and their letter; None: this site."""
        if member is None:
            site = self._site
            unloaded = [
                model_key(version.name, version.version)
                for version in site.versions.planned()
                if site.site_blobs.overrides.is_unloaded(version.name, version.version)
            ]
            items = [entry for entry in site.site_models.items.items() if entry[0] not in site.versions.candidates]
            return [(frozenset(unloaded), ord("u")), *((frozenset([key]), _letter(item)) for key, item in items)]
        if member.state != "alive":
            return [(member.ready, ord("a"))]
        return [(member.ready, ord("r")), (member.failing, ord("f")), (member.refused, ord("x"))]

    # --- requests --------------------------------------------------------------------------------
    async def requests(self) -> FleetRequests:
        """See ``ModelViews.requests``."""
        by_site = await self._requests.by_site()
        total: dict[str, RequestTotals] = {}
        for models in by_site.answers.values():
            for model, figures in models.items():
                known = total.setdefault(model, RequestTotals(requests=0, per_s=0, errors=0, p99_ms=0))
                known.requests += figures.requests
                known.per_s += _find_rate(figures)
                known.errors += figures.errors
                known.p99_ms = max(known.p99_ms, figures.p99_ms)
        asked = self._requests.asked()
        return FleetRequests(
            models=total,
            silent=sorted(set(asked) - by_site.answers.keys()),
            asked=len(asked) + 1,
            unanswered=by_site.list_unanswered(),
        )

    async def model(self, name: str, find: str = "") -> ModelDetails:
        """See ``ModelViews.model``."""
        rows = [ShownVersion.merge(row) for row in self._models.models(name)]
        if not rows:
            raise NotFound(f"there is no model {name!r:.80}", mend="it may have been removed")
        places = [place for row in rows for place in row.sites if find in place.name]
        places.sort(key=lambda place: (place.state not in ("refused", "failing"), place.state != "ready"))
        serving = set(islice(dict.fromkeys(place.name for place in places), LISTED_MAX))
        by_site = await self._requests.by_site(name, serving)
        for row in rows:
            row.states = Counter([place.state for place in row.sites])
            listed = [SiteWithMetrics.merge(place) for place in row.sites if place.name in serving]
            key = f"{name}:{row.version}"
            for place in listed:
                place.figures = by_site.answers.get(place.name, {}).get(key)
                if place.figures:
                    place.figures.per_s = _find_rate(place.figures)
                place.is_silent = place.name not in by_site.answers
            row.sites = listed
        rollouts = [
            shortened(rollout, islice((site for site in by_attention(rollout) if find in site), LISTED_MAX))
            for rollout in self._rollouts.rollouts(name)
        ]
        return ModelDetails(
            sample_s=SAMPLE_S,
            versions=rows,
            placement=self._placement(name),
            rollout=ShownRollout.merge(rollouts[0]) if rollouts else None,
            unanswered=by_site.list_unanswered(),
        )

    def _placement(self, name: str) -> Placement | None:
        entry = self._site.catalog.get(Key("deployment", name))
        if entry is None or not isinstance(body := entry.body, Deployment):
            return None
        return Placement(
            is_active=body.is_active,
            version=body.version,
            sites=body.sites,
            tiers=body.tiers,
            regions=body.regions,
            jurisdictions=body.jurisdictions,
            replicas=0 if body.replicas_max else body.replicas,
            replicas_min=body.replicas_min,
            replicas_max=body.replicas_max,
            idle_s=body.idle_s,
            accelerator=body.accelerator,
            memory_bytes_min=body.memory_bytes_min,
            power_free_w_min=body.power_free_w_min,
        )


def _find_rate(figures: RequestMetrics) -> float:
    """An older site tells no rate, so the mean of all its samples stands in."""
    return figures.requests / (SAMPLE_S * SAMPLES) if figures.per_s is None else figures.per_s


def _in_short(rollout: ModelRollout) -> RolloutBrief:
    brief = RolloutBrief(
        model=rollout.model,
        version=rollout.version,
        previous=rollout.previous,
        established=rollout.established,
        is_stopped=rollout.is_stopped,
        is_paused=rollout.terms.is_paused,
    )
    if rollout.terms.better_on:
        brief.better_on = rollout.terms.better_on
    if rollout.is_held:
        brief.is_held = True
    brief.waves = in_short(rollout.waves)
    return brief


def _letter(item: ModelState) -> int:
    if item.stage == "ready" and item.is_failing:
        return ord("f")
    return ord(_LETTERS.get(item.stage, "l"))
