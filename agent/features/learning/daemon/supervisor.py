"""Runs the learning worker while a data set of this site collects, and briefly for those that no longer do."""

import asyncio
import logging
import math
from contextlib import suppress

import orjson

from agent.config.data_origins import source_origins
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.on_demand_worker import Demand, OnDemandWorker
from agent.daemon.state.stores import list_excepted_datasets
from agent.drivers.processes.child_process import Callbacks
from agent.drivers.processes.worker_client import WorkerClient
from agent.drivers.system.clock import monotonic_s
from agent.features.learning.daemon.comparisons import follow_comparisons, may_look_back
from agent.features.learning.daemon.journal_keeping import JournalKeeper
from agent.features.learning.logic.learning_messages import STATUS_REQUEST, CaseCounts, LearningSettings
from agent.features.learning.logic.learning_routes import EXPIRE_PATH, HOLD_PATH, REPEAT_PATH
from agent.foundation.errors import AtollError
from agent.foundation.ids import JobId
from agent.logic.identity.claims import is_name
from agent.wire.catalog_documents import ModelVersion
from agent.wire.messagepack_codec import pack

WORKER = "agent.features.learning.workers.learning_worker"
FOLLOW_EVERY_S = 1.0
"""Trainers start and end without notice to features."""
RESERVE_BYTES = 256 << 20
"""Samples leave this much more of the disk free than blobs do, so that models and events still find room."""
EXPIRE_EVERY_S = 3600.0
EXPIRE_AGAIN_S = 300.0
"""For data sets that have left the settings; as often as for the others."""
LINGER_S = 3.0
"""A worker that runs only for a call stays this long, because an erasure makes several."""
HOLD_S_MAX = 15.0
"""A fifth of the time that the service has to stop."""

_log = logging.getLogger("atoll.learning")


class LearningSupervisor(WorkerClient):
    """Keeps the worker's settings up to date, and calls it."""

    def __init__(self, core: Core, journal: JournalKeeper) -> None:
        super().__init__(core.settings.learning_socket, "learning worker")
        self._core = core
        self.journal = journal
        self._calls = 0
        self._needed_until = -math.inf
        self._reconfigured = asyncio.Event()
        self._compares_failures = asyncio.Event()
        self._elsewhere: dict[str, tuple[CaseCounts, ...]] = {}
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
        machines, jobs = (
            self._core.site.site_jobs.machines,
            {JobId(process.job) for process in self._core.trainers.processes()},
        )
        return {job: machines[job].job.dataset for job in jobs if job in machines}

    def list_stored(self) -> set[str]:
        """Return the data sets that have a folder of samples, even a damaged one. Blocks."""
        return {folder.name for folder in self._core.settings.samples_dir.glob("*/") if is_name(folder.name)}

    async def exchange(self, method: str, path: str, body: bytes) -> tuple[bytes, str]:
        """Call the worker. It is started if only removed data sets have samples."""
        self._calls += 1
        if self.worker.process is None:
            self._gives_up_at = None
            self.worker.follow()
        try:
            return await super().exchange(method, path, body)
        finally:
            self._calls -= 1
            self._needed_until = monotonic_s() + LINGER_S

    async def repeat_erasures(self) -> Json:
        """Apply the journal to the locked data sets. Returns ``erased``, ``is_covered`` and ``oldest_at`` of each."""
        body = {"journal": pack(self.journal.journal).hex(), "excepted": list_excepted_datasets(self._core.settings)}
        return dict(await self.call("POST", REPEAT_PATH, body))

    def reconfigure(self, _: object) -> None:
        """Follow new settings."""
        self.worker.follow()
        self._reconfigured.set()

    async def keep_tidy(self) -> None:
        """Begin the journal with the first data set, and let the samples of removed ones expire, for ever."""
        while True:
            self._reconfigured.clear()
            collecting = {name for name, part in self._core.settings.datasets.items() if part.collect}
            stored = await asyncio.to_thread(self.list_stored)
            pause_s = EXPIRE_EVERY_S
            try:
                if collecting or stored:
                    await self.journal.begin()
                if stored - collecting:
                    await self.call("POST", EXPIRE_PATH)
            except AtollError as error:
                _log.warning("the upkeep of samples has failed, and is tried again in five minutes: %s", error)
                pause_s = EXPIRE_AGAIN_S
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._reconfigured.wait()

    async def pool_evidence(self) -> None:
        """Get other sites' evidence, from the first comparison on failures on."""
        await self._compares_failures.wait()
        from agent.features.learning.daemon.pooled_evidence import PooledEvidence  # noqa: PLC0415 - loaded on first use

        await PooledEvidence(self._core, lambda: self.status, self._elsewhere).run()

    async def close(self) -> None:
        """Stop the worker for good, once it has stored the requests that wait for feedback."""
        if self.worker.process is not None:
            try:
                await asyncio.wait_for(self.call("POST", HOLD_PATH), HOLD_S_MAX)
            except (AtollError, TimeoutError):
                _log.warning("not all requests that wait for feedback were stored before the stop")
        await self.worker.close()
        await super().close()

    def _demand(self) -> Demand:
        settings = self._settings()
        folders = {folder.name for folder in self._core.settings.samples_dir.glob("*/")}
        self.abandoned = sorted(folders - {dataset.name for dataset in settings.datasets})
        is_called = self._calls or monotonic_s() < self._needed_until
        if settings.datasets or ((self.abandoned or self.worker.process) and is_called):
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
            tuple(dataset.collection_terms(name) for name, dataset in settings.datasets.items() if dataset.collect),
            tuple(sorted({*self.training().values()})),
            watched=follow_comparisons(self._core, self.status, self._elsewhere),
            sources=tuple(source_origins(settings)),
            groups=self._core.site.trust.groups,
            outside=tuple(sorted({version.name for version in versions if version.upstream_name in public})),
            era=self.journal.journal.eras[0],
        )

    def _clean_up(self) -> None:
        self.status = {"datasets": {}, "problems": []}

    def _received(self, data: bytes) -> None:
        self.status = orjson.loads(data)
        results = (result for dataset in self.status["datasets"].values() for result in dataset.get("comparisons", ()))
        if any(result.get("failures") for result in results):
            self._compares_failures.set()
