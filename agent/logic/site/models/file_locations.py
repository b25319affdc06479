"""Which sites are likely to have the files of a model version, and which may keep a spare copy."""

from collections.abc import Iterator
from functools import cache, partial
from typing import Final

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
from agent.wire.catalog_documents import ModelVersion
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

    def may_keep_here(self, version: ModelVersion) -> bool:
        """Whether this site is among ``list_keepers``."""
        return _takes_spares(self._swim.record) and self._allows(version, self._own_place.jurisdiction)

    def find_left_to_this_site(self, versions: dict[bytes, ModelVersion]) -> Iterator[bytes]:
        """Yield the keys of the versions that an older site has, and that this site looks after in its place."""
        members = self._swim.members()
        older = {site for site, member in members.items() if not supports(member.record, Capability.RECOVERY)}
        served = frozenset[bytes]().union(*{members[site].ready for site in older})
        me = self._swim.record.site
        for key, version in versions.items():
            is_at_older_site = key in served or version.origin in older
            may_keep = is_at_older_site and self.may_keep_here(version)
            if may_keep and all(me <= record.site for record, _ in self._keepers(version)):
                yield key

    def _keepers(self, version: ModelVersion) -> Iterator[tuple[SiteRecord, SiteProperties]]:
        if self.may_keep_here(version):
            yield self._swim.record, self._own_place
        allows = cache(partial(self._allows, version))
        for site, candidate in self._versions.shortlists.candidates().items():
            record = self.living_record(site)
            if record and is_reachable(record) and _takes_spares(record) and allows(candidate.place.jurisdiction):
                yield record, candidate.place

    def _allows(self, version: ModelVersion, jurisdiction: str) -> bool:
        deployment = self._deployed.deployment(version.name)
        labels = version.residency, deployment.jurisdictions if deployment else ()
        return all(is_within(jurisdiction, label, self._identities.groups) for label in labels)


def _takes_spares(record: SiteRecord) -> bool:
    return not record.is_metered and supports(record, Capability.RECOVERY)
