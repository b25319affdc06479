"""The members that rank highest for each deployment with replicas, so that placement need not rank everybody again."""

from collections.abc import Mapping, Sequence

from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import PlacementCandidate, chosen_among, place_of
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import is_reachable
from agent.logic.membership.swim import Swim
from agent.logic.site.models.member_index import MemberIndex
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.membership_records import SiteRecord

_Wanted = tuple[Deployment, ModelVersion]
VERSIONS_MAX = 2
"""Shortlists of one model: a rollout has two versions."""


class ReplicaShortlists:
    """The shortlists. A changed member is compared only with the shortlist, unless it is on the shortlist itself."""

    def __init__(self, swim: Swim, identities: KnownIdentities, index: MemberIndex) -> None:
        """Consumes ``index.changed_for_replicas``."""
        self._swim, self._identities, self._index = swim, identities, index
        self._candidates: dict[SiteId, PlacementCandidate] = {}
        self._lists: dict[str, dict[_Wanted, list[SiteId]]] = {}
        """By model."""
        self._valid_for = (index.has_older, index.all_spare_metered, identities.groups)

    def takes_replicas(self, record: SiteRecord) -> bool:
        """Whether a member can get replicas.

        Older sites place no replicas at hidden sites, and all sites must compute the same placement.
        """
        is_callable = not record.closed if self._index.has_older else is_reachable(record)
        return record.status == "alive" and is_callable

    def candidates(self) -> Mapping[SiteId, PlacementCandidate]:
        """Return all living members."""
        self._catch_up()
        return self._candidates

    def of(self, deployment: Deployment, model: ModelVersion) -> Sequence[PlacementCandidate]:
        """Return the members that would get the deployment's replicas if this site were left out."""
        self._catch_up()
        lists, wanted = self._lists.setdefault(deployment.model, {}), (deployment, model)
        if (found := lists.get(wanted)) is None:
            if len(lists) >= VERSIONS_MAX:
                del lists[next(iter(lists))]
            everybody = self._candidates.values()
            found = lists[wanted] = chosen_among(*wanted, everybody, self._identities.groups)
        return [self._candidates[site] for site in found]

    def _catch_up(self) -> None:
        changed, groups = self._index.changed_for_replicas, self._identities.groups
        if self._valid_for != (rules := (self._index.has_older, self._index.all_spare_metered, groups)):
            self._valid_for = rules
            self._lists.clear()
            changed.update(self._swim.members())
        if not changed:
            return
        for site in changed:
            self._update_candidate(site)
        newcomers = [self._candidates[site] for site in changed if site in self._candidates]
        for lists in self._lists.values():
            for wanted, sites in tuple(lists.items()):
                if changed.isdisjoint(sites):
                    rivals = [*(self._candidates[site] for site in sites), *newcomers]
                    lists[wanted] = chosen_among(*wanted, rivals, groups)
                else:
                    del lists[wanted]
        changed.clear()

    def _update_candidate(self, site: SiteId) -> None:
        member, identity = self._swim.members().get(site), self._identities.get(site)
        if member is None or identity is None or member.state not in REACHABLE:
            self._candidates.pop(site, None)
            return
        self._candidates[site] = PlacementCandidate(
            site,
            place_of(identity.claims),
            member.record.capacity,
            self.takes_replicas(member.record),
            refuses=member.refused,
            is_spared=self._index.is_spared(member.record),
            level=member.record.level,
        )
