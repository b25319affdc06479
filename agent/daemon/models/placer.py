"""Drives ``agent.logic.serving.model_placement``: feeds it what workers and gateway report, and has its moves made."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Protocol, TypeVar

from agent.daemon.models.worker_gateway_links import ToGateway
from agent.daemon.models.worker_plan import DEVICE, Launch, WorkerPlan
from agent.drivers.system.clock import monotonic_s
from agent.foundation.memory_shortage import Shortage, find_shortage
from agent.logic.serving.model_placement import OVERFLOW, Place
from agent.logic.serving.placement_ledger import Holding, NoRoom, PlacementLedger
from agent.logic.site.models.devices import model_ready
from agent.wire.answers.models import GpuUse, ModelOnGpu
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import MovableModels, Traffic
from agent.wire.membership_records import Device
from agent.wire.model_kinds import FOLDER_KINDS
from agent.wire.worker_messages import GpuReading, ModelLoaded, ModelRefused
from agent.wire.worker_settings import GPU_REQUIRED

NO_ROOM = "the GPUs that it may use have no room for it, are too hot or do not work"
CANNOT_RELOAD = "its file is damaged, so it cannot be loaded again"
"""Reported before ``BlobDamaged``, after which the site would assume that a ready model is still in memory."""
SETTLE_S = 1.0
"""By then, a worker has reported the memory that a dropped copy has freed."""
REST = 3.0
"""After a decision, the next one waits this many times as long as it took. That matters with thousands of models."""

_log = logging.getLogger("atoll.processes")

Result = TypeVar("Result", ModelLoaded, ModelRefused)


def as_overflow(report: Result) -> Result:
    """Add to the result of a load why the worker was not given a GPU."""
    if isinstance(report, ModelLoaded):
        return replace(report, passed_over=(NO_ROOM,))
    return replace(report, reason=f"{GPU_REQUIRED}: {NO_ROOM}") if GPU_REQUIRED in report.reason else report


class PlacedGroup(Protocol):
    """Workers whose models are placed."""

    is_dedicated: bool

    def holdings(self) -> Iterable[Holding]:
        """Return the state of each model."""
        ...

    def ask_for_memory(self, gpu: str) -> bool:
        """Ask the workers on a GPU to return the memory that their runs have left; False if none has any."""
        ...

    def add_copy(self, key: bytes, at: Place) -> None:
        """Begin to load a copy."""
        ...

    def drop_copy(self, key: bytes, at: Place) -> Awaitable[None]:
        """Forget a copy at once; awaiting the result unloads it without failing its requests."""
        ...

    def lacks_gpus(self, key: bytes, why: NoRoom) -> None:
        """Tell the site that an engine finds no GPUs. This is repeated as long as it lasts."""
        ...


class Placer:
    """Places the models of all groups of workers."""

    def __init__(
        self,
        plan: WorkerPlan,
        groups: Callable[[], Iterable[PlacedGroup]],
        to_gateway: ToGateway,
        spawn: Callable[..., "asyncio.Task[object]"],
    ) -> None:
        self._plan = plan
        self._groups = groups
        self._to_gateway = to_gateway
        self._spawn = spawn
        self.ledger = PlacementLedger(
            plan.gpus,
            [plan.device_of(index) for index in range(len(plan.devices))],
            training=plan.training_gpus,
            copies_min=plan.copies_min,
            kept_s=plan.copies_kept_s,
        )
        self._demand: dict[bytes, tuple[int, bool]] = {}
        self._movable = MovableModels()
        self._free_before_load: dict[str, int] = {}
        self._is_on = plan.places_models
        self._is_due = False
        self._rests_until = 0.0

    async def run(self) -> None:
        """Follow the demand until ``stop``."""
        for index in range(len(self._plan.devices)):
            self.ledger.worker_starts(index, monotonic_s())
        while self._is_on:
            self.ledger.second_passed(self._holdings(), self._demand, monotonic_s())
            self.changed()
            await asyncio.sleep(1)

    def stop(self) -> None:
        """Make no more moves."""
        self._is_on = False

    def changed(self) -> None:
        """Decide again soon."""
        if self._is_on and not self._is_due:
            self._is_due = True
            self._spawn(self._decide())

    def gateway_started(self) -> None:
        """Tell a new gateway which models it may wait for."""
        self._movable = MovableModels()
        self._demand = {}
        self.changed()

    def take_traffic(self, traffic: Traffic) -> None:
        """Take the gateway's report, which holds until the next one."""
        self._demand = {key: (requests, is_waiting) for key, requests, is_waiting in traffic.demand}
        self.ledger.used(self._demand, monotonic_s())
        self.changed()

    def take_reading(self, device: str, reading: GpuReading, before: GpuReading) -> None:
        """Take a worker's new reading; ``before`` is its former one."""
        if reading.awaits:
            self.ledger.without_driver.add(device)
        elif reading.total_bytes:
            self.ledger.without_driver.discard(device)
        is_short = reading.shortages > before.shortages
        memory = reading if reading.total_bytes else self.ledger.reading(device)
        if memory.total_bytes:
            self.ledger.measured(device, memory, monotonic_s(), is_short=is_short)
        if is_short or reading.waits > before.waits:
            self._ask_for_memory(device)

    def _ask_for_memory(self, gpu: str) -> bool:
        asked = [group for group in self._groups() if group.ask_for_memory(gpu)]
        return bool(asked)

    def take_heat(self, warm: frozenset[str], hot: frozenset[str]) -> None:
        """Take the GPUs that should get no more models, and those that should lose theirs."""
        self.ledger.warm = warm
        self.ledger.hot = hot

    def allowed(self, version: ModelVersion, places: Iterable[Place], *, is_new: bool) -> list[Place]:
        """Return those of ``places`` that a model may use, and its places for the case that none has room."""
        if not self._plan.gpus:
            return [*places]
        gpus = self._plan.gpus_for(version)
        found = [at for at in places if at.device in gpus]
        if version.kind.engine in FOLDER_KINDS:
            return found
        if self._plan.onnx.device.is_required and not (is_new or version.kind.spans_gpus):
            return found  # it waits for room, whereas the CPU would refuse it for good
        return [*found, *dict.fromkeys(Place(OVERFLOW, at.worker) for at in found)]

    def lacks_room(self, at: Place, report: ModelLoaded | ModelRefused) -> bool:
        """Learn from the result of a load; True if the GPU was too full, so that the copy must be given up."""
        if at.promise:  # no other model has had that memory, so another try would end the same way
            self.ledger.used([report.key], monotonic_s())
            return False
        if isinstance(report, ModelRefused):
            cause = report.reason
            device = Device.UNKNOWN
        else:
            ready = model_ready([report])
            cause = ready.fallback
            device = ready.device
        if find_shortage(cause, is_on_gpu=True) is Shortage.GPU and self.ledger.reading(at.device).total_bytes:
            _log.info("a model does not fit GPU %s, and is placed again: %s", at.device, cause)
            # Runs of other models may have taken memory since the reading by which it was placed.
            free_bytes = min(self._free_before_load.get(at.device, 0), self.ledger.reading(at.device).free_bytes)
            self.ledger.lacked_room(report.key, at, free_bytes)
            return True
        if isinstance(report, ModelLoaded):
            self.ledger.loaded(report.key, at, report.gpu_bytes, is_on_gpu=device in (Device.GPU, Device.SPLIT))
        return False

    def rows(self) -> list[GpuUse]:
        """Each GPU, as ``gpus`` in ``AdminStatus.status``."""
        holdings = sorted(self._holdings(), key=lambda holding: holding.label)
        return [self._describe_gpu(gpu, holdings) for gpu in self._plan.gpus]

    def _describe_gpu(self, gpu: str, holdings: Iterable[Holding]) -> GpuUse:
        reading = self.ledger.reading(gpu)
        models = []
        for holding in holdings:
            promises = [at.promise for at in (*holding.copies, *holding.loading) if at.promise and gpu in at.devices]
            for promise in promises:
                size_bytes = round(promise.share * reading.total_bytes) or holding.file_bytes // len(promise.gpus)
                models.append(ModelOnGpu(model=holding.label, bytes=size_bytes))
            if not promises and any(place.device == gpu for place in holding.copies):
                size_bytes = self.ledger.size_bytes(holding)
                if size_bytes:
                    models.append(ModelOnGpu(model=holding.label, bytes=size_bytes))
        return GpuUse(
            gpu=gpu,
            total_bytes=reading.total_bytes,
            free_bytes=reading.free_bytes,
            trains=gpu in self._plan.training_gpus,
            is_hot=gpu in self.ledger.hot,
            models=models,
        )

    def list_unpromised(self, gpus: Iterable[str]) -> tuple[str, ...]:
        """Return the GPUs that a process may use which is not placed: an engine may be about to take the others."""
        promised = self.ledger.list_promised(self._holdings())
        return tuple(gpu for gpu in gpus if gpu not in promised)

    def keep_off_engines(self, launch: Launch) -> Launch:
        """Return the launch of a worker that tries or measures a model, without the GPUs that engines have."""
        gpus = self.list_unpromised(self._plan.gpus)
        if gpus == self._plan.gpus or launch.environment.get(DEVICE) in gpus:
            return launch
        return replace(launch, environment={**launch.environment, DEVICE: ",".join(gpus)})

    def without_copy(self) -> set[bytes]:
        """The keys of the models that have been loaded, and have since given up their last copy."""
        return {holding.key for holding in self._holdings() if self._is_on and not (holding.is_new or holding.copies)}

    def _holdings(self) -> list[Holding]:
        return [holding for group in self._groups() for holding in group.holdings()]

    async def _decide(self) -> None:
        await asyncio.sleep(self._rests_until - monotonic_s())
        self._is_due = False
        began = monotonic_s()
        if not self._is_on:
            return
        found = [(holding, group) for group in self._groups() for holding in group.holdings()]
        movable = MovableModels(
            tuple((holding.key, group.is_dedicated) for holding, group in found if not holding.is_new)
        )
        if movable != self._movable and self._to_gateway(movable, ()):
            self._movable = movable
        by_key = {holding.key: (holding, group) for holding, group in found}
        holdings = [holding for holding, _ in found]
        for gpu in self.ledger.crowded_gpus(holdings, began):
            if self._ask_for_memory(gpu):
                self.ledger.asked_for_memory(gpu, began)
        without_room = self.ledger.find_engines_without_room(holdings, began)
        for move in self.ledger.moves(holdings, began):
            holding, group = by_key[move.key]
            if move.is_load:
                self._free_before_load[move.place.device] = self.ledger.reading(move.place.device).free_bytes
                group.add_copy(move.key, move.place)
            else:
                if len(holding.copies) == 1:
                    gpus = ",".join(move.place.devices)
                    _log.info("idle model %s is unloaded to make room on GPU %s", holding.label, gpus)
                self.drop(group, move.key, move.place)
        for key, why in without_room.items():
            by_key[key][1].lacks_gpus(key, why)
        self._rests_until = monotonic_s() + REST * (monotonic_s() - began)

    def reload(self, group: PlacedGroup, key: bytes, at: Place) -> None:
        """Drop a copy, and place the model again as if a request waited for it."""
        self.ledger.used([key], monotonic_s())
        self.drop(group, key, at)

    def drop(self, group: PlacedGroup, key: bytes, at: Place) -> None:
        """Drop a copy. Its device makes no other change until the memory is free."""
        self.ledger.dropped(key, at, monotonic_s())
        self._spawn(self._await_memory(key, at, self._spawn(group.drop_copy(key, at))))

    def unload(self, key: bytes, name: str, places: Iterable[Place], ended: Awaitable[object]) -> None:
        """Note that the site no longer wants a version, whose memory is free when its workers have ``ended``."""
        self.ledger.version_left(name, monotonic_s())
        for at in places:
            self.ledger.dropped(key, at, monotonic_s())
            self._spawn(self._await_memory(key, at, ended))

    async def _await_memory(self, key: bytes, at: Place, unloaded: Awaitable[object]) -> None:
        await unloaded
        await asyncio.sleep(SETTLE_S)
        self.ledger.freed(key, at)
        self.changed()
