"""Model versions published by training jobs.

They need no signed document: the admin signed the job, which names the model and its sites, and the
job's register holds the digest of the result. So every site derives the same versions.
"""

from collections.abc import Callable, Container, Iterable
from dataclasses import replace

from agent.foundation.ids import Digest, JobId
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.rollout import is_rollout
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.state.tombstone import Tombstone
from agent.logic.identity.site_moves import common_sites
from agent.logic.serving.named.model_names import load_version
from agent.logic.site.jobs import SiteJobs
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import Deployment, Job, Key, ModelVersion, Stamp
from agent.wire.documents.site_move import SiteMove
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_kinds import ADAPTER, LANGUAGE, LOAD, ONNX, PIPELINE

Published = tuple[ModelVersion, tuple[str, ...]]
JOB_KINDS = {kind.name: kind for kind in (LANGUAGE, PIPELINE)}
"""What ``Job.publish_as`` may name for a whole model.

A submitter's job thus cannot publish an upstream, or code other than its own.
"""


def published(
    machines: Iterable[JobMachine], catalog: Catalog, tombstone: Callable[[JobId], Tombstone | None]
) -> list[Published]:
    """Each finished job's model and the names of the sites to serve it (empty: all), oldest job first."""
    found: list[tuple[Job, ModelVersion]] = []
    for machine in machines:
        job, value = machine.job, machine.value
        if job.repeat:  # cancelling is how it is stopped, so its versions stay
            for cycle_version in machine.cycle.versions if catalog.get(Key("job", job.id)) else ():
                version = _version(catalog, job, cycle_version.model, cycle_version.bytes, cycle_version.round)
                name = version_name(job.id, cycle_version.cycle)
                found.append((job, replace(version, version=name, published_ms=cycle_version.published_ms)))
            continue
        is_wanted = job.publish and not job.is_cancelled and catalog.get(Key("job", job.id))
        if value is not None and value.exported and is_wanted:
            found.append((job, _version(catalog, job, value.exported, value.exported_bytes, value.round)))
    for job in catalog.of_kind(Job):
        stone = tombstone(job.id) if job.publish and not job.is_cancelled else None
        if stone is not None and stone.model_bytes and stone.result is not None:
            found.append((job, _version(catalog, job, stone.result, stone.model_bytes, stone.round)))

    def order(job: Job, version: ModelVersion) -> tuple[Stamp, str]:
        return Stamp(version.published_ms, 0) if job.repeat else stamp_of(catalog, Key("job", job.id)), job.id

    found.sort(key=lambda pair: order(*pair))
    return [(version, job.deploy_sites) for job, version in found]


def _version(catalog: Catalog, job: Job, exported: Digest, size: int, rounds: int) -> ModelVersion:
    version = ModelVersion(
        job.publish, version_name(job.id), exported, size, "onnx", job.residency, f"job {job.id}, {rounds} rounds"
    )
    kind = ADAPTER if job.publish_base else JOB_KINDS.get(job.publish_as, ONNX)
    return replace(version, published_ms=_submitted_ms(catalog, job), base=job.publish_base).as_kind(kind)


def _submitted_ms(catalog: Catalog, job: Job) -> int:
    """No later than the signature, because a date in the future would outrank every later push."""
    return min(job.submitted_ms, stamp_of(catalog, Key("job", job.id)).wall_ms)


def served_cycles(catalog: Catalog, jobs: SiteJobs, ready: Container[bytes]) -> list[ModelVersion]:
    """The versions of standing jobs with these keys, without their files, which a job forgets after a few cycles."""
    return [
        replace(_version(catalog, job, Digest(bytes(32)), 0, 0), version=name, source=f"job {job.id}")
        for job in catalog.of_kind(Job)
        if job.repeat
        for name in version_names(job, jobs)
        if model_key(job.publish, name) in ready
    ]


def load_versions(catalog: Catalog, jobs: SiteJobs) -> dict[tuple[str, str], ModelVersion]:
    """The version that would run each job's code on requests, by name and version of the model that the job publishes.

    Its file is the job's own bundle, so the approval that an operator has given to the job holds for it, and no other.
    """
    return {
        (job.publish, name): ModelVersion(
            job.publish,
            load_version(name),
            Digest(job.code),
            0,
            "onnx",
            job.residency,
            f"job {job.id}, its load",
            weights=job.wheels,
            origin=job.origin,
        ).as_kind(LOAD)
        for job in catalog.of_kind(Job)
        if job.publish and job.code and not job.publish_as
        for name in version_names(job, jobs)
    }


