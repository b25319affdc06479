"""The group of workers that all ONNX models share.

``agent.serving.model_worker_assignment`` decides which worker loads which model.
"""

import itertools
import logging
from collections.abc import Callable, Sequence
from typing import Any, assert_never

from agent.daemon.models.worker_gateway_links import GatewayLinks, ToGateway
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.worker_process import Report, Supervision, WorkerEnd, WorkerProcess
from agent.drivers.system.memory_tuning import resident_bytes
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.serving.model_worker_assignment import LoadInWorker, Pool
from agent.site.models.devices import model_ready
from agent.site.site_events_and_effects import BlobDamaged, LoadModel, ModelFailed, WorkerDown, WorkerUp
from agent.wire.membership_records import Device
from agent.wire.worker_messages import TO_WORKER, ModelLoaded, ModelRefused, ModelUnreadable, UnloadModel, WorkerReady

_log = logging.getLogger("atoll.processes")


class SharedWorkers:
    """A ``WorkerGroup`` in which every worker holds every model."""

    working_looks = 900
    """Native code may hold the interpreter for many minutes while it loads a large model on a small machine."""

    def __init__(
        self, plan: WorkerPlan, supervision: Supervision, to_gateway: ToGateway, isolate: Callable[[LoadModel], None]
    ) -> None:
        """Start nothing yet. ``isolate`` is called with a model that must not run beside others."""
        self._site, self._isolate = supervision, isolate
        self._devices, self._providers = plan.devices, plan.providers
        count = len(plan.devices)
        self._pool = Pool(count)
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
        reports = (report for one in self._reports for report in one.values())
        found = (f"a model runs on {one.providers[0]}: {reason}" for one in reports for reason in one.passed_over)
        return [*dict.fromkeys(found)]

    @property
    def sandbox(self) -> str:
        """How the workers are confined, for a person; the weakest confinement if they differ."""
        reported = [worker.sandbox for worker in self.workers if worker.sandbox]
        return next((text for text in reported if "none" in text), reported[0] if reported else "")

    def rows(self) -> list[dict[str, Any]]:
        """Each worker, as ``processes`` in ``AdminStatus.status``."""
        return [
            {
                **one.child.status(),
                "worker": index,
                "is_up": index in self._pool.up,
                "device": self._devices[index],
                "providers": sorted(self._used[index]),
                "models": len(self._pool.holds(index)),
                "loading": self._pool.loading(index),
                "runtime": one.runtime,
                "sandbox": one.sandbox,
            }
            for index, one in enumerate(self.workers)
        ]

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
                lambda index: sum(bool(one.passed_over) for one in self._reports[index].values()),
            ),
        )
        return "".join(
            metric_family(name, kind, text, {labels: value(one) for labels, one in indices.items()})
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
        for reports in self._reports:
            reports.pop(key, None)
        for index in self._pool.up:
            self._send_models(index)
            self.workers[index].child.post(TO_WORKER.pack(UnloadModel(key)))

    def _send_models(self, index: int) -> None:
        self.workers[index].links.hold(tuple(sorted(self._pool.holds(index))))

    def _start_loads(self, loads: Sequence[LoadInWorker]) -> None:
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
            self._providers,
            lambda: self._sources.get(load.key) is source,
            source.judged,
        )
        if isinstance(outcome, bool):
            if outcome:
                self._pool.sent(load)
        elif self._pool.refused(load.worker, load.key) or isinstance(outcome, BlobDamaged):
            self._site.feed(outcome)

    # --- workers ---------------------------------------------------------------------------------
    def reported(self, worker: WorkerProcess, message: Report) -> None:
        """As ``WorkerGroup.reported``."""
        index = self.workers.index(worker)
        match message:
            case WorkerReady():
                self._used[index].clear()
                self._reports[index].clear()
                _log.info("%s: %s, sandbox %s", worker.child.name, message.runtime, message.sandbox)
                loads = self._pool.came_up(index)
                self._send_models(index)
                self._start_loads(loads)
                self._site.feed(WorkerUp())
            case ModelLoaded():
                self._loaded(index, message)
            case ModelRefused(needs_own_process=True):
                self._pool.refused(index, message.key)
                self._pool.withdraw(message.key)
                source = self._sources.pop(message.key, None)
                if source is not None and message.key not in self._site.unloads:
                    self._isolate(source)
            case ModelRefused():
                if self._pool.refused(index, message.key):
                    self._site.spawn(self._refused(message))
                else:
                    _log.warning("model worker %d alone refuses a model: %s", index, message.reason)
            case ModelUnreadable():
                self._site.spawn(self._read_again(message.key))
            case _:
                assert_never(message)

    def _loaded(self, index: int, message: ModelLoaded) -> None:
        provider = message.providers[0]
        self._used[index].add(provider)
        self._reports[index].pop(message.key, None)
        others = [one[message.key] for one in self._reports if message.key in one]
        if message.key in self._sources:
            self._reports[index][message.key] = message
        for reason in message.passed_over:
            _log.warning("a model runs on %s: %s", provider, reason)
        if message.alone:
            _log.info("a model runs each request by itself: %s", message.alone)
        is_first, loads = self._pool.loaded(index, message.key)
        self._send_models(index)  # before the view that calls it ready
        ready = model_ready([*others, message])
        has_moved = message.key in self._sources and self._told.get(message.key, ready.device) != ready.device
        if is_first or (has_moved and message.key not in self._site.unloads):
            self._told[message.key] = ready.device
            self._site.feed(ready)
        self._start_loads(loads)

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
        down = self._pool.went_down(self.workers.index(worker))
        if not end.is_blameless:
            blamed = set(end.running)
            if down.was_loading is not None:
                blamed.add(down.was_loading)
                self._pool.suspect(down.was_loading)
            for key in sorted(blamed):
                text = f"the model worker ended while it was at work on it ({end.reason})"
                self._site.feed(ModelFailed(key, text, is_crash=True))
        reason = f"the model worker ended: {end.reason}"
        self._site.feed(WorkerDown(reason, down.lost, self.is_any_up))
