"""Which sites are likely to have the files of a model version, and which may keep a spare copy."""

from collections.abc import Container, Iterator
from typing import Final

from agent.foundation.countries import folded
from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import SiteProperties, place_of, selects
from agent.logic.catalog.replica_placement import score
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member_addresses import is_hidden, is_reachable
from agent.logic.membership.swim import Swim
from agent.logic.site.models.blob_location_hints import BlobLocationHints
from agent.logic.site.models.trained_versions import DeployedCatalog
from agent.logic.site.models.version_selection import ModelVersions
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import SiteRecord
from agent.wire.residency_matching import is_within

TIER_ORDER: Final = {"core": 0, "regional": 1}
"""Cores have the largest disks and the best links."""


class FileLocations:
    """Reads catalog and members; changes nothing."""

    def __init__(
        self,
        claims: Claims,
        swim: Swim,
        identities: KnownIdentities,
        versions: ModelVersions,
        deployed: DeployedCatalog,
        leads: BlobLocationHints,
    ) -> None:
        self._own_place = place_of(claims)
        self._swim = swim
        self._identities = identities
        self._versions = versions
        self._deployed = deployed
        self._leads = leads

    def living_record(self, site: SiteId) -> SiteRecord | None:
        """Return the record of this site or of a member; None if that is not running.

        A suspect does not count, because a site that has lost all others never declares them dead.
        """
        if site == self._swim.record.site:
            return self._swim.record
        member = self._swim.members().get(site)
        return member.record if member is not None and member.state == "alive" else None

    def list_likely_holders(self, version: ModelVersion) -> list[SiteId]:
        """Return the running sites that serve a version or had it first, metered ones last."""
        leads = self._leads.of_model(version, is_alone=True)
        sites = dict.fromkeys((*leads.origins, *leads.holders()))
        records = [record for site in sites if (record := self.living_record(site)) is not None]
        return [record.site for record in sorted(records, key=lambda record: record.is_metered)]

    def is_excluded_here(self, version: ModelVersion) -> bool:
        """Whether the version's residency forbids its files at this site."""
        return not is_within(self._own_place.jurisdiction, version.residency, self._identities.groups)

    def is_kept_within_residency(self, version: ModelVersion) -> bool:
        """Whether a running site within the version's residency serves it, or had it first.

        A site outside cannot ask for more proof, because it is told nothing about the files.
        """
        holders = filter(None, map(self._identities.get, self.list_likely_holders(version)))
        groups = self._identities.groups
        return any(is_within(holder.claims.jurisdiction, version.residency, groups) for holder in holders)

    def list_absent_sites(self, version: ModelVersion) -> list[SiteId]:
        """Return the sites that are chosen to serve a version if all of them are off, and otherwise none."""
        groups, deployments = self._identities.groups, self._list_deployments(version)
        absent = []
        for site, place, _ in self._list_sites() if deployments else ():
            if all(selects(deployment, version.residency, place, groups) for deployment in deployments):
                if self.living_record(site) is not None:
                    return []
                absent.append(site)
        return absent

    def list_keepers(self, version: ModelVersion) -> list[SiteId]:
        """Return the sites that may keep a spare copy, best first. Those that fetch the files anyway cost nothing."""
        deployment = self._deployed.deployment(version.name)
        fetchers = () if deployment and deployment.replicas_max else self._leads.of_model(version).fetchers
        fetch_order = {site: position for position, site in enumerate(fetchers)}
        groups = self._identities.groups

        def rank(keeper: tuple[SiteRecord, SiteProperties]) -> tuple[float, ...]:
            record, place = keeper
            is_selected = deployment is not None and selects(deployment, version.residency, place, groups)
            return (
                record.status != "alive",
                fetch_order.get(record.site, len(fetch_order)),
                not is_selected,
                is_hidden(record),
                TIER_ORDER.get(place.tier, len(TIER_ORDER)),
                -score(record.site, version.name, 1.0),
            )

        return [record.site for record, _ in sorted(self._keepers(version), key=rank)]

    def may_keep_here(self, version: ModelVersion, holder: SiteId) -> bool:
        """Whether this site is among ``list_keepers`` at a site that has the files."""
        here = folded(self._own_place.jurisdiction)
        return _takes_spares(self._swim.record) and here in self._list_jurisdictions(version, holder)

    def find_left_to_this_site(self, versions: dict[bytes, ModelVersion]) -> Iterator[bytes]:
        """Yield the keys of the versions that an older site has, and that this site looks after in its place."""
        members = self._swim.members()
        older = {site for site, member in members.items() if not supports(member.record, Capability.RECOVERY)}
        served = frozenset[bytes]().union(*{members[site].ready for site in older})
        me = self._swim.record.site
        for key, version in versions.items():
            is_at_older_site = key in served or version.origin in older
            may_keep = is_at_older_site and self.may_keep_here(version, SiteId(version.origin))
            if may_keep and all(me <= record.site for record, _ in self._keepers(version)):
                yield key

    def _keepers(self, version: ModelVersion) -> Iterator[tuple[SiteRecord, SiteProperties]]:
        me = self._swim.record.site
        if self.may_keep_here(version, me):
            yield self._swim.record, self._own_place
        allowed = set(self._list_jurisdictions(version, me))
        for site, candidate in self._versions.shortlists.candidates().items():
            record, is_allowed = self.living_record(site), folded(candidate.place.jurisdiction) in allowed
            if record and is_reachable(record) and _takes_spares(record) and is_allowed:
                yield record, candidate.place

    def _list_jurisdictions(self, version: ModelVersion, holder: SiteId) -> Iterator[str]:
        """Yield those of the sites that are chosen to serve the version, so that a copy reaches no further country.

        Without such a site, as when the only one is gone for good, a copy stays in the country of its ``holder``.
        """
        groups, deployments = self._identities.groups, self._list_deployments(version)
        key, is_served = model_key(version.name, version.version), False
        for _, place, ready in self._list_sites():
            selections = (selects(deployment, (), place, groups) for deployment in deployments)
            is_chosen = all(selections) if deployments else key in ready
            if is_chosen and is_within(place.jurisdiction, version.residency, groups):
                is_served = True
                yield folded(place.jurisdiction)
        if not is_served and (jurisdiction := self._find_jurisdiction(holder)) is not None:
            labels = version.residency, *(deployment.jurisdictions for deployment in deployments)
            if all(is_within(jurisdiction, label, groups) for label in labels):
                yield folded(jurisdiction)

    def _find_jurisdiction(self, site: SiteId) -> str | None:
        if site == self._swim.record.site:
            return self._own_place.jurisdiction
        identity = self._identities.get(site)
        return None if identity is None else identity.claims.jurisdiction

    def _list_deployments(self, version: ModelVersion) -> list[Deployment]:
        """Return all that have to select a site; none if only operators have loaded the version."""
        own = self._deployed.deployment(version.name)
        if own is None and (job := self._leads.find_publisher(version)):
            own = Deployment(version.name, version.version, job.deploy_sites)
        needed = [own, self._deployed.deployment(version.base_name)] if version.base else [own]
        active = [deployment for deployment in needed if deployment is not None and deployment.is_active]
        return active if len(active) == len(needed) else []

    def _list_sites(self) -> Iterator[tuple[SiteId, SiteProperties, Container[bytes]]]:
        """Yield each with the versions that it serves. Sites that are off count: a spare copy is made for that case."""
        yield self._swim.record.site, self._own_place, {served.key for served in self._swim.record.serving}
        for site, member in self._swim.members().items():
            if (identity := self._identities.get(site)) is not None and not self._identities.is_gone(site):
                yield site, place_of(identity.claims), member.ready


def _takes_spares(record: SiteRecord) -> bool:
    return not record.is_metered and supports(record, Capability.RECOVERY)
