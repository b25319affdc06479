"""What a site has learned of its devices' memory and of its models' sizes and demand, for ``model_placement``. Pure."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from agent.logic.serving.model_placement import OVERFLOW, OWN_PROCESS, DeviceState, ModelState, Move, Place, place
from agent.wire.worker_messages import MEMORY_RETURN_S, GpuReading

RESERVE_SHARE: Final = 0.1
"""The share of a GPU that is left free for runs."""
SHORTAGE_SHARE, SHORTAGE_S = 0.25, 300.0
"""After a run has lacked memory, this much more of the GPU is kept free for this long."""
CHANGE_S_MAX: Final = 60.0
"""Other models wait this long for a worker to start or for a load to end, which may take for ever."""
ASK_EVERY_S: Final = 10.0
"""While a model lacks room, workers return their spare memory this often. Their next runs must allocate it again."""
GPU_BUSY_S, CPU_BUSY_S = 10, 2
"""A model gets more copies when its requests have waited this long. A GPU's memory is scarcer than the host's."""


class Holding(NamedTuple):
    """What the workers have of a model."""

    key: bytes
    label: str
    file_bytes: int
    places: Sequence[Place]
    """Where it may be loaded."""
    copies: Sequence[Place]
    loading: Sequence[Place]
    is_new: bool
    """The site does not serve it now, so no request should wait for it."""
    added_bytes: int = 0
    """What a copy has taken for good since it was loaded."""


@dataclass(slots=True)
class _Model:
    measured_bytes: int | None = None
    """The least that a load has taken: other allocations at the same time count towards a measurement."""
    lacked_bytes: int = 0
    """It has not fitted into less than this since its last successful load."""
    is_off_gpu: bool = False
    used_at: float = -math.inf
    waited_s: int = 0
    needed: int = 1
    needed_at: float = -math.inf


@dataclass(slots=True)
class _Device:
    reading: GpuReading | None = None
    """None: no worker has started on it yet."""
    loading_since: float = -math.inf
    short_until: float = -math.inf
    short_reserve_bytes: int = 0
    asked_at: float = -math.inf


class PlacementLedger:
    """Keeps the measurements, and derives the input of ``place`` from them."""

    def __init__(
        self,
        gpus: Sequence[str],
        workers: Sequence[str],
        *,
        training: Collection[str] = (),
        copies_min: int = 1,
        kept_s: float = 300.0,
    ) -> None:
        """Begin without measurements.

        Args:
            gpus: the site's GPUs.
            workers: the device of each shared worker.
            training: the GPUs that train.
            copies_min: the copies that each model of the shared workers needs.
            kept_s: how long a model keeps further copies after it has last needed them.
        """
        self._has_gpus = bool(gpus)
        self._workers = workers
        self.training = frozenset(training)
        self._copies_min = copies_min
        self._kept_s = kept_s
        self._devices = {name: _Device() for name in gpus or workers}
        self._models: defaultdict[bytes, _Model] = defaultdict(_Model)
        self._starting: dict[int, float] = {}
        """Since when each shared worker is down."""
        self._leaving: dict[tuple[bytes, Place], float] = {}
        """When each copy was dropped whose memory is not free yet."""
        self.warm: frozenset[str] = frozenset()
        self.hot: frozenset[str] = frozenset()

    # --- devices ---------------------------------------------------------------------------------
    def reading(self, name: str) -> GpuReading:
        """Return the latest reading of a device; zeros if there is none."""
        device = self._devices.get(name)
        return (device.reading if device else None) or GpuReading()

    def measured(self, name: str, reading: GpuReading, now: float, *, is_short: bool = False) -> None:
        """Take a worker's reading; ``is_short``: a run has just failed for lack of memory."""
        if device := self._devices.get(name):
            device.reading = reading
            if is_short:
                device.short_until = now + SHORTAGE_S
                device.short_reserve_bytes = reading.free_bytes + round(SHORTAGE_SHARE * reading.total_bytes)

    def asked_for_memory(self, name: str, now: float) -> None:
        """Note that a GPU's workers are returning memory. No model is unloaded or sent to the CPU meanwhile."""
        self._devices[name].asked_at = now

    def worker_starts(self, index: int, now: float) -> None:
        """Note that a shared worker is down. Models wait for its device, which will have room."""
        self._starting.setdefault(index, now)

    def worker_is_up(self, index: int, *, has_reading: bool = True) -> None:
        """Note that a shared worker takes models. Without a reading of its own, that of its predecessor is void."""
        self._starting.pop(index, None)
        name = self._workers[index]
        self._devices[name].reading = self.reading(name) if has_reading else GpuReading()

    def broken_gpus(self) -> list[str]:
        """Return the GPUs that get no models because they alone do not report their memory."""
        totals = {name: device.reading.total_bytes for name, device in self._devices.items() if device.reading}
        return [name for name, total in totals.items() if not total] if any(totals.values()) else []

    def expected_workers(self, now: float) -> list[int]:
        """Return the shared workers that should be up soon."""
        return [index for index, since in self._starting.items() if now - since < CHANGE_S_MAX]

    # --- models ----------------------------------------------------------------------------------
    def forget(self, key: bytes) -> None:
        """Drop what is known of a model that the site no longer serves."""
        self._models.pop(key, None)

    def loaded(self, key: bytes, at: Place, gpu_bytes: int, *, is_on_gpu: bool) -> None:
        """Take what a load has shown."""
        if self._has_gpus and at.device != OVERFLOW:
            model = self._models[key]
            model.is_off_gpu = not is_on_gpu
            model.lacked_bytes = 0
            if is_on_gpu and gpu_bytes:
                model.measured_bytes = min(gpu_bytes, model.measured_bytes or gpu_bytes)

    def lacked_room(self, key: bytes, at: Place, free_bytes: int) -> None:
        """Note that a model has not fitted into this much. Each further try has clearly more."""
        model = self._models[key]
        step = round(RESERVE_SHARE * self.reading(at.device).total_bytes)
        model.is_off_gpu = False
        model.lacked_bytes = max(free_bytes, model.lacked_bytes) + step

    def dropped(self, key: bytes, at: Place, now: float) -> None:
        """Note that a copy is being unloaded."""
        self._leaving[key, at] = now

    def freed(self, key: bytes, at: Place) -> None:
        """Note that the readings no longer include a dropped copy."""
        self._leaving.pop((key, at), None)

    def used(self, keys: Iterable[bytes], now: float) -> None:
        """Note that these models have requests."""
        for key in keys:
            if model := self._models.get(key):
                model.used_at = now

    def second_passed(self, holdings: Iterable[Holding], demand: Mapping[bytes, tuple[int, bool]], now: float) -> None:
        """Adjust the needed copies. ``demand``: each model's unanswered requests, and whether some have to wait."""
        self.used(demand, now)
        for holding in holdings:
            model = self._models[holding.key]
            copies = len(holding.copies)
            requests, is_waiting = demand.get(holding.key, (0, False))
            if is_waiting and not holding.loading:
                model.waited_s += 1
            else:
                model.waited_s = max(0, model.waited_s - 1)

            if self._has_gpus:
                busy_s = GPU_BUSY_S
                copies_if_busy = copies + 1
            else:
                busy_s = CPU_BUSY_S
                copies_if_busy = 2 * copies
            if model.waited_s >= busy_s:
                model.needed = max(model.needed, copies_if_busy)
                model.waited_s = 0
            if is_waiting or requests >= max(2, copies):
                model.needed_at = now
            elif now - model.needed_at >= self._kept_s:
                model.needed = 1

    def size_bytes(self, holding: Holding) -> int:
        """Return what one copy takes of a device."""
        model = self._models[holding.key]
        held_bytes = (model.measured_bytes or 0) + holding.added_bytes
        return 0 if model.is_off_gpu else max(holding.file_bytes, held_bytes, model.lacked_bytes)

    # --- deciding --------------------------------------------------------------------------------
    def crowded_gpus(self, holdings: Sequence[Holding], now: float) -> list[str]:
        """Return the GPUs whose workers should return spare memory, because a model needs room and finds none."""
        if not self._has_gpus:
            return []
        devices = self._device_states(holdings, now)
        room = {
            name: device.free_bytes - device.reserve_bytes
            for name, device in devices.items()
            if device.total_bytes and not device.is_hot
        }
        crowded: set[str] = set()
        for holding in holdings:
            model = self._model_state(holding, 1, now)
            copies = [at for at in model.copies if at.device in room]
            if model.is_awaited and not model.is_loading and len(copies) < model.needed:
                vacant = {at.device for at in model.places if at.device in room and at not in copies}
                if all(room[name] < model.size_bytes for name in vacant):
                    crowded |= vacant
        return [name for name in sorted(crowded) if now - self._devices[name].asked_at >= ASK_EVERY_S]

    def moves(self, holdings: Sequence[Holding], now: float) -> list[Move]:
        """Return the next moves."""
        # Two copies, so that a crash loses no model. On the CPU, few models get more, so that no worker is empty.
        desired = 2 if self._has_gpus else max(2, math.ceil(len(self._workers) / max(1, len(holdings))))
        moves = place(self._device_states(holdings, now), [self._model_state(held, desired, now) for held in holdings])
        for move in moves:
            if move.is_load and move.place.device != OVERFLOW:
                self._devices[move.place.device].loading_since = now
        return moves

    def _model_state(self, holding: Holding, desired: int, now: float) -> ModelState:
        model = self._models[holding.key]
        # llama-server's overflow takes memory of all GPUs, which its successor needs.
        left_at = self._leaving.get((holding.key, Place(OVERFLOW)), -math.inf)
        awaits_own_memory = not holding.copies and now - left_at < CHANGE_S_MAX
        state = ModelState(
            holding.key,
            self.size_bytes(holding),
            holding.places,
            holding.copies,
            bool(holding.loading) or awaits_own_memory,
            holding.is_new,
            now - model.used_at,
            max(model.needed, self._copies_min),
            desired,
        )
        if all(at.worker != OWN_PROCESS for at in holding.copies):
            return state
        # One process already uses all cores, and no other model can crash it.
        may_spread = state.size_bytes and any(self.reading(at.device).total_bytes for at in holding.copies)
        return replace(state, needed=model.needed if may_spread else 1, desired=1)

    def _device_states(self, holdings: Sequence[Holding], now: float) -> dict[str, DeviceState]:
        starting = {self._workers[index] for index in self.expected_workers(now)}
        held = self._held_bytes(holdings)
        pending, changing = self._pending_changes(holdings, now)
        changing |= starting
        largest = max(self.reading(name).total_bytes for name in self._devices)
        if self._has_gpus and not largest and any(self._devices[name].reading is None for name in starting):
            changing.update(self._devices)  # the GPU that works may be the last to start
        avoided = self.training | self.warm
        states = {}
        for name, device in self._devices.items():
            reading = device.reading or GpuReading(largest, largest)
            is_short = now < device.short_until
            free = reading.total_bytes - held[name]
            # A reading is current only while a process runs there.
            if reading.total_bytes and name not in starting and (name in self._workers or held[name]):
                free = min(free, reading.free_bytes - pending[name])
            states[name] = DeviceState(
                free,
                reading.total_bytes,
                device.short_reserve_bytes if is_short else round(RESERVE_SHARE * reading.total_bytes),
                is_changing=name in changing or now - device.asked_at < MEMORY_RETURN_S,
                is_avoided=name in avoided and not avoided.issuperset(self._devices),
                is_hot=name in self.hot and not self.hot.issuperset(self._devices),
                is_short=is_short,
            )
        return states

    def _held_bytes(self, holdings: Sequence[Holding]) -> Counter[str]:
        """Return the size of the files that each device holds or loads."""
        held = Counter[str]()
        for holding in holdings:
            for location in (*holding.copies, *holding.loading):
                is_free = self._models[holding.key].is_off_gpu and self.reading(location.device).total_bytes
                held[location.device] += 0 if is_free else holding.file_bytes
        return held

    def _pending_changes(self, holdings: Sequence[Holding], now: float) -> tuple[Counter[str], set[str]]:
        """Return the net bytes that loads and unloads will take on each device, and the devices that wait for one."""
        pending = Counter[str]()
        changing = set[str]()
        for holding in holdings:
            for location in holding.loading:
                pending[location.device] += self.size_bytes(holding)
                if location.device != OVERFLOW and now - self._devices[location.device].loading_since < CHANGE_S_MAX:
                    changing.add(location.device)
        for (key, location), since in self._leaving.items():
            if self._has_gpus and now - since < CHANGE_S_MAX:
                pending[location.device] -= sum(self.size_bytes(holding) for holding in holdings if holding.key == key)
                changing.add(location.device)
        return pending, changing
