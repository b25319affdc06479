"""Runs the learning worker while a data set of this site collects."""

import orjson

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.on_demand_worker import Demand, OnDemandWorker
from agent.daemon.learning.comparisons import follow_comparisons, may_look_back
from agent.drivers.processes.child_process import Callbacks
from agent.drivers.processes.learning_client import LearningClient
from agent.foundation.ids import JobId
from agent.wire.catalog_documents import ModelVersion
from agent.wire.internal.learning_messages import STATUS_REQUEST, LearningSettings
from agent.wire.messagepack_codec import pack
from agent.wire.origin import Origin

WORKER = "agent.workers.learning.learning_worker"
FOLLOW_EVERY_S = 1.0
"""Trainers start and end without notice to features."""
RESERVE_BYTES = 256 << 20
"""Samples leave this much more of the disk free than blobs do, so that models and events still find room."""


class LearningSupervisor(LearningClient):
    """Keeps the worker's settings up to date, and calls it."""

    def __init__(self, core: Core) -> None:
        super().__init__(core.settings.learning_socket)
        self._core = core
        self.status: Json = {"datasets": {}, "problems": []}
        """The worker's last report."""
        self.abandoned: list[str] = []
        """Data sets that have samples and no longer collect."""
        callbacks = Callbacks(self._received, lambda _: None, ping=STATUS_REQUEST)
        self.worker = OnDemandWorker(
            "learning worker", WORKER, callbacks, self._demand, self._clean_up, core.driver.spawn
        )

    def training(self) -> dict[str, str]:
        """Return the data set of each job that has a trainer here."""
        machines, jobs = self._core.site.site_jobs.machines, {JobId(one.job) for one in self._core.trainers.processes()}
        return {job: machines[job].job.dataset for job in jobs if job in machines}

    async def close(self) -> None:
        """Stop the worker for good."""
        await self.worker.close()
        await super().close()

    def _demand(self) -> Demand:
        settings = self._settings()
        folders = {folder.name for folder in self._core.settings.samples_dir.glob("*/")}
        self.abandoned = sorted(folders - {dataset.name for dataset in settings.datasets})
        if settings.datasets:
            return Demand(pack(settings), FOLLOW_EVERY_S)
        return Demand(None, FOLLOW_EVERY_S if may_look_back(self._core) else None)

    def _settings(self) -> LearningSettings:
        settings = self._core.settings
        public = {name for name, upstream in settings.upstreams.items() if upstream.public}
        versions = self._core.site.catalog.of_kind(ModelVersion) if public else ()
        return LearningSettings(
            str(settings.learning_socket),
            str(settings.calls_socket),
            str(settings.samples_dir),
            str(settings.recent_log),
            settings.storage.blob_reserve_bytes + RESERVE_BYTES,
            tuple(one.collection_terms(name) for name, one in settings.datasets.items() if one.collect),
            tuple(sorted({*self.training().values()})),
            watched=follow_comparisons(self._core, self.status),
            sources=tuple(Origin("source", name, source.residency) for name, source in settings.sources.items()),
            groups=self._core.site.trust.groups,
            outside=tuple(sorted({version.name for version in versions if version.upstream in public})),
        )

    def _clean_up(self) -> None:
        self.status = {"datasets": {}, "problems": []}

    def _received(self, data: bytes) -> None:
        self.status = orjson.loads(data)
