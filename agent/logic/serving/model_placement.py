"""Decides which models a site loads on which of its devices. A device is a GPU, or at a site without GPUs a worker.

A model starts on the device with the most free memory. If none has room, spare copies of other models are dropped, then
the models that have been idle longest, and only then does it use the CPU, until there is room. Each device makes one
change at a time, because only the change shows how much memory it takes or frees.

An engine is promised a share of one or several GPUs (``engine_memory``), and never overflows. Its load may take twenty
minutes, so meanwhile its GPUs are closed, and no model waits for them.

``place`` is a pure function of the present state, which ``placement_ledger`` keeps.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from agent.foundation.frozen_struct import Struct
from agent.logic.serving.engine_memory import ALONE_SHARE, Promise, find_share, wants_gpus_alone
from agent.wire.catalog_documents import GpuNeeds

OVERFLOW: Final = ""
"""The device of a model for which no GPU has room: the CPU, and for llama-server whatever all GPUs have left."""
OWN_PROCESS: Final = -1
IDLE_S: Final = 10.0
"""A model without requests for this long may be unloaded for another one."""
STANDBY_SHARE: Final = 0.5
"""Copies that only stand by leave this share of a GPU free: requests and new models should not wait for their end."""
_HARM_TERMS: Final = 5


class Place(NamedTuple):
    """Where a copy of a model is."""

    device: str
    worker: int = OWN_PROCESS
    """The index of a shared worker."""
    promise: Promise | None = None
    """For a copy in an engine; ``device`` is the first of its GPUs."""

    @property
    def devices(self) -> tuple[str, ...]:
        """All that the copy uses."""
        return self.promise.gpus if self.promise else (self.device,)


class Move(NamedTuple):
    """Effect: load or drop a copy."""

    key: bytes
    place: Place
    is_load: bool


class DeviceState(Struct):
    """A device, as it will be after the change that is under way."""

    free_bytes: int
    total_bytes: int = 0
    """0: unknown. Then everything fits, and ``free_bytes`` only orders the devices."""
    reserve_bytes: int = 0
    """Left free for runs."""
    is_changing: bool = False
    is_avoided: bool = False
    """It trains or is warm, and is used only if the others have no room."""
    is_hot: bool = False
    is_short: bool = False
    """Runs have lately failed for lack of its memory."""
    is_closed: bool = False
    """An engine is taking long to leave it."""
    foreign_bytes: int = 0
    """What was taken when it last had no models: by other programs, and by the shared worker's CUDA context."""


class ModelState(Struct):
    """A model version."""

    key: bytes
    size_bytes: int
    """What one copy takes of a device."""
    places: Sequence[Place]
    """Where it may be loaded."""
    copies: Sequence[Place] = ()
    is_loading: bool = False
    is_new: bool = False
    """No worker has loaded it yet."""
    idle_s: float = math.inf
    needed: int = 1
    """The number of copies that its requests need."""
    desired: int = 1
    """The number of copies to keep where there is plenty of room."""
    name: str = ""
    needs: GpuNeeds | None = None
    """Set for an engine, which takes its GPUs out of ``places``."""
    loading: Sequence[Place] = ()
    kept_s: float = IDLE_S
    """It keeps its last copy for this long without requests."""
    is_heir: bool = False
    """Another of its versions has just been unloaded, and the room is for this one."""

    @property
    def is_awaited(self) -> bool:
        """Whether it must be loaded now."""
        return self.is_new or self.idle_s < IDLE_S

    def may_lose_last_copy(self, successor: "ModelState | None") -> bool:
        """Whether it may be unloaded for another model.

        With an engine, a change of versions takes minutes, so the sites decide when (``version_switches``).
        """
        is_switch = successor is not None and successor.name == self.name and bool(self.needs or successor.needs)
        return not (self.is_new or is_switch) and self.idle_s >= self.kept_s

    def count_held_bytes(self, at: Place, device: DeviceState) -> int:
        """Return what a copy takes of one of its devices."""
        return at.promise.count_held_bytes(device.total_bytes) if at.promise else self.size_bytes


def place(devices: Mapping[str, DeviceState], models: Iterable[ModelState]) -> list[Move]:
    """Return the next moves; call it again when anything has changed."""
    return _Planner(devices, models).plan()