class DeployedCatalog:
    """The catalog with the versions of jobs. A deployment with a rollout goes on to the newest of them.

    Only versions that are newer than the written one count, so an admin's push takes over again.
    """

    def __init__(self, catalog: Catalog, jobs: SiteJobs, is_meant: Callable[[Published], bool]) -> None:
        """``is_meant``: whether a job's ``deploy_sites`` and ``residency`` include this site."""
        self._catalog, self._jobs, self._is_meant = catalog, jobs, is_meant
        self._trained: dict[str, dict[str, Published]] = {}
        self._publishers: dict[str, list[Job]] = {}
        """By model. Jobs of older releases have no date, and are left out."""

    def refresh(self) -> None:
        """Read what the jobs have published."""
        self._trained, self._publishers = {}, {}
        for job in self._catalog.of_kind(Job):
            if job.publish and job.submitted_ms:
                self._publishers.setdefault(job.publish, []).append(job)
        for pair in published(self._jobs.machines.values(), self._catalog, self._jobs.tombstone):
            self._trained.setdefault(pair[0].name, {})[pair[0].version] = pair

    def model(self, name: str, version: str) -> ModelVersion | None:
        """See ``deployment_site_matching.ModelCatalog``."""
        trained = self._trained.get(name, {}).get(version)
        return self._catalog.model(name, version) or (trained[0] if trained else None)

    def of_kind(self, kind: type[Deployment]) -> list[Deployment]:
        """See ``deployment_site_matching.ModelCatalog``."""
        return [self._continued(deployment) for deployment in self._catalog.of_kind(kind)]

    def deployment(self, model: str) -> Deployment | None:
        """The deployment of one model."""
        written = self._read_deployment(model)
        return None if written is None else self._continued(written)

    def is_from_job(self, deployment: Deployment) -> bool:
        """Whether a job, and no admin, has chosen the version of this deployment."""
        written = self._read_deployment(deployment.model)
        return written is not None and written.version != deployment.version

    def needs_of(self, deployment: Deployment) -> Capability:
        """What a site needs to hear of this deployment's version."""
        keys = Key("deployment", deployment.model), Key("model", f"{deployment.model}:{deployment.version}")
        needs = max(map(self._catalog.needs_of, keys))
        return max(needs, Capability.STANDING_JOBS) if self.is_from_job(deployment) else needs

    def start_of(self, deployment: Deployment, ready: Container[bytes]) -> str:
        """The version with which a site enters a rollout; ``ready`` has the keys of those that other sites serve.

        A job's rollout follows the pushed version, whose own rollout may have failed. Sites no longer report that, so
        if they only serve other versions, its predecessor is the safe start.
        """
        assert deployment.rollout is not None
        model, start = deployment.model, deployment.rollout.previous
        written = self._read_deployment(model)
        if written is None or written.rollout is None or written.version != start or model_key(model, start) in ready:
            return start
        former = self.model(model, written.rollout.previous)
        if former is None or former.is_retired:
            return start
        others = (former.version, *self._trained.get(model, ()))
        return former.version if any(model_key(model, other) in ready for other in others) else start

    def has_job(self, model: str) -> bool:
        """Whether a job has published this model, or may do so."""
        return model in self._publishers

    def is_taken_back(self, version: ModelVersion) -> bool:
        """Whether an admin has retired a version, or has rolled the deployment back to one from before it."""
        signed, written = self._catalog.model(version.name, version.version), self._read_deployment(version.name)
        if signed is None or written is None:
            return False
        is_later = self._published_ms(signed.name, signed.version) > self._published_ms(written.model, written.version)
        is_pushed = version.version not in self._trained.get(version.name, ())
        return signed.is_retired or (is_pushed and is_later and not is_rollout(written))

    def is_gated(self, version: ModelVersion) -> bool:
        """Whether only a rollout may bring a job's version to a site.

        A deployment that is switched off still holds back the jobs that were submitted before that.
        """
        written = self._read_deployment(version.name)
        if not (written and written.rollout and version.published_ms):
            return False
        off_ms = stamp_of(self._catalog, Key("deployment", version.name)).wall_ms
        return written.is_active or any(
            _submitted_ms(self._catalog, job) <= off_ms and version.version in version_names(job, self._jobs)
            for job in self._publishers.get(version.name, ())
        )

    def is_passed_over(self, version: ModelVersion) -> bool:
        """Whether a job's version came after a deployment without a rollout, so that applications never got it."""
        written = self._read_deployment(version.name)
        if written is None or not written.is_active or written.rollout or written.version == version.version:
            return False
        deployed_ms = stamp_of(self._catalog, Key("deployment", version.name)).wall_ms
        return version.version in self._trained.get(version.name, ()) and version.published_ms > deployed_ms

    def _published_ms(self, model: str, version: str) -> int:
        known = self.model(model, version)
        return (known and known.published_ms) or stamp_of(self._catalog, Key("model", f"{model}:{version}")).wall_ms

    def _read_deployment(self, model: str) -> Deployment | None:
        entry = self._catalog.get(Key("deployment", model))
        return entry.body if entry is not None and isinstance(entry.body, Deployment) else None

    def _continued(self, written: Deployment) -> Deployment:
        if written.rollout is None or not written.is_active or written.model not in self._trained:
            return written
        since_ms = self._published_ms(written.model, written.version)
        for version, sites in reversed(self._trained[written.model].values()):
            known = self._catalog.model(version.name, version.version)
            both = sites or written.sites
            if sites and written.sites:
                both = common_sites(sites, written.sites, self._catalog.of_kind(SiteMove))
            is_wanted = self._is_meant((version, sites)) and (both or not sites) and not (known and known.is_retired)
            if is_wanted and version.published_ms > since_ms:
                # With ``better_on``, the written version may be a candidate that every site has declined.
                previous = (written.rollout.better_on and written.rollout.previous) or written.version
                terms = replace(written.rollout, previous=previous)
                return replace(written, version=version.version, sites=both, rollout=terms)
        return written


def stamp_of(catalog: Catalog, key: Key) -> Stamp:
    """The stamp of a document; the lowest one if the catalog lacks it."""
    entry = catalog.get(key)
    return entry.document.stamp if entry is not None else Stamp(0, 0)


def newest(models: Iterable[Published]) -> list[Published]:
    """The latest version of each model; served if no deployment names a version."""
    return list({version.name: (version, sites) for version, sites in models}.values())


def version_names(job: Job, jobs: SiteJobs) -> list[str]:
    """The names of all versions that a job may have published; a site may still serve that of an early cycle."""
    return [version_name(job.id, cycle) for cycle in range(bool(job.repeat), jobs.cycle_of(job) + 1)]


def version_name(job_id: str, cycle: int = 0) -> str:
    """The job's id as a version name of at most 64 characters; ids are never reused."""
    return (f"{job_id}.{cycle}" if cycle else job_id)[-64:].lstrip("._-")
