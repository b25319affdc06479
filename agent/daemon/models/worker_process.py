"""One worker of any kind: how it starts, reaches the gateway, gets a model, and ends."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Protocol

from agent.daemon.models.delayed_unloads import DelayedUnloads
from agent.daemon.models.model_files import ModelFiles, closed_afterwards
from agent.daemon.models.placer import Placer
from agent.daemon.models.worker_gateway_links import GatewayLinks
from agent.daemon.models.worker_plan import DEVICE, Launch
from agent.drivers.processes import oom_kills
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Corruption, NotFound
from agent.foundation.frozen_struct import Struct
from agent.foundation.hang_criteria import LOOK_S, STOPPED
from agent.logic.site.site_events_and_effects import AccuracyRequirement, BlobDamaged, ModelFailed, SiteEvent
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.worker_messages import (
    EXIT_GPU_FAULT,
    FROM_WORKER,
    TO_WORKER,
    AdapterInMemory,
    AdapterLoaded,
    EngineCapacity,
    EngineStarts,
    GpuReading,
    LivenessCheck,
    ModelLoaded,
    ModelRefused,
    ModelUnreadable,
    Pong,
    ReturnGpuMemory,
    WorkerReady,
)
from agent.wire.worker_settings import WorkerSettings

IDLE_WAIT_S = 10.0
"""A worker that is to be renewed gets this long to become idle. After that, the gateway repeats its requests."""
IDLE_LOOK_S = 0.05
UNSENT_LOADS_MAX = 256
"""Each keeps its files open until the worker's channel takes them."""

Report = WorkerReady | ModelLoaded | ModelRefused | ModelUnreadable
EngineReport = EngineStarts | EngineCapacity | AdapterLoaded | AdapterInMemory


class Supervision(Struct):
    """What the supervisor lends to its groups of workers."""

    files: ModelFiles
    unloads: DelayedUnloads
    feed: Callable[[SiteEvent], None]
    spawn: Callable[..., "asyncio.Task[object]"]
    placer: Placer


class WorkerEnd(Struct):
    """How a worker has ended; it is started again."""

    reason: str
    is_blameless: bool
    """A person or another program ended the worker, so no model is to blame."""
    was_up: bool
    running: frozenset[bytes]
    """The models whose requests it was running."""
    fault: str
    """Why the control process has killed the worker; empty if it has not."""
    is_renewal: bool = False
    """The worker had no fault, and is started again at once."""

    @property
    def is_gpu_fault(self) -> bool:
        """Whether it has ended itself because its CUDA context was broken."""
        return self.reason == f"exit code {EXIT_GPU_FAULT}"


class WorkerGroup(Protocol):
    """Workers with the same models. The group decides which worker loads what, and what is to blame for an end."""

    working_looks: int
    """Seconds for which a worker may leave ``LivenessCheck`` unanswered while it uses the CPU."""

    def reported(self, worker: "WorkerProcess", message: Report) -> None:
        """Handle a worker's message. When ``WorkerReady`` arrives, the worker is already connected to the gateway."""
        ...

    def ended(self, worker: "WorkerProcess", end: WorkerEnd) -> None:
        """Handle the end of a worker; the gateway has already been told."""
        ...

    async def replace_worker(self, worker: "WorkerProcess") -> None:
        """Have a new process take over the models of a worker, which stay ready."""
        ...


