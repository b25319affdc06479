"""The group of workers that are dedicated to one model.

They run a model's code, generate text, ask another model server, or run an ONNX model whose operators may end the
process.

A worker that runs code or ONNX handles one request at a time, so a model has several. The first one tries the model,
and the others start when it has loaded it. A worker that ends is started again; that concerns the request that it was
running and nobody else, so the model is not to blame, unless none of its workers comes up.

A model that uses GPUs has a worker for each copy that ``placer`` asks for, and none while it is unloaded for others.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Literal, assert_never
from weakref import WeakSet

from agent.daemon.models.adapters import Adapters
from agent.daemon.models.engine_outage import EngineOutage
from agent.daemon.models.placer import CANNOT_RELOAD, as_overflow
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.worker_process import (
    EngineReport,
    Report,
    Supervision,
    WorkerEnd,
    WorkerProcess,
    ask_for_memory,
)
from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.trainer_client import check_confined
from agent.logic.serving.engine_memory import describe_bytes, is_out_of_gpu_memory, why_never_fits
from agent.logic.serving.model_placement import OVERFLOW, Place
from agent.logic.serving.placement_ledger import Holding, NoRoom
from agent.logic.site.models.devices import model_ready
from agent.logic.site.site_events_and_effects import BlobDamaged, LoadModel, ModelFailed, ModelReady
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import GpuNeeds
from agent.wire.gateway_control_messages import BEING_LOADED
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.worker_messages import (
    EngineCapacity,
    EngineStarts,
    ModelLoaded,
    ModelRefused,
    ModelUnreadable,
    WorkerReady,
)

ENDS_SHOWN = 3
"""This many ends of a model's processes within ``ENDS_WITHIN_S`` are reported as a problem."""
ENDS_WITHIN_S = 600.0

Stage = Literal["starting", "waiting", "loading", "loading on the GPU", "loaded"]
"""A worker's stage. ``waiting``: the worker is up, and has not been sent the model yet."""

SLOW_CHECK_BYTES = 8 << 30
"""Checking so much takes long enough that the status should say so."""

_log = logging.getLogger("atoll.processes")


