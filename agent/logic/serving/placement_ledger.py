"""What a site has learned of its devices' memory and of its models' sizes and demand, for ``model_placement``. Pure."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from agent.logic.serving.engine_memory import CONTEXT_BYTES, describe_bytes, why_never_fits
from agent.logic.serving.model_placement import (
    OVERFLOW,
    OWN_PROCESS,
    DeviceState,
    ModelState,
    Move,
    Place,
    find_versions_in_the_way,
    place,
)
from agent.wire.catalog_documents import GpuNeeds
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
ENGINE_KEPT_S, ENGINE_KEPT_S_MAX = 300.0, 1800.0
"""An idle engine keeps its GPUs from other models for as long as it has taken to load, within these limits."""
FOREIGN_S: Final = 3600.0
"""What other programs hold shows only while a GPU has no models. After this long, they may have ended."""
CANNOT_OPEN: Final = "CUDA cannot open"
"""In the reason of a model that waits for a GPU until somebody repairs the driver."""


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
    needs: GpuNeeds | None = None
    """Set for a model in an engine."""

    @property
    def name(self) -> str:
        """The model's name, without the version."""
        return self.label.partition(":")[0]


class NoRoom(NamedTuple):
    """Why an engine does not get GPUs."""

    reason: str
    is_final: bool = False
    """It would not fit even if they were empty."""
    in_the_way: tuple[bytes, ...] = ()
    """The other versions of its model, if it gets room as soon as they leave."""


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
    load_s: int = 0


