"""Supervises all workers of this site, whatever kind of model they run.

Each is a ``WorkerProcess`` in a group: ``SharedWorkers`` for the ONNX models, and ``DedicatedWorkers`` for each other
model.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer
from agent.daemon.api.roles import PageRoute
from agent.daemon.models.accuracy_check import AccuracyCheck
from agent.daemon.models.adapters import Adapters
from agent.daemon.models.dedicated_workers import DedicatedWorkers
from agent.daemon.models.delayed_unloads import ANSWER_S_MAX, UNLOAD_AFTER_S, DelayedUnloads
from agent.daemon.models.gpu_driver_wait import GpuDriverWait
from agent.daemon.models.model_files import ModelFiles, closed_afterwards
from agent.daemon.models.model_test_load import ModelTestLoad
from agent.daemon.models.placer import Placer
from agent.daemon.models.shared_workers import SharedWorkers
from agent.daemon.models.worker_gateway_links import CALLS_MAX, DEDICATED_INDEX_MIN, GatewayLinks, ToGateway
from agent.daemon.models.worker_plan import DEVICE, Launch, WorkerPlan
from agent.daemon.models.worker_process import Supervision, WorkerProcess
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.processes.model_logs import ModelLogs
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.valid_name_patterns import MODEL
from agent.logic.serving.engine_memory import limit_requests
from agent.logic.serving.model_placement import OVERFLOW, Place
from agent.logic.site.site_events_and_effects import (
    LoadModel,
    ModelFailed,
    ModelReady,
    ModelReleased,
    SiteEvent,
    UnloadModel,
)
from agent.wire.answers.models import GpuList, ModelLog
from agent.wire.answers.status import Process
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import base_key
from agent.wire.live_settings import updated
from agent.wire.worker_messages import GpuReading, ModelLoaded
from agent.wire.worker_settings import GPU_REQUIRED, EngineSettings, LanguageSettings, OnnxSettings

LOGS_EVERY_S = 1.0
RETIRE_LOOK_S = 0.2
SUCCESSOR_S_MAX = 60.0
"""How long a worker that is being replaced takes new requests while the next one starts."""


class Workers:
    """All workers of this site."""

    def __init__(
        self,
        plan: WorkerPlan,
        *,
        blobs: BlobStore,
        to_gateway: ToGateway,
        feed: Callable[[SiteEvent], None],
        spawn: Callable[..., "asyncio.Task[object]"],
    ) -> None:
        """Start nothing yet.

        Args:
            plan: number and settings.
            blobs: has the models' files.
            to_gateway: sends a message to the gateway.
            feed: passes events to the site.
            spawn: starts a task.
        """
        self._plan, self._to_gateway = plan, to_gateway
        self.unloads = DelayedUnloads(plan.unload_after_s, self._unload)
        self.placer: Placer = Placer(plan, lambda: (self.shared, *self._dedicated.values()), to_gateway, spawn)
        self._site = Supervision(ModelFiles(blobs, plan), self.unloads, self._tell_site, spawn, self.placer)
        self._adapters = Adapters(self._site.files, self._tell_of_adapter, spawn)
        self.find_patience: Callable[[list[bytes]], Mapping[bytes, float]] = lambda keys: dict.fromkeys(keys, 0.0)
        """As for ``EngineOutage``."""
        self._logs = ModelLogs(plan.logs_dir, plan.code.log_bytes)
        self.shared = SharedWorkers(plan, self._site, to_gateway, self._dedicate)
        self._dedicated: dict[bytes, DedicatedWorkers] = {}
        self._retiring: set[WorkerProcess] = set()
        """Workers of former settings or of dropped copies, which answer their last requests."""
        self._numbers = itertools.count(DEDICATED_INDEX_MIN)
        self._gate = AccuracyCheck(plan, self._site, to_gateway, self._numbers, self._log_of)
        self._crashes = 0
        """Dedicated workers that have ended without being told to."""
        self.count_applications: Callable[[], int] = lambda: 0
        """Returns how many have a token."""
        self._is_stopping = False
        self._feed = feed
        self._lacking_gpu: set[bytes] = set()
        """The models that ``hardware.require_gpu`` has refused; at most those of the catalog."""
        self._late_driver = GpuDriverWait(self._all, self._retry_refused, spawn)
        for index, worker in enumerate(self.shared.workers):
            worker.on_gpu = partial(self._take_reading, worker, plan.device_of(index))

    def _dedicated_workers(self) -> Iterator[tuple[DedicatedWorkers, WorkerProcess]]:
        return ((group, worker) for group in self._dedicated.values() for worker in group.workers)

    def _all(self) -> list[WorkerProcess]:
        return [*self.shared.workers, *(worker for _, worker in self._dedicated_workers())]

    # --- life ------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start the shared workers, and keep the logs short, until ``stop``."""
        self._site.spawn(self.placer.run())
        for worker in self.shared.workers:
            self._site.spawn(worker.child.run())
        self._site.spawn(self._follow_logs())

    async def stop(self) -> None:
        """End all workers."""
        self._is_stopping = True
        self.unloads.stop()
        self.placer.stop()
        self._late_driver.stop()
        ends = [self._gate.stop(), *(process.stop() for process in (*self.shared.workers, *self._retiring))]
        ends += [end for key in tuple(self._dedicated) for end in self._stop_group(key)]
        await _all_of(ends)

    def configure(self, wanted: WorkerPlan) -> list[str]:
        """Send the workers the settings that can change while they run; return the names of other changed settings."""
        before, (plan, refused) = self._plan, updated(self._plan, wanted)
        self._plan, self.unloads.after_s = plan, plan.unload_after_s
        self._site.files.holdouts = plan.holdouts
        for worker in self.shared.workers:
            worker.configure(plan.onnx)
        for group in tuple(self._dedicated.values()):
            version = group.source.version
            if version.kind.needs_upstream:
                old, new = (worker_plan.upstreams.get(version.upstream_name) for worker_plan in (before, plan))
                if new is None or updated(old, new)[1]:
                    self._replace(group)
                    continue
            for worker in group.workers:
                worker.configure(self._launch(group, group.places.get(worker)).settings)
        self._gate.configure(plan, self._load)
        return refused

    def _replace(self, group: DedicatedWorkers) -> None:
        """Start new workers for a model if the plan has any, and end the present workers when they are idle."""
        key, former = group.source.key, [*group.workers]
        del self._dedicated[key]
        group.workers.clear()
        if key not in self.unloads:
            self._dedicate(group.source)
        for worker in former:
            worker.disown()
            self._retiring.add(worker)
            self._site.spawn(self._retire(worker, key))

    async def _retire(self, worker: WorkerProcess, key: bytes) -> None:
        pid, until = worker.child.pid, monotonic_s() + SUCCESSOR_S_MAX
        while self._is_starting(key) and monotonic_s() < until:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(RETIRE_LOOK_S)
        if key not in self._dedicated:  # until the gateway has learned that it is not served here
            await asyncio.sleep(self.unloads.after_s)
        await self._stop_when_idle(worker, pid, self.unloads.after_s)

    def _retire_copy(self, worker: WorkerProcess) -> Awaitable[None]:
        worker.disown()
        self._retiring.add(worker)
        return self._stop_when_idle(worker, worker.child.pid, UNLOAD_AFTER_S)

    async def _stop_when_idle(self, worker: WorkerProcess, pid: int | None, after_s: float) -> None:
        worker.links.hold(())
        await asyncio.sleep(after_s)
        until = monotonic_s() + ANSWER_S_MAX
        while worker.links.running() and monotonic_s() < until:
            if pid is None or worker.child.pid != pid:
                break  # it has ended, and left its marks in the shared memory
            await asyncio.sleep(RETIRE_LOOK_S)
        await worker.stop()
        self._retiring.discard(worker)

    def _is_starting(self, key: bytes) -> bool:
        group = self._dedicated.get(key)
        return group is not None and not group.loaded and not group.waits_because

    def gateway_started(self) -> None:
        """Connect a new gateway to every running worker."""
        for worker in self._all():
            worker.gateway_started()
        self.placer.gateway_started()

    def stuck(self, index: int) -> None:
        """The request on this connection of a dedicated worker has outlived its deadline."""
        for group, worker in self._dedicated_workers():
            if index in worker.links:
                group.stuck(worker, index)

    # --- GPUs ------------------------------------------------------------------------------------
    def _take_reading(self, worker: WorkerProcess, device: str, before: GpuReading) -> None:
        self.placer.take_reading(device, worker.gpu, before)
        self._late_driver.watch(worker)

    def _tell_site(self, event: SiteEvent) -> None:
        if isinstance(event, ModelFailed) and GPU_REQUIRED in event.reason:
            self._lacking_gpu.add(event.key)
        self._feed(event)
        self._adapters.follow(event)

    def _tell_of_adapter(self, event: SiteEvent) -> None:
        if not (isinstance(event, ModelReady | ModelFailed) and event.key in self.unloads):
            self._feed(event)

    def _retry_refused(self) -> None:
        keys = sorted(self._lacking_gpu)
        self._lacking_gpu.clear()
        for key in keys:
            self._feed(ModelReleased(key))

    async def _pass_room_on(self, name: str, ended: Awaitable[object]) -> None:
        """Wait until a version has left its GPU, and then reload the model's versions that lacked room beside it."""
        cramped = [
            worker
            for group, worker in self._dedicated_workers()
            if group.source.version.name == name and worker in group.cramped
        ]
        await ended
        for worker in cramped:
            await worker.replace()

    # --- models ----------------------------------------------------------------------------------
    def model(self, effect: LoadModel | UnloadModel) -> None:
        """Load or unload a model version."""
        if isinstance(effect, UnloadModel):
            self._gate.forget(effect.key)
            self.unloads.begin(effect.key, is_at_once=effect.is_at_once, may_finish=effect.may_finish)
        else:
            self._gate.admit(effect, self._load)

    def _load(self, effect: LoadModel) -> None:
        key = effect.key
        self.unloads.cancel(key)
        version = effect.version
        if version.kind.is_adapter:
            self._adapters.want(version)
            self.placer.ledger.used([base_key(version)], monotonic_s())  # an idle base may have left its GPU
            return
        if fault := self._plan.why_no_device(version):
            asyncio.get_running_loop().call_soon(self._site.feed, ModelFailed(key, fault))
            return
        if (group := self._dedicated.get(key)) is not None:
            known = group.source.version
            if (known.files, known.kind) == (version.files, version.kind):
                group.want(effect)
                return
            self._unload(key)  # other content has won under this name
        if version.kind.is_shared:
            self.shared.want(effect)
        else:
            self.shared.unload(key)
            self._dedicate(effect)

    def _unload(self, key: bytes) -> None:
        self.unloads.cancel(key)
        self.shared.unload(key)
        self._adapters.unload(key)
        self.placer.ledger.forget(key)
        group = self._dedicated.get(key)
        if group is None:
            return
        name, was_loaded = group.source.version.name, group.loaded
        ended = self._site.spawn(_all_of(self._stop_group(key)))
        self.placer.unload(key, name, group.places.values(), ended)
        if was_loaded:
            self._site.spawn(self._pass_room_on(name, ended))

    def _stop_group(self, key: bytes) -> list[Awaitable[None]]:
        workers = self._dedicated.pop(key).workers
        ends = [worker.stop() for worker in workers]
        workers.clear()
        return ends

    def _dedicate(self, source: LoadModel, *, is_set_apart: bool = False, is_new: bool = True) -> None:
        """Give a model workers of its own; the flags are those of ``DedicatedWorkers``."""
        try:
            self._plan.dedicated(source.version)
        except NotFound as error:  # an operator has loaded it here
            failed = ModelFailed(source.key, error.what)
            asyncio.get_running_loop().call_soon(self._site.feed, failed)
            return
        self._dedicated[source.key] = group = DedicatedWorkers(
            source,
            self._plan,
            self._site,
            start_worker=self._start_worker,
            give_up=self._unload,
            count_crash=self._count_crash,
            adapters=self._adapters,
            find_patience=self.find_patience,
            retire=self._retire_copy,
            is_set_apart=is_set_apart,
            is_new=is_new,
        )
        if group.is_placed:
            self.placer.changed()
        else:
            self._start_worker(group, None)

    def _launch(self, group: DedicatedWorkers, at: Place | None) -> Launch:
        plan = self._plan
        version = group.source.version
        launch = plan.set_apart() if group.is_set_apart else plan.dedicated(version)
        if isinstance(launch.settings, EngineSettings):
            launch = replace(launch, settings=replace(launch.settings, is_shared=self.count_applications() > 1))
        if at is None:
            return launch
        settings = launch.settings
        if at.device == OVERFLOW and isinstance(settings, OnnxSettings | LanguageSettings):
            # A CUDA context alone would take memory of a GPU.
            cpu_only = replace(settings.device, providers=())
            return replace(launch, settings=replace(settings, device=cpu_only))
        if at.promise and isinstance(settings, EngineSettings):
            needs, total_bytes = plan.find_gpu_needs(version), self.placer.ledger.reading(at.device).total_bytes
            assert needs is not None, "only a model with needs gets a promise"
            requests = limit_requests(settings.requests, needs, at.promise, total_bytes)
            settings = replace(settings, gpus=at.devices, gpu_share=at.promise.share, requests=requests)
            launch = replace(launch, settings=settings)
        gpus = plan.gpus_for(version) if at.device == OVERFLOW else at.devices
        if at.device == OVERFLOW and not plan.llama_server_chooses_gpus:
            gpus = self.placer.list_unpromised(gpus)
        if gpus == plan.gpus:
            return launch
        environment = {**launch.environment, DEVICE: ",".join(gpus)}
        return replace(launch, environment=environment)

    def _start_worker(self, group: DedicatedWorkers, at: Place | None) -> None:
        """Start one more worker, unless the site or the group is stopping: nobody would end it."""
        if self._is_stopping or self._dedicated.get(group.source.key) is not group:
            return
        version = group.source.version
        launch = self._launch(group, at)
        worker = WorkerProcess(
            f"{version.kind.name} {group.label}", launch, self._links(version, launch), group, self._log_of(version)
        )
        group.workers[worker] = "starting"
        if at is not None:
            group.places[worker] = at
        worker.on_gpu = partial(self._take_reading, worker, OVERFLOW if at is None else at.device)
        worker.on_engine = partial(group.engine_reported, worker)
        self._site.spawn(worker.child.run())

    def _links(self, version: ModelVersion, launch: Launch) -> GatewayLinks:
        slots = (launch.slots, CALLS_MAX)
        return GatewayLinks(
            self._to_gateway, slots, self._plan.slot_bytes, self._numbers, version.residency, launch.requests
        )

    def _count_crash(self) -> None:
        self._crashes += 1

    async def try_model(self, version: ModelVersion) -> ModelLoaded:
        """Try a model before it is published; one that will have workers of its own may call other models.

        Raises:
            UsageError, Busy: as ``ModelTestLoad.run``.
            Corruption, NotFound: its files are damaged or not here.
        """
        launch = self.placer.keep_off_engines(self._plan.trial(version))
        links, providers = self._links(version, launch), tuple[str, ...]()
        if version.kind.is_shared:
            trial, providers = ModelTestLoad(launch), self._plan.providers
        else:
            trial = ModelTestLoad(
                launch,
                log=self._log_of(version),
                connect=links.renew,
                needs_sandbox=version.kind.needs_sandbox,
                needs="atoll doctor says more",
                mend=f"atoll model logs {version.name} shows what it has printed",
            )
        try:
            with closed_afterwards() as descriptors:
                message = await self._site.files.open(version, providers, descriptors)
                return await trial.run(message, descriptors)
        finally:
            links.end()

    # --- logs ------------------------------------------------------------------------------------
    def _log_of(self, version: ModelVersion) -> Path:
        return self._logs.begin(version.name, self._names())

    def _names(self) -> set[str]:
        return {group.source.version.name for group in self._dedicated.values()} | self._gate.names

    async def _follow_logs(self) -> None:
        while True:
            await sleep_until_tick(LOGS_EVERY_S)
            if names := self._names():
                await asyncio.to_thread(self._logs.shorten, names)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def log(request: web.Request) -> web.Response:
            model = request.match_info["name"]
            if not MODEL.fullmatch(model):
                raise UsageError(f"{model!r:.80} is not a model's name")
            return answer(ModelLog(model=model, log=await asyncio.to_thread(self._logs.read, model)))

        async def gpus(_: web.Request) -> web.Response:
            return answer(GpuList(gpus=self.placer.rows()))

        return [web.get("/1/models/{name}/log", log), PageRoute("viewer", web.get("/1/gpus", open_to_members(gpus)))]

    # --- status ----------------------------------------------------------------------------------
    def is_running(self, key: bytes) -> bool:
        """Whether a dedicated worker runs a request for a model; the gateway reports that up to a second later."""
        if (base := self._adapters.find_base(key)) is not None and base in self._dedicated:
            return any(key in worker.links.running() for worker in self._dedicated[base].workers)
        workers = self._dedicated[key].workers if key in self._dedicated else ()
        return any(worker.child.pid is not None and worker.links.running() for worker in workers)

    def list_processes(self) -> dict[bytes, list[int]]:
        """The process ids of each model whose dedicated workers have all loaded it."""
        return {
            key: [worker.child.pid for worker in group.workers if worker.child.pid is not None]
            for key, group in self._dedicated.items()
            if group.loaded >= max(len(group.workers), 1)
        }

    def crash_loops(self, now: float) -> list[str]:
        """The models whose workers keep ending, one sentence each."""
        return [text for group in self._dedicated.values() if (text := group.crash_loop(now))]

    def fallbacks(self) -> list[str]:
        """Why models run on a slower execution provider than wanted, each a sentence."""
        own = (text for group in self._dedicated.values() for text in group.fallbacks)
        return [*self.shared.fallbacks, *own]

    def set_apart(self) -> list[str]:
        """The models that have kept breaking the CUDA context of shared workers, one sentence each."""
        return [
            f"model {group.label} has a process of its own, because the GPU has repeatedly failed while it ran"
            for group in self._dedicated.values()
            if group.is_set_apart
        ]

    def waiting(self) -> list[str]:
        """The models whose servers do not answer, one sentence each."""
        return [
            f"model {group.label} is not served here: {group.waits_because}"
            for group in self._dedicated.values()
            if group.waits_because
        ]

    def why_waiting(self, key: bytes) -> str:
        """Why the server or the engine of a model does not answer; empty if it does."""
        return group.waits_because if (group := self._dedicated.get(key)) else ""

    def servers_down(self) -> list[str]:
        """The servers of upstreams that are down while others serve, one sentence each."""
        found = {
            f"server {server} of upstream {group.source.version.upstream_name} is down": f"{why} (model {group.label})"
            for group in self._dedicated.values()
            for server, why in group.servers_down.items()
        }
        return [f"{what}: {why}" for what, why in found.items()]

    def dedicated_rows(self) -> list[Process]:
        """Each dedicated worker, as ``processes`` in ``AdminStatus.status``.

        A row also has the memory of the worker's texts, once it has any.
        """
        rows = []
        for _, worker in self._dedicated_workers():
            row = worker.child.status()
            if worker.text_bytes:
                row.text_bytes = worker.text_bytes
                row.text_bytes_max = self._plan.language.cache_bytes
            rows.append(row)
        return rows

    def render(self) -> str:
        """Metrics in the Prometheus text format."""
        up = sum(group.loaded for group in self._dedicated.values())
        texts = {
            f'model="{group.source.version.name}",version="{group.source.version.version}"': worker.text_bytes
            for group, worker in self._dedicated_workers()
            if worker.text_bytes
        }
        upstreams = {
            f'model="{group.source.version.name}",version="{group.source.version.version}"': group
            for group in self._dedicated.values()
            if group.source.version.kind.needs_upstream
        }
        down = {labels: len(group.servers_down) for labels, group in upstreams.items()}
        unserved = {labels: int(bool(group.waits_because)) for labels, group in upstreams.items()}
        metrics = (
            ("atoll_upstream_down", "gauge", "1 if no server of a model's upstream has it", unserved),
            ("atoll_upstream_servers_down", "gauge", "Servers of a model that are ejected while others serve", down),
            ("atoll_code_processes", "gauge", "Processes that run the code of models", {"": up}),
            (
                "atoll_code_process_ends_total",
                "counter",
                "Processes with the code of models that have ended by themselves",
                {"": self._crashes},
            ),
            (
                "atoll_text_memory_max_bytes",
                "gauge",
                "Memory for the texts of each language model",
                {"": self._plan.language.cache_bytes},
            ),
            ("atoll_text_memory_bytes", "gauge", "Memory of a model's texts", texts),
        )
        return self.shared.render() + "".join(itertools.starmap(metric_family, metrics))


async def _all_of(ends: Iterable[Awaitable[None]]) -> None:
    await asyncio.gather(*ends)