class DedicatedWorkers:
    """The ``WorkerGroup`` and ``PlacedGroup`` of one model version."""

    is_dedicated = True
    working_looks = 60
    """Longer than for shared workers, because a model's code may import large libraries."""

    def __init__(
        self,
        source: LoadModel,
        plan: WorkerPlan,
        supervision: Supervision,
        *,
        start_worker: Callable[["DedicatedWorkers", Place | None], None],
        retire: Callable[[WorkerProcess], Awaitable[None]],
        give_up: Callable[[bytes], None],
        count_crash: Callable[[], None],
        adapters: Adapters,
        find_patience: Callable[[list[bytes]], Mapping[bytes, float]],
        is_set_apart: bool = False,
        is_new: bool = True,
    ) -> None:
        """Start nothing yet.

        ``start_worker`` adds a worker to ``workers``. ``give_up`` is called with the key of a model that cannot be
        loaded, and stops the group. ``count_crash`` is called whenever a worker ends without being told to.
        ``retire`` ends a worker after its requests. ``is_set_apart``: it is an ONNX model that keeps breaking the CUDA
        context. ``is_new``: the site does not serve it yet. ``find_patience``: as for ``EngineOutage``.
        """
        self.source, self._site = source, supervision
        self._start_worker, self._give_up, self._count_crash = start_worker, give_up, count_crash
        self._adapters = adapters
        self._outage = EngineOutage(find_patience, self._withdraw)
        self._kind = kind = source.version.kind
        self.label = f"{source.version.name}:{source.version.version}"
        several = plan.torch_processes if kind.needs_torch else plan.processes
        self._plan, self._retire, self.is_set_apart, self._is_new = plan, retire, is_set_apart, is_new
        self.is_placed = bool(plan.gpus) and (kind.tries_gpu or is_set_apart)
        self._count = 1 if kind.is_concurrent or self.is_placed else several
        self._gpu_providers = plan.providers if self.is_placed else ()
        self._failed_places: set[Place] = set()
        self._too_few_gpus = 0
        """Its engine has run out of memory on so many GPUs, although the estimate has fitted."""
        self._no_room: NoRoom | None = None
        """What the site was last told of its wait for GPUs."""
        self.places: dict[WorkerProcess, Place] = {}
        self.workers: dict[WorkerProcess, Stage] = {}
        self.cramped: WeakSet[WorkerProcess] = WeakSet()
        """The workers that have reported ``ModelLoaded.is_cramped``."""
        self._ready: ModelReady | None = None
        """What the first worker said of the model."""
        self._passed_over: tuple[str, ...] = ()
        """Why it does not run on the GPU although it should."""
        self._gpu_fault = ""
        """Why its next worker does not try the GPU."""
        self.waits_because = ""
        """Why the server that has the model does not answer now."""
        self.servers_down: dict[str, str] = {}
        """Why servers of its upstream are down while others have the model, by server."""
        self._ends: deque[tuple[float, str]] = deque(maxlen=ENDS_SHOWN)
        """When and why its workers ended last."""

    # --- status ----------------------------------------------------------------------------------
    def crash_loop(self, now: float) -> str:
        """A sentence if its workers keep ending; else empty."""
        if len(self._ends) < ENDS_SHOWN or now - self._ends[0][0] >= ENDS_WITHIN_S:
            return ""
        at, reason = self._ends[-1]
        return (
            f"the processes of model {self.label} keep ending, the last one {now - at:.0f} s ago: {reason};"
            f" atoll model logs {self.source.version.name}"
        )

    @property
    def fallbacks(self) -> list[str]:
        """Why the model runs on the CPU instead of the GPU, each a sentence."""
        if self._ready is None:
            return []
        provider = self._ready.providers[0]
        return [f"model {self.label} runs on {provider}: {reason}" for reason in self._passed_over]

    @property
    def loaded(self) -> int:
        """Number of workers that have the model."""
        return [*self.workers.values()].count("loaded")

    # --- the model -------------------------------------------------------------------------------
    def want(self, source: LoadModel) -> None:
        """Handle the site's repeated request to load the same files."""
        self.source = source
        self._no_room = None
        if self._ready is not None:
            asyncio.get_running_loop().call_soon(self._site.feed, self._ready)
        for worker, stage in self.workers.items():
            if stage == "waiting":  # the file on disk was damaged
                self._site.spawn(self._load(worker))

    def holdings(self) -> Iterator[Holding]:
        """As ``PlacedGroup.holdings``."""
        if not self.is_placed:
            return
        key, version, placer = self.source.key, self.source.version, self._site.placer
        places = placer.allowed(version, map(Place, self._plan.gpus), is_new=self._is_new)
        is_memory_known = any(placer.ledger.reading(gpu).total_bytes for gpu in self._plan.gpus)
        if self._kind.spans_gpus and (self._plan.llama_server_chooses_gpus or not is_memory_known):
            places = [Place(OVERFLOW)]
        copies = [at for worker, at in self.places.items() if self.workers[worker] == "loaded"]
        loading = [at for at in self.places.values() if at not in copies]
        places = [at for at in places if not (copies and at in self._failed_places)]
        if key in self._site.unloads:
            places = []
        added_bytes = max((worker.gpu.added_bytes for worker in self.places), default=0)
        needs = self._find_needs(self._too_few_gpus)
        yield Holding(key, self.label, version.bytes, places, copies, loading, self._is_new, added_bytes, needs)

    def _find_needs(self, too_few_gpus: int) -> GpuNeeds | None:
        needs = self._plan.find_gpu_needs(self.source.version)
        return needs and replace(needs, counts=tuple(count for count in needs.counts if count > too_few_gpus))

    def _may_fit_on_more_gpus(self, at: Place, reason: str) -> bool:
        """Whether its engine has run out of memory, and the site has a larger set of GPUs for it."""
        needs = self._find_needs(len(at.devices))
        if needs is None or self.loaded or not is_out_of_gpu_memory(reason):
            return False
        ledger, gpus = self._site.placer.ledger, self._plan.gpus_for(self.source.version)
        return not why_never_fits(needs, [ledger.reading(gpu).total_bytes for gpu in gpus])

    def ask_for_memory(self, gpu: str) -> bool:
        """As ``PlacedGroup.ask_for_memory``."""
        return ask_for_memory(worker for worker, at in self.places.items() if at.device == gpu)

    def add_copy(self, key: bytes, at: Place) -> None:
        """As ``PlacedGroup.add_copy``."""
        is_first = not self.places
        self._start_worker(self, at)
        if at.promise and is_first and (self._no_room or not self._is_new):
            self._no_room = None
            self._stop_serving(ModelFailed(key, BEING_LOADED, is_temporary=True))

    def lacks_gpus(self, key: bytes, why: NoRoom) -> None:
        """As ``PlacedGroup.lacks_gpus``."""
        if why.is_final:
            self._give_up(key)
            self._site.feed(ModelFailed(key, why.reason))
        elif why != self._no_room:
            self._no_room = why
            _log.info("model %s is not served here: %s", self.label, why.reason)
            waits = ModelFailed(key, why.reason, is_temporary=True, lacks_room=True, in_the_way=why.in_the_way)
            self._stop_serving(waits)

    def _stop_serving(self, why: ModelFailed) -> None:
        """An engine takes minutes to come back, so requests must not wait for it here."""
        self._ready, self._is_new = None, True
        self._site.feed(why)

    def drop_copy(self, key: bytes, at: Place) -> Awaitable[None]:  # noqa: ARG002 - it has one model
        """As ``PlacedGroup.drop_copy``."""
        worker = next(worker for worker, place in self.places.items() if place == at)
        del self.workers[worker], self.places[worker]
        self._adapters.remove_worker(self.source.key, worker)
        return self._retire(worker)

    def _is_kept_off_gpus(self, worker: WorkerProcess) -> bool:
        return self.places.get(worker) == Place(OVERFLOW) and not self._kind.spans_gpus

    def stuck(self, worker: WorkerProcess, index: int) -> None:
        """A request has outlived its deadline. A worker that has other requests goes on with them."""
        if self._kind.is_concurrent:
            worker.links.replace(index, worker.child)
            return
        _log.warning("model %s did not end after the deadline; its process is ended", self.label)
        worker.kill("the code did not end")

    @property
    def _is_wanted(self) -> bool:
        """The site gets no more events about a model that is stopped, or is to be unloaded."""
        return bool(self.workers) and self.source.key not in self._site.unloads

    async def _load(self, worker: WorkerProcess) -> None:
        """Send the model to the worker if it is waiting for the model; otherwise a later ``want`` sends it."""

        def is_awaited() -> bool:  # after an await, the process may be a new one
            return self._is_wanted and self.workers.get(worker) == "waiting"

        if not is_awaited():
            return
        if self._kind.engine and self.source.version.bytes >= SLOW_CHECK_BYTES:
            progress = f"its files are checked ({describe_bytes(self.source.version.bytes)})"
            self.engine_reported(worker, EngineStarts(progress))
        providers = () if self._gpu_fault or self._is_kept_off_gpus(worker) else self._gpu_providers
        match await worker.load(self._site.files, self.source.version, providers, is_awaited):
            case True:
                self.workers[worker] = "loading on the GPU" if providers else "loading"
                if self._kind.engine:
                    self._adapters.add_worker(self.source.key, worker)
            case False:
                pass  # it has ended meanwhile, or the model is no longer wanted
            case BlobDamaged() as damaged:
                if self.is_placed and not (self.loaded or self._is_new):
                    self._ready, self._is_new = None, True
                    self._site.feed(ModelFailed(self.source.key, CANNOT_RELOAD, is_temporary=True))
                self._site.feed(damaged)
            case ModelFailed(reason=reason):
                self._refuse(reason)

    def _refuse(self, reason: str) -> None:
        """End the workers of a model that cannot be loaded."""
        is_wanted, key = self._is_wanted, self.source.key
        if self.workers:
            self._give_up(key)
        if is_wanted:
            self._site.feed(ModelFailed(key, reason))

    # --- workers ---------------------------------------------------------------------------------
    def reported(self, worker: WorkerProcess, message: Report) -> None:
        """As ``WorkerGroup.reported``."""
        if isinstance(message, ModelRefused | ModelUnreadable) and message.key != self.source.key:
            self._adapters.reported(message)
            return
        placer, at = self._site.placer, self.places.get(worker)
        placer.changed()
        match message:
            case WorkerReady():
                self._up(worker)
            case ModelLoaded() | ModelRefused() if at is not None and placer.lacks_room(at, message):
                placer.drop(self, message.key, at)
            case ModelRefused() if at is not None and self._may_fit_on_more_gpus(at, message.reason):
                _log.warning("model %s is placed again, on more GPUs: %s", self.label, message.reason)
                self._too_few_gpus = len(at.devices)
                placer.drop(self, message.key, at)
            case ModelLoaded():
                self._loaded(worker, as_overflow(message) if self._is_kept_off_gpus(worker) else message)
            case ModelRefused():
                self._refused(worker, as_overflow(message) if self._is_kept_off_gpus(worker) else message)
            case ModelUnreadable():  # the file is checked before it is loaded again
                worker.kill("the file of the model has changed on disk")
            case _:
                assert_never(message)

    def engine_reported(self, worker: WorkerProcess, message: EngineReport) -> None:
        """Handle what only the worker of an engine reports."""
        match message:
            case EngineCapacity():
                worker.links.limit(message.requests)
            case EngineStarts(is_after_end=True):
                self._engine_ended(worker, message.progress)
            case EngineStarts():
                if self._ready is None and self._is_wanted:
                    self._site.feed(ModelFailed(self.source.key, message.progress, is_temporary=True))
            case _:
                self._adapters.reported(message)

    def _engine_ended(self, worker: WorkerProcess, reason: str) -> None:
        _log.warning("model %s: %s", self.label, reason)
        self._count_crash()
        self._ends.append((monotonic_s(), reason))
        if self._is_further_copy(worker):  # the gateway gives its requests to the other copies
            self._site.placer.drop(self, self.source.key, self.places[worker])
        else:
            self._begin_outage(worker, reason)

    def _begin_outage(self, worker: WorkerProcess, reason: str) -> None:
        self.waits_because = reason
        self._outage.begin(worker, [self.source.key, *self._adapters.list_keys(self.source.key)], reason)

    def _withdraw(self, reason: str) -> None:
        """No request waits here for the engine any more."""
        self._ready = None
        if self._is_wanted:
            self._site.feed(ModelFailed(self.source.key, reason, is_temporary=True))

    async def replace_worker(self, worker: WorkerProcess) -> None:
        """As ``WorkerGroup.replace_worker``. A placed worker finishes its requests, while the model is placed again."""
        if worker not in self.workers:
            return
        if worker in self.places:
            self._site.placer.reload(self, self.source.key, self.places[worker])
        else:
            await worker.renew()

    def _up(self, worker: WorkerProcess) -> None:
        self.workers[worker] = "waiting"
        try:
            if self._kind.needs_sandbox:
                check_confined(worker.sandbox)
        except AttemptFailed as error:
            self._refuse(str(error))
        else:
            self._site.spawn(self._load(worker))

    def _is_further_copy(self, worker: WorkerProcess) -> bool:
        return any(self.workers[other] == "loaded" for other in self.places if other is not worker)

    def _give_up_copy(self, worker: WorkerProcess, reason: str) -> None:
        """The other copies serve on, and this GPU is not tried again while they do."""
        at = self.places[worker]
        _log.warning("model %s gets no further replica on GPU %s: %s", self.label, at.device, reason)
        self._failed_places.add(at)
        self._site.placer.drop(self, self.source.key, at)

    def _refused(self, worker: WorkerProcess, message: ModelRefused) -> None:
        failed = ModelFailed(self.source.key, message.reason, is_temporary=True)
        if self._is_further_copy(worker):
            self._give_up_copy(worker, message.reason)
        elif self._kind.keeps_trying and message.is_temporary:
            _log.warning("model %s is not served here: %s", self.label, message.reason)
            self.waits_because, self._ready, self.servers_down = message.reason, None, {}
            self._site.feed(failed)
        elif message.is_temporary or self.loaded:
            _log.warning("model %s is loaded again: %s", self.label, message.reason)
            if self._ready is None:
                self._site.feed(failed)
            worker.kill(message.reason)  # it tries again, later each time
        else:
            self._refuse(message.reason)

    def _loaded(self, worker: WorkerProcess, message: ModelLoaded) -> None:
        self.workers[worker], self.waits_because, self._is_new = "loaded", "", False
        self._outage.end()
        if message.is_cramped:
            self.cramped.add(worker)
        self._passed_over = message.passed_over or ((self._gpu_fault,) if self._gpu_fault else ())
        for reason in self._passed_over:
            _log.warning("model %s runs on %s: %s", self.label, message.providers[0], reason)
        worker.links.connect(message.requests, worker.child)
        for server, why in message.servers_down:
            if server not in self.servers_down:
                _log.warning("a server of model %s is down, and the others take its requests: %s", self.label, why)
        self.servers_down = dict(message.servers_down)
        places = message.requests if message.server_group else 0
        if self._kind.engine:
            worker.links.limit(message.requests)
        worker.links.hold((message.key,), message.server_group, places)  # before the view that calls it ready
        before, ready = self._ready, model_ready([replace(message, passed_over=self._passed_over)])
        shown = attrgetter("device", "fallback", "context_tokens")
        if before is not None and shown(before) == shown(ready):
            return
        self._ready = ready
        if self._is_wanted:
            self._site.feed(ready)
        for _ in range(1, self._count if before is None else 1):
            self._start_worker(self, None)

    def ended(self, worker: WorkerProcess, end: WorkerEnd) -> None:
        """Blame the model only if the worker crashed while it loaded it, and no other worker has it."""
        stage, self.workers[worker] = self.workers[worker], "starting"
        self._adapters.remove_worker(self.source.key, worker)
        if stage == "loaded" and self._kind.engine in FOLDER_KINDS and not self.loaded:  # it takes minutes to come back
            self._begin_outage(worker, f"its worker has ended ({end.reason}), and is started again")
        if end.is_blameless:
            return
        if stage == "loading on the GPU" and self._is_further_copy(worker):
            self._give_up_copy(worker, end.reason)
            return
        fault = end.fault or ("the GPU has failed" if end.is_gpu_fault and self.is_placed else "")
        if stage == "loading on the GPU":
            self._gpu_fault = f"the process that loads it on the GPU ends ({end.reason})"
            fault = fault or self._gpu_fault
        self._count_crash()
        self._ends.append((monotonic_s(), fault or end.reason))
        if end.running:
            worker.child.skip_backoff()
        elif end.was_up and not (self.loaded or fault) and self._is_wanted:
            text = f"the process that loads it ends ({end.reason}); atoll model logs {self.source.version.name}"
            self._site.feed(ModelFailed(self.source.key, text, is_crash=True))