@dataclass(slots=True)
class _Device:
    reading: GpuReading | None = None
    """None: no worker has started on it yet."""
    loading_since: float = -math.inf
    short_until: float = -math.inf
    short_reserve_bytes: int = 0
    asked_at: float = -math.inf
    foreign_bytes: int = 0
    empty_at: float = -math.inf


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
        self._heirs: dict[str, float] = {}
        """The models of which a version has just been unloaded, each with the end of its right to that room."""
        self.without_driver: set[str] = set()
        """The GPUs that CUDA cannot open yet."""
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
        if self._has_gpus and at.device != OVERFLOW and not at.promise:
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

    def version_left(self, name: str, now: float) -> None:
        """Note that the site has unloaded a version. An engine with another version gets the room before others."""
        self._heirs = {other: until for other, until in self._heirs.items() if now < until}
        self._heirs[name] = now + CHANGE_S_MAX

    def list_promised(self, holdings: Iterable[Holding]) -> set[str]:
        """Return the GPUs of which engines have a share."""
        places = [at for holding in holdings for at in (*holding.copies, *holding.loading)]
        places += [at for _, at in self._leaving]
        return {name for at in places if at.promise for name in at.devices}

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
            model.load_s += bool(holding.loading)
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
        if holding.needs:
            return max(holding.needs.bytes, 1)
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
                if model.needs:  # one that wants its GPUs alone gains nothing
                    share = model.needs.share
                    sizes = {name: share * devices[name].total_bytes for name in vacant if share}
                else:
                    sizes = dict.fromkeys(vacant, model.size_bytes)
                if sizes and all(room[name] < size for name, size in sizes.items()):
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
                self._models[move.key].load_s = 0
        return moves

    def find_engines_without_room(self, holdings: Sequence[Holding], now: float) -> dict[bytes, NoRoom]:
        """Return the engines that must be loaded now, and find no GPUs."""
        waiting = [held for held in holdings if held.needs and held.places and not (held.copies or held.loading)]
        if not waiting:
            return {}
        devices = self._device_states(holdings, now)
        models = {holding.key: self._model_state(holding, 1, now) for holding in holdings}
        starting = {self._workers[index] for index in self.expected_workers(now)}
        largest = max(device.total_bytes for device in devices.values())
        found = {}
        for holding in waiting:
            assert holding.needs is not None
            gpus = [at.device for at in holding.places]
            if not models[holding.key].is_awaited or any(not self._devices[gpu].reading for gpu in starting):
                continue
            # A GPU that does not work may come back.
            if why := why_never_fits(holding.needs, [devices[gpu].total_bytes or largest for gpu in gpus]):
                found[holding.key] = NoRoom(why, is_final=True)
            elif not any(devices[gpu].is_changing for gpu in gpus):
                versions = find_versions_in_the_way(devices, [*models.values()], models[holding.key])
                if versions != ():
                    holders = self._describe_holders(gpus, devices, holdings)
                    found[holding.key] = NoRoom(f"it waits for room on the GPUs: {holders}", in_the_way=versions or ())
        return found

    def _describe_holders(
        self, gpus: Sequence[str], devices: Mapping[str, DeviceState], holdings: Sequence[Holding]
    ) -> str:
        is_any_known = any(device.total_bytes for device in devices.values())
        by_holder: defaultdict[str, list[str]] = defaultdict(list)
        for holding in holdings:
            taken = {name for at in (*holding.copies, *holding.loading) for name in at.devices}
            if self.size_bytes(holding):
                by_holder[f"{holding.label} has"] += [gpu for gpu in gpus if gpu in taken]
        for gpu in gpus:
            device = devices[gpu]
            if device.is_closed:
                by_holder["an engine is leaving"].append(gpu)
            elif gpu in self.without_driver or (is_any_known and not device.total_bytes):
                by_holder[CANNOT_OPEN].append(gpu)
            elif device.is_hot:
                by_holder["heat rules out"].append(gpu)
            elif device.foreign_bytes > 2 * CONTEXT_BYTES:
                # In whole GiB, or the reason would change with each reading.
                size = describe_bytes(round(device.foreign_bytes / 2**30) << 30)
                by_holder[f"other processes hold about {size} of"].append(gpu)
        found = [f"{holder} GPU {','.join(names)}" for holder, names in by_holder.items() if names]
        return "; ".join(found) or "other processes hold a part of their memory"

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
            holding.name,
            holding.needs,
            holding.loading,
        )
        if holding.needs:
            state = replace(
                state,
                places=[at for at in holding.places if at.device not in self.without_driver],
                kept_s=min(max(ENGINE_KEPT_S, model.load_s), ENGINE_KEPT_S_MAX),
                is_heir=now < self._heirs.get(holding.name, -math.inf),
            )
        if all(at.worker != OWN_PROCESS for at in holding.copies):
            return state
        # One process already uses all cores, and no other model can crash it.
        may_spread = state.size_bytes and any(self.reading(at.device).total_bytes for at in holding.copies)
        return replace(state, needed=model.needed if may_spread else 1, desired=1)

    def _device_states(self, holdings: Sequence[Holding], now: float) -> dict[str, DeviceState]:
        starting = {self._workers[index] for index in self.expected_workers(now)}
        promised = self.list_promised(holdings)
        held = self._held_bytes(holdings, promised)
        pending, changing = self._pending_changes(holdings, now)
        changing |= starting
        largest = max(self.reading(name).total_bytes for name in self._devices)
        if self._has_gpus and not largest and any(self._devices[name].reading is None for name in starting):
            changing.update(self._devices)  # the GPU that works may be the last to start
        closed = {name for _, at in self._leaving if at.promise for name in at.devices} - changing
        avoided = self.training | self.warm
        states = {}
        for name, device in self._devices.items():
            reading = device.reading or GpuReading(largest, largest)
            if not (held[name] or name in changing or name in closed):
                device.foreign_bytes = reading.total_bytes - reading.free_bytes if name in self._workers else 0
                device.empty_at = now
            is_short = now < device.short_until
            foreign_bytes = device.foreign_bytes if now - device.empty_at < FOREIGN_S else 0
            # A reading does not show the part of a promise that an engine has yet to take.
            free = reading.total_bytes - held[name] - foreign_bytes * (name in promised)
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
                is_closed=name in closed,
                foreign_bytes=foreign_bytes,
            )
        return states

    def _held_bytes(self, holdings: Sequence[Holding], promised: Collection[str]) -> Counter[str]:
        """Return the size of the files that each device holds or loads; on a GPU with an engine, all that they take."""
        held = Counter[str]()
        for holding in holdings:
            for location in (*holding.copies, *holding.loading):
                if location.promise:
                    held.update(self._count_promised(location))
                elif location.device in promised:
                    held[location.device] += self.size_bytes(holding)
                else:
                    is_free = self._models[holding.key].is_off_gpu and self.reading(location.device).total_bytes
                    held[location.device] += 0 if is_free else holding.file_bytes
        return held

    def _count_promised(self, at: Place) -> dict[str, int]:
        assert at.promise is not None
        largest = max(self.reading(name).total_bytes for name in self._devices)
        return {name: at.promise.count_held_bytes(self.reading(name).total_bytes or largest) for name in at.devices}

    def _pending_changes(self, holdings: Sequence[Holding], now: float) -> tuple[Counter[str], set[str]]:
        """Return the net bytes that loads and unloads will take on each device, and the devices that wait for one."""
        pending = Counter[str]()
        changing = set[str]()
        for holding in holdings:
            for location in holding.loading:
                if location.promise:  # ``place`` closes its GPUs
                    continue
                pending[location.device] += self.size_bytes(holding)
                if location.device != OVERFLOW and now - self._devices[location.device].loading_since < CHANGE_S_MAX:
                    changing.add(location.device)
        for (key, location), since in self._leaving.items():
            if self._has_gpus and now - since < CHANGE_S_MAX:
                size_bytes = sum(self.size_bytes(holding) for holding in holdings if holding.key == key)
                pending.subtract(self._count_promised(location) if location.promise else {location.device: size_bytes})
                changing.update(location.devices)
        return pending, changing
