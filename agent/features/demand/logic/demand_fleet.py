"""The fleet as placement by demand sees it: who may take a model, who has it, and how far away they are."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from agent.features.demand.logic.environment import Label, Neighbor
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.catalog.deployment_site_matching import PlacementCandidate, place_of, selects
from agent.logic.catalog.replica_placement import TIERS, score
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.coordinator_choice import Candidate, CoordinatorChoice, list_drawbacks
from agent.logic.membership.swim import Swim
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.replica_shortlists import ReplicaShortlists
from agent.logic.site.models.scaling_machine import Offered
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Deployment
from agent.wire.documents.kinds import capability_for_version
from agent.wire.membership_records import SiteRecord
from agent.wire.model_inventory import handover_key, no_adapters_key, unplaced_key
from agent.wire.placement_messages import ONLY_HERE, split_mark
from agent.wire.residency_matching import is_within

NEIGHBORS_PER_TIER: Final = 3
DISTANCES_KEPT_S: Final = 4.0
UNKNOWN_RTT_S: Final = 0.1
"""For a member that was neither measured nor estimated: farther than a neighbor, but no reason for a download."""
OTHER_REGION_S: Final = 0.005
"""Added to the round trip to another region: a copy in a site's own region also outlasts a cut of the backbone."""
METERED_S: Final = 0.5
"""Added to the round trip to a metered site, which gets requests only if no other can answer them."""


class AdapterLimits(Struct):
    """What decides whether a site with the base model serves an adapter."""

    places: Deployment
    residency: tuple[str, ...]
    base_residency: tuple[str, ...]
    engine: str


@dataclass(slots=True)
class _Selection:
    """The sites that a deployment selects. Most deployments select the same ones, and share this."""

    selected: frozenset[SiteId]
    """Alive and not drained, this site included."""
    hosts: list[SiteId]
    """Those of them whose release takes models by demand."""
    jurisdictions: tuple[str, ...]
    coordinators: CoordinatorChoice
    by_distance: list[list[Neighbor]] = field(default_factory=list)
    """The other hosts that are not metered, for each tier."""


