"""Model versions published by training jobs.

They need no signed document: the admin signed the job, which names the model and its sites, and the
job's register holds the digest of the result. So every site derives the same versions.
"""

from collections.abc import Callable, Iterable

from agent.catalog.catalog import Catalog
from agent.federation.job_state_machine import JobMachine
from agent.federation.state.tombstone import Tombstone
from agent.foundation.ids import Digest, JobId
from agent.serving.named.model_names import load_version
from agent.wire.catalog_documents import Job, Key, ModelVersion, Stamp
from agent.wire.model_kinds import LANGUAGE, LOAD, ONNX, PIPELINE

Published = tuple[ModelVersion, tuple[str, ...]]
JOB_KINDS = {kind.name: kind for kind in (LANGUAGE, PIPELINE)}
"""What ``Job.publish_as`` may name. A submitter's job thus cannot publish an upstream, or code other than its own."""


def published(
    machines: Iterable[JobMachine], catalog: Catalog, tombstone: Callable[[JobId], Tombstone | None]
) -> list[Published]:
    """Each finished job's model and the names of the sites to serve it (empty: all), oldest job first."""
    found: list[tuple[Job, ModelVersion]] = []
    for machine in machines:
        job, value = machine.job, machine.value
        is_wanted = job.publish and not job.is_cancelled and catalog.get(Key("job", job.id))
        if value is not None and value.exported and is_wanted:
            found.append((job, _version(job, value.exported, value.exported_bytes, value.round)))
    for job in catalog.of_kind(Job):
        stone = tombstone(job.id) if job.publish and not job.is_cancelled else None
        if stone is not None and stone.model_bytes and stone.result is not None:
            found.append((job, _version(job, stone.result, stone.model_bytes, stone.round)))
    found.sort(key=lambda one: (stamp_of(catalog, Key("job", one[0].id)), one[0].id))
    return [(version, job.deploy_sites) for job, version in found]


def _version(job: Job, exported: Digest, size: int, rounds: int) -> ModelVersion:
    version = ModelVersion(
        job.publish, version_name(job.id), exported, size, "onnx", job.residency, f"job {job.id}, {rounds} rounds"
    )
    return version.as_kind(JOB_KINDS.get(job.publish_as, ONNX))


def load_versions(catalog: Catalog) -> dict[tuple[str, str], ModelVersion]:
    """The version that would run each job's code on requests, by name and version of the model that the job publishes.

    Its file is the job's own bundle, so the approval that an operator has given to the job holds for it, and no other.
    """
    return {
        (job.publish, version_name(job.id)): ModelVersion(
            job.publish,
            load_version(version_name(job.id)),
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
    }


def stamp_of(catalog: Catalog, key: Key) -> Stamp:
    """The stamp of a document; the lowest one if the catalog lacks it."""
    entry = catalog.get(key)
    return entry.document.stamp if entry is not None else Stamp(0, 0)


def newest(models: Iterable[Published]) -> list[Published]:
    """The latest version of each model; served if no deployment names a version."""
    return list({version.name: (version, sites) for version, sites in models}.values())


def version_name(job_id: str) -> str:
    """The job's id as a version name of at most 64 characters; ids are never reused."""
    return job_id[-64:].lstrip("._-")
