"""What catalog, jobs and members' records say about the places of a published file (``site/models/blob_search.py``)."""

from collections.abc import Iterator
from functools import partial

from agent.foundation.ids import Digest, SiteId
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.catalog.rollout import in_order, is_rollout, waves
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.serving.named.model_names import load_version
from agent.logic.site.jobs import SiteJobs
from agent.logic.site.models.blob_search import FileSet, LocationHints, count_begun
from agent.logic.site.models.trained_versions import version_names
from agent.logic.site.models.version_selection import ModelVersions
from agent.wire.catalog_documents import Deployment, Job, Key, ModelVersion
from agent.wire.gateway_control_messages import model_key


class BlobLocationHints:
    """Reads catalog, jobs and members; changes nothing."""

    def __init__(
        self, catalog: Catalog, swim: Swim, identities: KnownIdentities, site_jobs: SiteJobs, versions: ModelVersions
    ) -> None:
        """``versions`` says where replicas are placed."""
        self._catalog, self._swim, self._identities = catalog, swim, identities
        self._site_jobs, self._versions = site_jobs, versions

    def of_model(self, version: ModelVersion, *, is_alone: bool = False) -> LocationHints:
        """For the files of a model. Sites fetch in the order of a rollout, so that each has earlier waves in front.

        ``is_alone``: this site does not take its place in that order.
        """
        job = self.find_publisher(version)
        origins = (*_named(version.origin), *(() if job is None else self._keepers(job)))
        wanting = [] if is_alone else self._wanting(version, job)
        if wanting and version.kind.is_adapter:  # a site without the base would be waited for in vain
            with_base = {self._swim.record.site, *self._versions.bases.list_hosts(version.base_name)}
            wanting = [site for site in wanting if site in with_base]
        fetchers = in_order(f"{version.name}:{version.version}", wanting)
        holders = partial(self._serving, model_key(version.name, version.version))
        return LocationHints(
            version.residency,
            origins,
            holders,
            fetchers,
            partial(self._guesses, version),
            begun=self._count_begun(version, fetchers),
            file_set=FileSet(model_key(version.name, version.version), len(version.blobs), version.bytes),
        )

    def of_job(self, job: Job) -> LocationHints:
        """For the files that were submitted with a job, perhaps at a site outside of its residency."""
        machine = self._site_jobs.machines.get(job.id)
        has_begun = machine is not None and machine.value is not None
        origins = (*_named(job.origin), *(self._keepers(job) if has_begun else ()))
        fetchers = in_order(job.id, self._selected(Deployment("", "", ()), job.residency))
        return LocationHints((), origins, fetchers=fetchers, guesses=self._publishing_sites)

    def of_blob(self, digest: Digest, residency: tuple[str, ...]) -> LocationHints:
        """For any blob that only this site looks for."""
        for version in self._versions.all_versions().values():
            if digest in version.blobs:
                found = self.of_model(version)
                return LocationHints(residency, found.origins, found.holders, guesses=found.guesses)
        machines = self._site_jobs.machines.values()
        keepers = [site for machine in machines if machine.needs(digest) for site in self._keepers(machine.job)]
        return LocationHints(residency, guesses=lambda: keepers)

    def _count_begun(self, version: ModelVersion, fetchers: list[SiteId]) -> int | None:
        entry = self._catalog.get(Key("deployment", version.name))
        deployment = entry.body if entry else None
        if not (isinstance(deployment, Deployment) and deployment.version == version.version):
            return None
        if deployment.rollout is None or not is_rollout(deployment):
            return None
        planned = waves(deployment.rollout, f"{version.name}:{version.version}", fetchers)
        return count_begun(planned, self._swim.record.site)

    def find_publisher(self, version: ModelVersion) -> Job | None:
        """The job that has published a version, if one has."""
        jobs = (job for job in self._catalog.of_kind(Job) if job.publish == version.name)
        named = ((job, name) for job in jobs for name in version_names(job, self._site_jobs))
        return next((job for job, name in named if version.version in (name, load_version(name))), None)

    def _keepers(self, job: Job) -> tuple[SiteId, ...]:
        """The sites that store a job's files: its aggregator and its committee."""
        machine = self._site_jobs.machines.get(job.id)
        if machine is None or machine.value is None:
            return job.committee
        return (machine.value.aggregator, *machine.holders)

    def _wanting(self, version: ModelVersion, job: Job | None) -> list[SiteId]:
        """The sites that are to serve a version; none if only an operator has loaded it here."""
        for placed in self._versions.placements(as_written=True, name=version.name):
            deployment = placed.deployment
            if deployment.replicas_max:
                return [self._swim.record.site]  # no other is known to fetch it now
            if deployment.version == version.version:
                return list(placed.holders) or self._selected(deployment, version.residency)
        if job is None:
            return []
        return self._selected(Deployment("", "", job.deploy_sites), version.residency)

    def _selected(self, deployment: Deployment, residency: tuple[str, ...]) -> list[SiteId]:
        """This site, and the living members that a deployment selects."""
        groups, identity_of = self._identities.groups, self._identities.get
        return [
            self._swim.record.site,
            *(
                site
                for site, member in self._swim.members().items()
                if member.state == "alive"
                and (identity := identity_of(site)) is not None
                and selects(deployment, residency, place_of(identity.claims), groups)
            ),
        ]

    def _serving(self, *keys: bytes) -> list[SiteId]:
        members = self._swim.members().values()
        return [member.site for member in members if not member.ready.isdisjoint(keys)]

    def _guesses(self, version: ModelVersion) -> Iterator[SiteId]:
        """Yield sites that may have the version's files.

        These are the sites that refuse this version or serve any version of the model; without such sites, the sites
        where models were pushed.
        """
        key = model_key(version.name, version.version)
        others = (other for other in self._catalog.of_kind(ModelVersion) if other.name == version.name)
        found = self._serving(*(model_key(other.name, other.version) for other in others))
        found += [member.site for member in self._swim.members().values() if key in member.refused]
        yield from found or self._publishing_sites()

    def _publishing_sites(self) -> list[SiteId]:
        return [SiteId(version.origin) for version in self._catalog.of_kind(ModelVersion) if version.origin]


def _named(origin: bytes) -> tuple[SiteId, ...]:
    return (SiteId(origin),) if origin else ()