def find_versions_in_the_way(
    devices: Mapping[str, DeviceState], models: Sequence[ModelState], waiting: ModelState
) -> tuple[bytes, ...] | None:
    """Return the model's other versions that must leave before an engine gets room; None if that is not enough."""
    if _Planner(devices, models).find_gpus(waiting, may_evict=True):
        return ()
    versions = [model for model in models if model.name == waiting.name and model is not waiting]
    cleared = dict(devices)
    for model in versions:
        for at in (*model.copies, *model.loading):
            for name in cleared.keys() & at.devices:
                device = cleared[name]
                cleared[name] = replace(device, free_bytes=device.free_bytes + model.count_held_bytes(at, device))
    others = [model for model in models if model not in versions]
    if (found := _Planner(cleared, others).find_gpus(waiting, may_evict=True)) is None:
        return None
    gpus = set(found.place.devices)
    return tuple(
        model.key for model in versions if any(gpus.intersection(at.devices) for at in (*model.copies, *model.loading))
    )


_Copy = tuple[ModelState, Place]


class _Option(NamedTuple):
    """A place for a copy, and the copies that must go first."""

    cost: tuple[float, ...]
    place: Place
    victims: list[_Copy]


def _urgency(model: ModelState) -> tuple[float, ...]:
    """Engines choose first, because they cannot use the CPU instead."""
    return not model.is_awaited, not model.is_heir, model.needs is None, model.idle_s