class WorkerProcess:
    """A supervised worker."""

    def __init__(
        self, name: str, launch: Launch, links: GatewayLinks, group: WorkerGroup, log: Path | None = None
    ) -> None:
        """Start nothing yet. ``log``: as for ``ChildProcess``."""
        self.links, self._group = links, group
        callbacks = Callbacks(
            self._received,
            self._gone,
            ping=TO_WORKER.pack(LivenessCheck()),
            working_looks=group.working_looks,
            start_looks=round(launch.gpu_start_s / LOOK_S),
        )
        self.child = ChildProcess(
            name, launch.module, TO_WORKER.pack(launch.settings), callbacks, launch.environment, log
        )
        self.runtime = self.sandbox = ""
        """Reported by the worker when it started, for a person."""
        self.text_bytes = 0
        """Memory of a language model's texts."""
        self.visible_gpus = launch.environment.get(DEVICE, "")
        self.gpu = GpuReading()
        """The latest reading of its present process. If CUDA works, the first one comes before ``WorkerReady``."""
        self.on_gpu: Callable[[GpuReading], None] = lambda _: None
        """Called with the former reading whenever ``gpu`` has changed."""
        self.on_engine: Callable[[EngineReport], None] = lambda _: None
        """Called with what only the worker of an engine reports."""
        self._is_renewing = False
        self._fault = ""
        self._oom_kills = 0
        """The machine's count of out-of-memory kills when the worker started."""
        self._is_stopped = False
        self._load_turns = asyncio.Semaphore(UNSENT_LOADS_MAX)

    def configure(self, settings: WorkerSettings) -> None:
        """Send its settings again."""
        self.child.configure(TO_WORKER.pack(settings))

    def gateway_started(self) -> None:
        """Connect it to a new gateway, if it is up."""
        if self.links.is_connected:
            self.links.renew(self.child)

    async def load(
        self,
        files: ModelFiles,
        version: ModelVersion,
        providers: tuple[str, ...],
        is_awaited: Callable[[], bool],
        judged: AccuracyRequirement | None = None,
    ) -> BlobDamaged | ModelFailed | bool:
        """Check a model's files, and send them to the worker if ``is_awaited()`` is still true then.

        Returns whether the files were sent, or what is wrong with them.
        """
        pid = self.child.pid
        async with self._load_turns:
            if not await self.child.drain() or self.child.pid != pid:  # a new process gets its own loads
                return False
            return await self._send_files(files, version, providers, is_awaited, judged)

    async def _send_files(
        self,
        files: ModelFiles,
        version: ModelVersion,
        providers: tuple[str, ...],
        is_awaited: Callable[[], bool],
        judged: AccuracyRequirement | None,
    ) -> BlobDamaged | ModelFailed | bool:
        key = model_key(version.name, version.version)
        with closed_afterwards() as descriptors:
            try:
                version = await files.with_smoke_test(version)  # first, to tell which file is missing
                message = await files.open(version, providers, descriptors, judged)
            except (Corruption, NotFound) as error:
                unread = version.smoke_test_file or version.files[len(descriptors)]
                return BlobDamaged(unread, is_missing=isinstance(error, NotFound))
            except AttemptFailed as error:
                return ModelFailed(key, str(error))
            except (AtollError, OSError) as error:
                return ModelFailed(key, f"its bytes cannot be read: {error}")
            return is_awaited() and self.child.post(TO_WORKER.pack(message), descriptors)

    def post(self, message: object) -> None:
        """Send a message of ``TO_WORKER``, if the worker runs."""
        self.child.post(TO_WORKER.pack(message))

    def kill(self, fault: str) -> None:
        """End it because of ``fault``; it is started again."""
        self._fault = fault
        self.child.kill()

    def replace(self) -> Awaitable[None]:
        """As ``WorkerGroup.replace_worker``."""
        return self._group.replace_worker(self)

    async def renew(self) -> None:
        """End the process between two requests, and wait for its end; it is started again."""
        until = monotonic_s() + IDLE_WAIT_S
        while self.links.running() and monotonic_s() < until:  # noqa: ASYNC110 - shared memory has no event
            await asyncio.sleep(IDLE_LOOK_S)
        if self.links.is_connected:
            self._is_renewing = True
            self.child.renew()
        while self._is_renewing and not self._is_stopped:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(IDLE_LOOK_S)

    def disown(self) -> None:
        """Ignore the worker's messages from now on; it still answers requests until ``stop``."""
        self._is_stopped = True

    def stop(self) -> Awaitable[None]:
        """Disconnect it at once, and ignore it from now on; awaiting the result ends the process."""
        self._is_stopped = True
        self.links.end()
        return self.child.stop()

    def _received(self, data: bytes) -> None:
        if self._is_stopped:
            return
        message = FROM_WORKER.unpack(data)
        if isinstance(message, Pong):
            self.text_bytes = message.text_bytes
            if message.gpu is not None:
                before = self.gpu
                self.gpu = message.gpu
                self.on_gpu(before)
            return
        if isinstance(message, EngineReport):
            self.on_engine(message)
            return
        if isinstance(message, WorkerReady):
            self.runtime, self.sandbox = message.runtime, message.sandbox
            self._oom_kills = oom_kills.kills()
            self.links.renew(self.child)
        self._group.reported(self, message)

    def _gone(self, reason: str) -> None:
        if self._is_stopped:
            return
        is_blameless = not self._fault and (self._is_renewing or self._was_ended_by_others(reason))
        links = self.links
        end = WorkerEnd(reason, is_blameless, links.is_connected, links.running(), self._fault, self._is_renewing)
        self._fault = ""
        self._is_renewing = False
        self.text_bytes = 0
        self.gpu = GpuReading()
        links.end(is_blameless=is_blameless)
        if is_blameless:
            self.child.skip_backoff()
        self._group.ended(self, end)

    def _was_ended_by_others(self, reason: str) -> bool:
        """SIGKILL is ambiguous, because the kernel also sends it when memory runs out."""
        if STOPPED in reason:
            return True
        if "SIGKILL" in reason:
            return oom_kills.kills() <= self._oom_kills
        return "SIGTERM" in reason


def ask_for_memory(workers: Iterable[WorkerProcess]) -> bool:
    """Ask workers to return the GPU's memory that their runs have left; False if none has any."""
    asked = [worker for worker in workers if worker.gpu.can_return]
    for worker in asked:
        worker.child.post(TO_WORKER.pack(ReturnGpuMemory()))
    return bool(asked)
