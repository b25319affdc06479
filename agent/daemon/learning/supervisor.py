"""Runs the learning worker while a data set of this site collects."""

import asyncio
from contextlib import suppress

import orjson

from agent.daemon.api.json_bodies import Json
from agent.daemon.core.feature_interface import Core
from agent.daemon.learning.comparisons import follow_comparisons
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.processes.learning_client import LearningClient
from agent.foundation.ids import JobId
from agent.wire.internal.learning_messages import STATUS_REQUEST, LearningSettings
from agent.wire.messagepack_codec import pack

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
        self.process: ChildProcess | None = None
        self.status: Json = {"datasets": {}, "problems": []}
        """The worker's last report."""
        self.abandoned: list[str] = []
        """Data sets that have samples and no longer collect."""
        self._changed = asyncio.Event()
        self._is_closed = False

    def follow(self, _: object = None) -> None:
        """Take note that the settings or the folders have changed."""
        self._changed.set()

    def training(self) -> dict[str, str]:
        """Return the data set of each job that has a trainer here."""
        machines, jobs = self._core.site.site_jobs.machines, {JobId(one.job) for one in self._core.trainers.processes()}
        return {job: machines[job].job.dataset for job in jobs if job in machines}

    async def run(self) -> None:
        """Start, configure and stop the worker, until ``close``."""
        while not self._is_closed:
            self._changed.clear()
            settings = self._settings()
            folders = {one.name for one in self._core.settings.samples_dir.glob("*/")}
            self.abandoned = sorted(folders - {one.name for one in settings.datasets})
            if not settings.datasets:
                await self._stop()
            elif self.process is None:
                callbacks = Callbacks(self._received, lambda _: None, ping=STATUS_REQUEST)
                self.process = ChildProcess(
                    "learning worker", WORKER, pack(settings), callbacks, {"OPENBLAS_NUM_THREADS": "1"}
                )
                self._core.driver.spawn(self.process.run())
            else:
                self.process.configure(pack(settings))
            with suppress(TimeoutError):
                async with asyncio.timeout(FOLLOW_EVERY_S if self.process else None):
                    await self._changed.wait()

    async def close(self) -> None:
        """Stop the worker for good."""
        self._is_closed = True
        await self._stop()
        await super().close()

    def _settings(self) -> LearningSettings:
        settings = self._core.settings
        return LearningSettings(
            str(settings.learning_socket),
            str(settings.calls_socket),
            str(settings.samples_dir),
            str(settings.recent_log),
            settings.storage.blob_reserve_bytes + RESERVE_BYTES,
            tuple(one.collection_terms(name) for name, one in settings.datasets.items() if one.collect),
            tuple(sorted({*self.training().values()})),
            watched=follow_comparisons(self._core, self.status),
        )

    async def _stop(self) -> None:
        if self.process is not None:
            await self.process.stop()
            self.process, self.status = None, {"datasets": {}, "problems": []}

    def _received(self, data: bytes) -> None:
        self.status = orjson.loads(data)