class _Planner:
    """The state of one call of ``place``, which each move updates."""

    def __init__(self, devices: Mapping[str, DeviceState], models: Iterable[ModelState]) -> None:
        ordered = sorted(models, key=lambda model: (not model.is_awaited, model.idle_s))
        self._devices = dict(devices)
        self._models = sorted((model for model in ordered if not model.is_loading), key=_urgency)
        is_any_known = any(device.total_bytes for device in devices.values())
        # If only some GPUs report their memory, the others do not work.
        self._usable = {
            name for name, device in devices.items() if not device.is_hot and (device.total_bytes or not is_any_known)
        }
        self._copies = {
            model.key: [at for at in model.copies if self._usable.issuperset(at.devices)] for model in ordered
        }
        self._residents: defaultdict[str, list[_Copy]] = defaultdict(list)
        """By device, the longest idle first."""
        self._promises: defaultdict[str, list[_Copy]] = defaultdict(list)
        """The engines among them."""
        for model in reversed(ordered):
            for at in (*model.copies, *model.loading):
                for name in at.devices:
                    self._residents[name].append((model, at))
                    if at.promise:
                        self._promises[name].append((model, at))
        self._closed = {name for name, device in devices.items() if device.is_closed}
        self._closed.update(name for model in ordered for at in model.loading if at.promise for name in at.devices)
        self._moves: list[Move] = []

    def plan(self) -> list[Move]:
        for model in self._models:
            self._drop_surplus(model)
        for model in [model for model in self._models if not self._copies[model.key]]:
            self._add_first(model)
        for model in self._models:
            if 0 < len(self._copies[model.key]) < model.needed:
                self._add(model)
        for name, device in self._devices.items():
            if device.total_bytes and not (device.is_changing or name in self._closed or self._rivals(name)):
                self._free_reserve(name, device)
        for model in self._models:
            if 0 < len(self._copies[model.key]) < model.desired:
                self._add_standby(model)
        return self._moves

    def _free_reserve(self, name: str, device: DeviceState) -> None:
        """Make room for runs. The model that was used last keeps its only copy, because the room is for it."""
        residents = [model for model, _ in self._residents[name] if model.size_bytes and not model.is_loading]
        kept = None
        if residents and residents[-1].idle_s < math.inf and len(self._copies[residents[-1].key]) == 1:
            kept = residents[-1]
        if len(residents) == len(self._promises[name]):
            return  # the runs of engines stay within their shares
        victims, _ = self._victims(name, device.reserve_bytes, may_evict=device.is_short, kept=kept)
        for victim in victims:
            self._move(*victim, is_load=False)

    def _drop_surplus(self, model: ModelState) -> None:
        copies = self._copies[model.key]
        has_overflow = any(at.device == OVERFLOW for at in model.copies)
        for at in model.copies:
            if at not in copies and (copies or (has_overflow and at.device != OVERFLOW)):
                self._move(model, at, is_load=False)
        if len(copies) > model.needed:
            worst = max(copies, key=self._crowding)
            if len(copies) > model.desired or self._devices[worst.device].is_avoided:
                self._move(model, worst, is_load=False)

    def _add_first(self, model: ModelState) -> None:
        if self._add(model) or not model.is_awaited:
            return
        if any(self._devices[at.device].is_changing for at in model.places if at.device != OVERFLOW):
            return  # that may bring room
        if self._add(model, may_evict=True) or self._add(model, may_evict=True, has_reserve=False):
            return
        overflow = [at for at in model.places if at.device == OVERFLOW]
        if overflow and not any(at.device == OVERFLOW for at in model.copies):
            taken = [at for other, at in self._residents[OVERFLOW] if not other.is_loading]
            taken += [move.place for move in self._moves]
            self._move(model, min(overflow, key=taken.count), is_load=True)

    def _add(self, model: ModelState, *, may_evict: bool = False, has_reserve: bool = True) -> bool:
        """Load a copy, make room for it, or wait for the best devices; False if none can have room."""
        if model.needs is None:
            best = self._find_device(model, may_evict=may_evict, has_reserve=has_reserve)
        else:
            best = self.find_gpus(model, may_evict=may_evict)
        if best is None:
            return False
        if not any(self._devices[name].is_changing for name in best.place.devices):
            for victim in best.victims:
                self._move(*victim, is_load=False)
            if not best.victims:
                self._move(model, best.place, is_load=True)
        for name in best.place.devices if best.place.promise else ():  # no other model takes those that are free
            self._devices[name] = replace(self._devices[name], is_changing=True)
        return True

    def _find_device(self, model: ModelState, *, may_evict: bool, has_reserve: bool) -> _Option | None:
        options = []
        for at in self._vacant(model):
            device = self._devices[at.device]
            wanted = model.size_bytes + device.reserve_bytes * has_reserve
            rivals = self._rivals(at.device) if model.size_bytes else ()
            victims, fits = self._victims(at.device, wanted, may_evict=may_evict, kept=model, rivals=rivals)
            if fits:
                options.append(_Option((*self._cost(at, victims), -device.free_bytes), at, victims))
        return min(options, key=lambda option: option.cost, default=None)

    def find_gpus(self, model: ModelState, *, may_evict: bool) -> _Option | None:
        """Return the best GPUs for an engine. Only one set is tried for each first GPU, not every combination."""
        assert model.needs is not None
        vacant = {at.device for at in self._vacant(model)}
        by_size: defaultdict[int, list[str]] = defaultdict(list)
        for name, device in self._devices.items():
            if name in vacant:
                by_size[device.total_bytes].append(name)
        for count in model.needs.counts:
            options: list[_Option] = []
            for names in by_size.values():
                alone = {name: self._gather(model, count, [name], may_evict=may_evict) for name in names}
                costs = {name: option.cost[:_HARM_TERMS] for name, option in alone.items() if option}
                if len(costs) < count:
                    continue
                worst_needed = sorted(costs.values())[count - 1]
                for pool in ([name for name, cost in costs.items() if cost <= worst_needed], [*costs]):
                    found = (self._gather(model, count, pool[at:], may_evict=may_evict) for at in range(len(pool)))
                    options += (option for option in found if option and len(option.place.devices) == count)
            if options:
                return min(options, key=lambda option: option.cost)
        return None

    def _gather(self, model: ModelState, count: int, names: Sequence[str], *, may_evict: bool) -> _Option | None:
        """Take the first GPUs that can have room, up to ``count``; None if there is none."""
        assert model.needs is not None
        is_alone = wants_gpus_alone(model.needs)
        shares: dict[str, float] = {}
        victims: list[_Copy] = []
        for name in names:
            device = self._devices[name]
            if not (share := find_share(model.needs, count, device.total_bytes, device.foreign_bytes)):
                continue
            promise = Promise((name,), share, is_alone)
            wanted = None if is_alone else promise.count_held_bytes(device.total_bytes)
            rivals = self._rivals(name, promise)
            more, fits = self._victims(name, wanted, may_evict=may_evict, kept=model, rivals=rivals, chosen=victims)
            if fits:
                victims = more
                shares[name] = share
            if len(shares) == count:
                break
        if not shares:
            return None
        gpus = tuple(shares)
        at = Place(gpus[0], promise=Promise(gpus, min(shares.values()), is_alone))
        first, last = map([*self._devices].index, (gpus[0], gpus[-1]))
        device = self._devices[at.device]
        # Neighbours tend to share a link. Small GPUs and full ones go first, which leaves room for larger models.
        fit = (
            last - first,
            first % count,
            device.total_bytes,
            -min(shares.values()),
            0 if is_alone else device.free_bytes,
        )
        return _Option((*self._cost(at, victims), *fit), at, victims)

    def _cost(self, at: Place, victims: Sequence[_Copy]) -> tuple[float, ...]:
        """Return the ``_HARM_TERMS`` by which places are compared first."""
        left = Counter({model.key: len(self._copies[model.key]) for model, _ in victims})
        left.subtract(model.key for model, _ in victims)
        harm = max(((1, -model.idle_s) for model, _ in victims if not left[model.key]), default=(0, 0.0))
        devices = [self._devices[name] for name in at.devices]
        is_avoided = any(device.is_avoided for device in devices)
        return *harm, is_avoided, bool(victims), any(device.is_changing for device in devices)

    def _add_standby(self, model: ModelState) -> None:
        vacant = (at for at in self._vacant(model) if not self._rivals(at.device))
        if (at := min(vacant, key=self._crowding, default=None)) is None:
            return
        device = self._devices[at.device]
        kept_free = max(STANDBY_SHARE * device.total_bytes, device.reserve_bytes)
        has_room = not device.total_bytes or device.free_bytes - model.size_bytes >= kept_free
        if has_room and not (device.is_changing or device.is_avoided):
            self._move(model, at, is_load=True)

    def _vacant(self, model: ModelState) -> list[Place]:
        if any(move.key == model.key for move in self._moves):
            return []
        taken = {name for at in model.copies if at.promise for name in at.devices} | self._closed
        return [
            at for at in model.places if at.device in self._usable and at.device not in taken and at not in model.copies
        ]

    def _crowding(self, at: Place) -> tuple[bool, int]:
        device = self._devices[at.device]
        return device.is_avoided, -device.free_bytes

    def _rivals(self, name: str, promise: Promise | None = None) -> list[_Copy]:
        """Return the copies beside which a new one may not be, however much memory is free."""
        if promise and promise.is_alone:
            return [(model, at) for model, at in self._residents[name] if model.size_bytes]
        engines = self._promises[name]
        if promise and not self._devices[name].total_bytes:
            shares = promise.share + sum(at.promise.share for _, at in engines if at.promise)
            if round(shares, 3) > ALONE_SHARE:
                return engines
        return [(model, at) for model, at in engines if at.promise and at.promise.is_alone]

    def _victims(
        self,
        name: str,
        wanted_bytes: int | None,
        *,
        may_evict: bool,
        kept: ModelState | None = None,
        rivals: Sequence[_Copy] = (),
        chosen: Sequence[_Copy] = (),
    ) -> tuple[list[_Copy], bool]:
        """Return the copies to drop so that this much of a device is free of ``rivals``, and whether they are enough.

        ``chosen``: the victims on the other GPUs of the same engine, with which the result begins.
        """
        device = self._devices[name]
        victims = [*chosen]
        dropped = {(model.key, at) for model, at in chosen}
        in_the_way = {(model.key, at) for model, at in rivals} - dropped
        missing = wanted_bytes - device.free_bytes if device.total_bytes and wanted_bytes is not None else 0
        missing -= sum(model.count_held_bytes(at, device) for model, at in chosen if name in at.devices)
        # First the copies that no request needs, then those of busy models, then the last ones of idle models.
        for step in range(3 if may_evict else 1):
            for model, at in self._residents[name]:
                if missing <= 0 and not in_the_way:
                    return victims, True
                if model is kept or model.is_loading or not (missing > 0 or (model.key, at) in in_the_way):
                    continue
                left = [copy for copy in self._copies[model.key] if (model.key, copy) not in dropped]
                least = (model.needed, 1, int(not model.may_lose_last_copy(kept)))[step]
                if model.size_bytes and at in left and len(left) > least:
                    victims.append((model, at))
                    dropped.add((model.key, at))
                    in_the_way.discard((model.key, at))
                    missing -= model.count_held_bytes(at, device)
        return victims, missing <= 0 and not in_the_way

    def _move(self, model: ModelState, at: Place, *, is_load: bool) -> None:
        self._moves.append(Move(model.key, at, is_load))
        if not is_load and at in self._copies[model.key]:
            self._copies[model.key].remove(at)
        for name in self._devices.keys() & at.devices:
            device = self._devices[name]
            size_bytes = model.count_held_bytes(at, device)
            free = device.free_bytes + (-size_bytes if is_load else size_bytes)
            self._devices[name] = replace(device, free_bytes=free, is_changing=True)
            if is_load and at.promise:
                self._closed.add(name)