class DemandFleet:
    """The part of ``agent.features.demand.logic.environment.Environment`` that is about other sites."""

    def __init__(
        self, claims: Claims, swim: Swim, identities: KnownIdentities, index: MemberIndex, shortlists: ReplicaShortlists
    ) -> None:
        self.me = swim.record.site
        self._place = place_of(claims)
        self._swim = swim
        self._identities = identities
        self._index = index
        self._shortlists = shortlists
        self.offered: Mapping[str, Offered] = {}
        self.marks: Mapping[str, AdapterLimits] = {}
        """What the marks of labels stand for."""
        self.own_refusals = frozenset[bytes]()
        """The ``no_adapters_key`` of each engine that takes no adapters here."""
        self._basis: object = None
        self._sites: dict[SiteId, PlacementCandidate] = {}
        self._refusing: dict[bytes, list[SiteId]] = {}
        self._by_selectors: dict[object, _Selection] = {}
        self._by_model: dict[str, _Selection] = {}
        self._coordinators: dict[str, SiteId] = {}
        self._rtts_s: dict[SiteId, float] = {}
        self._measured_until = 0.0

    def offer(self, offered: Mapping[str, Offered]) -> None:
        """Take the models that follow demand."""
        if offered != self.offered:
            self.offered = offered
            self._basis = None
            self._index.watch({key for model in offered.values() for key in model.keys})

    def catch_up(self, now: float) -> bool:
        """Forget what is outdated; returns whether the hosts may have changed."""
        if now >= self._measured_until:
            self._measured_until = now + DISTANCES_KEPT_S
            self._rtts_s.clear()
            for selection in self._by_selectors.values():
                selection.by_distance = []
        record = self._swim.record
        me = PlacementCandidate(self.me, self._place, record.capacity, record.status == "alive", self.own_refusals)
        own_state = me, record.closed, self._swim.is_isolated
        basis = self._index.fitness_changes, len(self._swim.members()), own_state, self._identities.groups
        if basis == self._basis or not self.offered:
            return False
        self._basis = basis
        members = self._swim.members()
        self._sites = {site: found for site, found in self._shortlists.candidates().items() if site in members}
        self._sites[self.me] = me
        self._refusing = {}
        for site, candidate in self._sites.items():
            for key in candidate.refuses:
                self._refusing.setdefault(key, []).append(site)
        self._by_selectors.clear()
        self._by_model.clear()
        self._coordinators.clear()
        return True

    def host_jurisdictions(self, model: str, label: Label = ()) -> tuple[str, ...]:
        """Where sites run that may take a model, and answer such requests."""
        selection = self._selection(model)
        if not label:
            return selection.jurisdictions
        hosts = (site for site in selection.hosts if self.allows(label, site))
        return tuple(sorted({self._sites[site].place.jurisdiction for site in hosts}))

    def is_selected(self, model: str) -> bool:
        """Whether the deployment selects this site, and it is not drained."""
        return self.me in self._selection(model).selected

    def other_holders(self, model: str) -> set[SiteId]:
        """As ``holders``, without this site."""
        return (self._servers(model) - self.leaving(model)) & self._selection(model).selected

    def leaving(self, model: str) -> set[SiteId]:
        """The other sites whose copy needs a successor: it has moved or fails, or the site is too hot."""
        keys = self.offered[model].keys if self._refusing else ()
        return {site for key in keys for site in self._refusing.get(handover_key(key), ())}

    def is_told_unplaced(self, model: str) -> bool:
        """Whether another site coordinates the model, and says that all have refused it."""
        keys = self.offered[model].keys if self._refusing else ()
        return any(self.coordinator(model) in self._refusing.get(unplaced_key(key), ()) for key in keys)

    def is_announced(self, model: str, key: bytes) -> bool:
        """Whether another site that may take the model lists a key as refused."""
        return key in self._refusing and not self._selection(model).selected.isdisjoint(self._refusing[key])

    # --- see ``Environment`` --------------------------------------------------------------------
    def nearest_copy(self, model: str, label: Label) -> Neighbor | None:
        """Also a copy that its site is handing over."""
        sites = self._sites
        servers = (site for site in self._servers(model) if site in sites and sites[site].is_taking)
        return min((Neighbor(self._rtt_s(site), site) for site in servers if self.allows(label, site)), default=None)

    def neighbors(self, model: str, label: Label) -> Iterable[Neighbor]:
        """Without those that have a copy."""
        selection = self._selection(model)
        if not selection.by_distance:
            selection.by_distance = [sorted(self._list_tier(selection, tier)) for tier in TIERS]
        servers = self._servers(model)
        found: list[Neighbor] = []
        for tier in selection.by_distance:
            vacant = (other for other in tier if other.site not in servers and self.allows(label, other.site))
            found += islice(vacant, NEIGHBORS_PER_TIER)
        return sorted(found)

    def hosts(self, model: str, label: Label) -> Iterable[SiteId]:
        """In the order of ``ranked``."""
        hosts = self._selection(model).hosts
        if self._swim.is_isolated:  # such a site declares no other dead
            hosts = [site for site in hosts if site == self.me]
        return self.ranked(model, (site for site in hosts if self.allows(label, site)))

    def ranked(self, model: str, sites: Iterable[SiteId]) -> list[SiteId]:
        """Sort sites for a copy that serves the whole fleet: cores first, and then by a hash that favors capacity."""
        return sorted(sites, key=partial(self._rank, model))

    def is_higher_tier(self, site: SiteId) -> bool:
        """By its certificate."""
        return TIERS.index(self._sites[site].place.tier) > TIERS.index(self._place.tier)

    def allows(self, label: Label, site: SiteId) -> bool:
        """A site that is not known is outside of every label."""
        if not label:
            return True
        label, mark = split_mark(label)
        if mark and not self._takes_adapters(mark, site):
            return False
        if label == ONLY_HERE:
            return site == self.me
        return site in self._sites and is_within(self._sites[site].place.jurisdiction, label, self._identities.groups)

    def _takes_adapters(self, mark: str, site: SiteId) -> bool:
        limits, candidate = self.marks.get(mark), self._sites.get(site)
        if limits is None or candidate is None or candidate.level < Capability.ENGINES:
            return False
        groups = self._identities.groups
        return (
            selects(limits.places, limits.residency, candidate.place, groups)
            and is_within(candidate.place.jurisdiction, limits.base_residency, groups)
            and not (candidate.refuses and no_adapters_key(limits.engine) in candidate.refuses)
        )

    def coordinator(self, model: str) -> SiteId:
        """One of its hosts. Each part of a divided fleet has its own, so that each can get its copies."""
        if model not in self._coordinators:
            self._coordinators[model] = self._selection(model).coordinators.choose(model)
        return self._coordinators[model]

    def coordinated(self) -> Collection[str]:
        """See ``coordinator``."""
        return [model for model in self.offered if self.coordinator(model) == self.me]

    def name_of(self, site: SiteId) -> str:
        """Its short id, if it has died meanwhile."""
        return self._sites[site].place.name if site in self._sites else short(site)

    # --- caches ----------------------------------------------------------------------------------
    def _rank(self, model: str, site: SiteId) -> tuple[bool, int, float]:
        candidate = self._sites[site]
        tier = TIERS.index(candidate.place.tier)
        return self._record(site).is_metered, -tier, -score(site, model, candidate.capacity)

    def _servers(self, model: str) -> set[SiteId]:
        return set[SiteId]().union(*map(self._index.servers, self.offered[model].keys))

    def _record(self, site: SiteId) -> SiteRecord:
        return self._swim.record if site == self.me else self._swim.members()[site].record

    def _rtt_s(self, site: SiteId) -> float:
        if site not in self._rtts_s:
            measured_s = self._swim.distance_s(site)
            rtt_s = UNKNOWN_RTT_S if measured_s is None else measured_s
            if self._sites[site].place.region != self._place.region:
                rtt_s += OTHER_REGION_S
            if self._record(site).is_metered:
                rtt_s += METERED_S
            self._rtts_s[site] = rtt_s
        return self._rtts_s[site]

    def _list_tier(self, selection: _Selection, tier: str) -> Iterator[Neighbor]:
        is_higher = TIERS.index(tier) > TIERS.index(self._place.tier)
        for site in selection.hosts:
            if site != self.me and self._sites[site].place.tier == tier and not self._record(site).is_metered:
                yield Neighbor(self._rtt_s(site), site, is_higher)

    def _selection(self, model: str) -> _Selection:
        if model not in self._by_model:
            deployment = self.offered[model].deployment
            residency = self.offered[model].version.residency
            needs = capability_for_version(self.offered[model].version)
            places = deployment.sites, deployment.tiers, deployment.regions, deployment.jurisdictions
            selectors = *places, residency, needs
            if selectors not in self._by_selectors:
                self._by_selectors[selectors] = self._select(deployment, residency, needs)
            self._by_model[model] = self._by_selectors[selectors]
        return self._by_model[model]

    def _select(self, deployment: Deployment, residency: tuple[str, ...], needs: Capability) -> _Selection:
        sites = self._sites
        selected = [
            site
            for site, candidate in sites.items()
            if candidate.is_taking and selects(deployment, residency, candidate.place, self._identities.groups)
        ]
        hosts = [site for site in selected if supports(self._record(site), max(Capability.DEMAND, needs))]
        coordinators = (
            Candidate(list_drawbacks(self._record(site), sites[site].place.tier), site, is_alive=True)
            for site in hosts or [self.me]
        )
        jurisdictions = tuple(sorted({sites[site].place.jurisdiction for site in hosts}))
        return _Selection(frozenset(selected), hosts, jurisdictions, CoordinatorChoice(coordinators, sees_half=True))
