"""Decides which jobs learn the served version's alarms, and gets these from the learning worker."""

import logging

from agent.daemon.core.feature_interface import Core
from agent.drivers.processes.worker_client import WorkerClient
from agent.features.learning.daemon.comparisons import serving
from agent.features.learning.logic.learning_routes import ALARMS_PATH
from agent.foundation.errors import AtollError
from agent.wire.catalog_documents import Job
from agent.wire.residency_matching import stays_within

_log = logging.getLogger("atoll.learning")


async def find_alarms(core: Core, worker: WorkerClient, job: Job) -> bytes:
    """Return ``PrepareRequest.alarms``. A job can go on without them: its candidate is checked for them anyway."""
    if not (_makes_candidates(core, job) and _may_learn(core, job)):
        return b""
    try:
        return (await worker.exchange("GET", ALARMS_PATH.format(name=job.dataset), b""))[0]
    except AtollError as error:
        _log.warning("job %s trains without the served version's alarms: %s", job.id, error)
        return b""


def _makes_candidates(core: Core, job: Job) -> bool:
    """Whether the job's versions are compared on the data set that it trains on, and that has a normal class."""
    dataset = core.settings.datasets.get(job.dataset)
    if job.evaluate_only or not (job.publish and dataset and dataset.collect and dataset.silence):
        return False
    deployment = core.site.site_blobs.rollouts.deployed.deployment(job.publish)
    return bool(deployment and deployment.rollout and deployment.rollout.better_on == job.dataset)


def _may_learn(core: Core, job: Job) -> bool:
    """Each made-up reading depends on many samples, which noise does not cover. It also tells of the served version."""
    if job.privacy.epsilon:
        return False
    rollouts = core.site.site_blobs.rollouts  # the catalog lacks the versions of jobs
    versions = [rollouts.model(*name.split(":", 1)) for name in serving(core)[job.dataset]]
    return bool(versions) and all(
        version
        and not version.kind.needs_upstream
        and stays_within(job.residency, version.residency, core.site.trust.groups)
        for version in versions
    )
