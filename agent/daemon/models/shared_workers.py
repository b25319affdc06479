"""The group of workers that all ONNX models share.

``agent.logic.serving.model_worker_assignment`` tracks which worker has which model.
"""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import assert_never

from agent.daemon.models.placer import CANNOT_RELOAD, as_overflow
from agent.daemon.models.worker_gateway_links import GatewayLinks, ToGateway
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.worker_process import Report, Supervision, WorkerEnd, WorkerProcess, ask_for_memory
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.memory_tuning import resident_bytes
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.logic.serving.model_placement import OVERFLOW, Place
from agent.logic.serving.model_worker_assignment import LoadInWorker, Pool
from agent.logic.serving.placement_ledger import Holding, NoRoom
from agent.logic.site.models.devices import model_ready
from agent.logic.site.site_events_and_effects import BlobDamaged, LoadModel, ModelFailed, WorkerDown, WorkerUp
from agent.wire.answers.status import Process
from agent.wire.membership_records import Device
from agent.wire.worker_messages import TO_WORKER, ModelLoaded, ModelRefused, ModelUnreadable, UnloadModel, WorkerReady

GPU_FAULTS_MAX = 2
"""A model that was at work at this many CUDA faults gets a process of its own. One may have been another's fault."""
DROP_AFTER_S = 0.5
"""By then the gateway knows that a worker loses a model, and sends the requests that it refuses to another one."""

_log = logging.getLogger("atoll.processes")


class SharedWorkers:
    """A ``WorkerGroup`` and ``PlacedGroup`` whose workers each hold many models."""

    is_dedicated = False
    working_looks = 900
    """Native code may hold the interpreter for many minutes while it loads a large model on a small machine."""

    def __init__(
        self, plan: WorkerPlan, supervision: Supervision, to_gateway: ToGateway, isolate: Callable[..., None]
    ) -> None:
        """Start nothing yet. ``isolate`` is ``Workers._dedicate``, for a model that must not run beside others."""
        self._site, self._isolate = supervision, isolate
        self._devices, self._providers = plan.devices, plan.providers
        count = len(plan.devices)
        self._plan, self._placer = plan, supervision.placer
        self._pool = Pool(count, is_placed=plan.places_models)
        self._overflow: list[set[bytes]] = [set() for _ in range(count)]
        """The models that each worker was told to run on the CPU, for lack of room."""
        self._gpu_faults = Counter[bytes]()
        self._sources: dict[bytes, LoadModel] = {}
        self._used: list[set[str]] = [set() for _ in range(count)]
        """The execution providers that the models of each worker use."""
        self._reports: list[dict[bytes, ModelLoaded]] = [{} for _ in range(count)]
        """What each worker has said of its models."""
        self._told: dict[bytes, Device] = {}
        """The device of each model, as the site knows it."""
        self.workers = [
            WorkerProcess(
                f"model-worker-{index}" if count > 1 else "model-worker",
                plan.shared(index),
                GatewayLinks(to_gateway, (plan.slots,), plan.slot_bytes, itertools.repeat(index)),
                self,
            )
            for index in range(count)
        ]

    # --- status ----------------------------------------------------------------------------------
    @property
    def is_any_up(self) -> bool:
        """Whether models can run here."""
        return bool(self._pool.up)

    @property
    def fallbacks(self) -> list[str]:
        """Why models run on a slower execution provider than wanted, each a sentence."""
        reports = (report for loaded in self._reports for report in loaded.values())
        found = (
            f"a model runs on {report.providers[0]}: {reason}" for report in reports for reason in report.passed_over
        )
        return [*dict.fromkeys(found)]

    @property
    def sandbox(self) -> str:
        """How the workers are confined, for a person; the weakest confinement if they differ."""
        reported = [worker.sandbox for worker in self.workers if worker.sandbox]
        return next((text for text in reported if "none" in text), reported[0] if reported else "")

    def rows(self) -> list[Process]:
        """Each worker, as ``processes`` in ``AdminStatus.status``."""
        rows = []
        for index, worker in enumerate(self.workers):
            row = worker.child.status()
            row.worker = index
            row.is_up = index in self._pool.up
            row.device = self._devices[index]
            row.providers = sorted(self._used[index])
            row.models = len(self._pool.holds(index))
            row.loading = self._pool.loading(index)
            row.runtime = worker.runtime
            row.sandbox = worker.sandbox
            rows.append(row)
        return rows

    def render(self) -> str:
        """Metrics in the Prometheus text format, one row per worker."""
        indices = {f'worker="{index}"': index for index in range(len(self.workers))}
        metrics: tuple[tuple[str, str, str, Callable[[int], object]], ...] = (
            (
                "atoll_worker_up",
                "gauge",
                "Whether it can be given models and requests",
                lambda index: int(index in self._pool.up),
            ),
            (
                "atoll_worker_restarts_total",
                "counter",
                "Times that its process was started again",
                lambda index: self.workers[index].child.restarts,
            ),
            (
                "atoll_worker_memory_bytes",
                "gauge",
                "Resident memory of its process",
                lambda index: resident_bytes(self.workers[index].child.pid),
            ),
            (
                "atoll_worker_fallbacks",
                "gauge",
                "Models not on the execution provider wanted first",
                lambda index: sum(bool(report.passed_over) for report in self._reports[index].values()),
            ),
        )
        return "".join(
            metric_family(name, kind, text, {labels: value(index) for labels, index in indices.items()})
            for name, kind, text, value in metrics
        )

    # --- models ----------------------------------------------------------------------------------
    def want(self, source: LoadModel) -> None:
        """Load a model version, or load it again."""
        self._sources[source.key] = source
        self._start_loads(self._pool.want(source.key))

    def unload(self, key: bytes) -> None:
        """Drop a model version, if the group has it."""
        if self._sources.pop(key, None) is None:
            return
        self._pool.withdraw(key)
        self._told.pop(key, None)
        del self._gpu_faults[key]
        for reports, overflow in zip(self._reports, self._overflow, strict=True):
            reports.pop(key, None)
            overflow.discard(key)
        self._tell_holders(key)
        for index in self._pool.up:
            self.workers[index].child.post(TO_WORKER.pack(UnloadModel(key)))

    def holdings(self) -> Iterator[Holding]:
        """As ``PlacedGroup.holdings``."""
        if not self._plan.places_models:
            return
        pool = self._pool
        expected = self._placer.ledger.expected_workers(monotonic_s())
        for key, source in self._sources.items():
            version = source.version
            loaders = pool.loaders(key)
            is_new = not pool.is_served(key)
            workers = () if key in self._site.unloads else pool.candidates(key, expected)
            candidates = (Place(self._plan.device_of(index), index) for index in workers)
            places = self._placer.allowed(version, candidates, is_new=is_new)
            copies = [self._place(index, key) for index in pool.holders(key) if index not in loaders]
            loading = [self._place(index, key) for index in loaders]
            label = f"{version.name}:{version.version}"
            yield Holding(key, label, version.bytes, places, copies, loading, is_new)

    def ask_for_memory(self, gpu: str) -> bool:
        """As ``PlacedGroup.ask_for_memory``."""
        there = (worker for index, worker in enumerate(self.workers) if self._plan.device_of(index) == gpu)
        return ask_for_memory(there)

    def lacks_gpus(self, key: bytes, why: NoRoom) -> None:
        """As ``PlacedGroup.lacks_gpus``; these workers have no engines."""

    def add_copy(self, key: bytes, at: Place) -> None:
        """As ``PlacedGroup.add_copy``."""
        if at.worker in self._pool.up:
            overflow = self._overflow[at.worker]
            (overflow.add if at.device == OVERFLOW else overflow.discard)(key)
            self._start_loads(self._pool.add_copy(at.worker, key))

    def drop_copy(self, key: bytes, at: Place) -> Awaitable[None]:
        """As ``PlacedGroup.drop_copy``."""
        self._pool.drop_copy(at.worker, key)
        self._reports[at.worker].pop(key, None)
        self._tell_holders(key)
        self._tell_device(key)
        return self._unload_later(at.worker, key)

    async def _unload_later(self, index: int, key: bytes) -> None:
        await asyncio.sleep(DROP_AFTER_S)
        self._unload_unless_held(index, key)

    def _unload_unless_held(self, index: int, key: bytes) -> None:
        if index in self._pool.up and index not in (*self._pool.holders(key), *self._pool.loaders(key)):
            self._reports[index].pop(key, None)
            self.workers[index].child.post(TO_WORKER.pack(UnloadModel(key)))

    def _place(self, index: int, key: bytes) -> Place:
        return Place(OVERFLOW if key in self._overflow[index] else self._plan.device_of(index), index)

    def _tell_holders(self, key: bytes) -> None:
        """Tell the gateway which workers have a model."""
        holders = self._pool.holders(key)
        for index in self._pool.up:
            self.workers[index].links.change_hold(key, is_held=index in holders)

    def _start_loads(self, loads: Sequence[LoadInWorker]) -> None:
        self._placer.changed()
        if loads:
            self._site.spawn(self._load_all(loads))

    async def _load_all(self, loads: Sequence[LoadInWorker]) -> None:
        for load in loads:  # in order: models suspected of crashing a worker come last
            if (source := self._sources.get(load.key)) is not None:
                await self._load(load, source)

    async def _load(self, load: LoadInWorker, source: LoadModel) -> None:
        outcome = await self.workers[load.worker].load(
            self._site.files,
            source.version,
            () if load.key in self._overflow[load.worker] else self._providers,
            lambda: self._sources.get(load.key) is source,
            source.judged,
        )
        if isinstance(outcome, bool):
            if outcome:
                self._pool.sent(load)
        elif self._pool.refused(load.worker, load.key):
            if isinstance(outcome, BlobDamaged) and self._pool.is_tried(load.key):
                self._site.feed(ModelFailed(load.key, CANNOT_RELOAD, is_temporary=True))
            self._site.feed(outcome)
        elif isinstance(outcome, BlobDamaged):
            self._site.feed(outcome)

    # --- workers ---------------------------------------------------------------------------------
    def reported(self, worker: WorkerProcess, message: Report) -> None:
        """As ``WorkerGroup.reported``."""
        index = self.workers.index(worker)
        self._placer.changed()
        match message:
            case WorkerReady():
                self._used[index].clear()
                self._placer.ledger.worker_is_up(index, has_reading=worker.gpu.total_bytes > 0)
                _log.info("%s: %s, sandbox %s", worker.child.name, message.runtime, message.sandbox)
                loads = self._pool.came_up(index)
                worker.links.hold(())
                self._start_loads(loads)
                self._site.feed(WorkerUp())
            case ModelLoaded() | ModelRefused() if self._lacks_room(index, message):
                self._placer.drop(self, message.key, self._place(index, message.key))
            case ModelLoaded():
                self._loaded(index, as_overflow(message) if message.key in self._overflow[index] else message)
            case ModelRefused(needs_own_process=True):
                self._pool.refused(index, message.key)
                self._pool.withdraw(message.key)
                self._tell_holders(message.key)
                source = self._sources.pop(message.key, None)
                if source is not None and message.key not in self._site.unloads:
                    self._isolate(source)
            case ModelRefused():
                if self._pool.refused(index, message.key):
                    is_overflow = message.key in self._overflow[index]
                    self._site.spawn(self._refused(as_overflow(message) if is_overflow else message))
                else:
                    _log.warning("model worker %d alone refuses a model: %s", index, message.reason)
            case ModelUnreadable():
                self._site.spawn(self._read_again(message.key))
            case _:
                assert_never(message)

    async def replace_worker(self, worker: WorkerProcess) -> None:
        """As ``WorkerGroup.replace_worker``."""
        await worker.renew()

    def _lacks_room(self, index: int, message: ModelLoaded | ModelRefused) -> bool:
        return message.key in self._sources and self._placer.lacks_room(self._place(index, message.key), message)

    def _loaded(self, index: int, message: ModelLoaded) -> None:
        provider = message.providers[0]
        self._used[index].add(provider)
        if message.key in self._sources:
            self._reports[index][message.key] = message
        for reason in message.passed_over:
            _log.warning("a model runs on %s: %s", provider, reason)
        if message.alone:
            _log.info("a model runs each request by itself: %s", message.alone)
        is_first, loads = self._pool.loaded(index, message.key)
        self._tell_holders(message.key)  # before the view that calls it ready
        if self._plan.places_models:  # the answer may be to a load that is no longer wanted there
            self._unload_unless_held(index, message.key)
        self._tell_device(message.key, message, is_first=is_first)
        self._start_loads(loads)

    def _tell_device(self, key: bytes, latest: ModelLoaded | None = None, *, is_first: bool = False) -> None:
        """Tell the site that a model is ready, or that it is now computed by something else."""
        if found := [reports[key] for reports in self._reports if key in reports]:
            ready = model_ready(sorted(found, key=lambda report: report is latest))
            has_moved = self._told.get(key, ready.device) != ready.device
            if is_first or (has_moved and key not in self._site.unloads):
                self._told[key] = ready.device
                self._site.feed(ready)

    async def _refused(self, message: ModelRefused) -> None:
        """Report the model as refused, but only if its file is intact."""
        if await self._are_files_intact(message.key):
            self._site.feed(ModelFailed(message.key, message.reason))

    async def _read_again(self, key: bytes) -> None:
        """The file that a worker has open is damaged: load the repaired one."""
        if await self._are_files_intact(key) and key in self._sources:
            self._start_loads(self._pool.want(key))

    async def _are_files_intact(self, key: bytes) -> bool:
        """Whether a model's files are intact; if not, the site is told and fetches it again."""
        if (source := self._sources.get(key)) is None:
            return True
        if (digest := await self._site.files.damaged(source.version)) is not None:
            self._site.feed(BlobDamaged(digest))
            return False
        return self._sources.get(key) is source

    def ended(self, worker: WorkerProcess, end: WorkerEnd) -> None:
        """Blame the models that the worker was loading or running, before another worker loads them."""
        index = self.workers.index(worker)
        down = self._pool.went_down(index)
        self._reports[index].clear()
        self._placer.ledger.worker_starts(index, monotonic_s())
        self._placer.changed()
        if end.is_gpu_fault and (at_work := end.running | {*filter(None, [down.was_loading])}):
            worker.child.skip_backoff()
            for key in sorted(at_work & self._sources.keys()):
                self._count_gpu_fault(key)
        elif not end.is_blameless:
            blamed = set(end.running)
            if down.was_loading is not None:
                blamed.add(down.was_loading)
                self._pool.suspect(down.was_loading)
            for key in sorted(blamed):
                text = f"the model worker ended while it was at work on it ({end.reason})"
                self._site.feed(ModelFailed(key, text, is_crash=True))
        reason = f"the model worker ended: {end.reason}"
        lost = frozenset(down.lost & self._sources.keys())
        if self._plan.places_models and (self.is_any_up or end.is_renewal or (end.is_gpu_fault and end.was_up)):
            # The others stay ready: they are placed again, and the gateway lets their requests wait.
            lost = frozenset(key for key in lost if not self._pool.is_tried(key))
        elif self._plan.places_models:
            lost = frozenset(self._sources)
        self._site.feed(WorkerDown(reason, lost, self.is_any_up))

    def _count_gpu_fault(self, key: bytes) -> None:
        self._gpu_faults[key] += 1
        source = self._sources[key]
        _log.warning("the GPU has failed while model %s:%s was at work", source.version.name, source.version.version)
        if self._gpu_faults[key] >= GPU_FAULTS_MAX and key not in self._site.unloads:
            is_new = not self._pool.is_tried(key)
            if is_new and source.judged:  # only these workers would check its accuracy
                self._site.feed(ModelFailed(key, "the GPU keeps failing while it is loaded"))
                self.unload(key)
            else:
                self.unload(key)
                self._isolate(source, is_set_apart=True, is_new=is_new)
