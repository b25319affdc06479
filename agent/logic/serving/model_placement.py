"""Decides which models a site loads on which of its devices. A device is a GPU, or at a site without GPUs a worker.

A model starts on the device with the most free memory. If none has room, spare copies of other models are dropped, then
the models that have been idle longest, and only then does it use the CPU, until there is room. Each device makes one
change at a time, because only the change shows how much memory it takes or frees.

``place`` is a pure function of the present state, which ``placement_ledger`` keeps.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from agent.foundation.frozen_struct import Struct

OVERFLOW: Final = ""
"""The device of a model for which no GPU has room: the CPU, and for llama-server whatever all GPUs have left."""
OWN_PROCESS: Final = -1
IDLE_S: Final = 10.0
"""A model without requests for this long may be unloaded for another one."""
STANDBY_SHARE: Final = 0.5
"""Copies that only stand by leave this share of a GPU free: requests and new models should not wait for their end."""


class Place(NamedTuple):
    """Where a copy of a model is."""

    device: str
    worker: int = OWN_PROCESS
    """The index of a shared worker."""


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

    @property
    def is_awaited(self) -> bool:
        """Whether it must be loaded now."""
        return self.is_new or self.idle_s < IDLE_S


def place(devices: Mapping[str, DeviceState], models: Iterable[ModelState]) -> list[Move]:
    """Return the next moves; call it again when anything has changed."""
    planner = _Planner(devices, sorted(models, key=lambda model: (not model.is_awaited, model.idle_s)))
    return planner.plan()


class _Planner:
    """The state of one call of ``place``, which each move updates."""

    def __init__(self, devices: Mapping[str, DeviceState], models: Sequence[ModelState]) -> None:
        self._devices = dict(devices)
        self._models = [model for model in models if not model.is_loading]
        is_any_known = any(device.total_bytes for device in devices.values())
        # If only some GPUs report their memory, the others do not work.
        self._usable = {
            name for name, device in devices.items() if not device.is_hot and (device.total_bytes or not is_any_known)
        }
        self._copies = {model.key: [at for at in model.copies if at.device in self._usable] for model in models}
        self._residents: defaultdict[str, list[tuple[ModelState, Place]]] = defaultdict(list)
        """By device, the longest idle first."""
        for model in reversed(self._models):
            for at in model.copies:
                self._residents[at.device].append((model, at))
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
            if device.total_bytes and not device.is_changing:
                self._free_reserve(name, device)
        for model in self._models:
            if 0 < len(self._copies[model.key]) < model.desired:
                self._add_standby(model)
        return self._moves

    def _free_reserve(self, name: str, device: DeviceState) -> None:
        """Make room for runs. The model that was used last keeps its only copy, because the room is for it."""
        residents = [model for model, _ in self._residents[name] if model.size_bytes]
        kept = None
        if residents and residents[-1].idle_s < math.inf and len(self._copies[residents[-1].key]) == 1:
            kept = residents[-1]
        victims, _ = self._victims(name, device.reserve_bytes, may_evict=device.is_short, kept=kept)
        for victim in victims:
            self._move(*victim, is_load=False)

    def _drop_surplus(self, model: ModelState) -> None:
        copies = self._copies[model.key]
        has_overflow = any(at.device == OVERFLOW for at in model.copies)
        for at in model.copies:
            if at.device not in self._usable and (copies or (has_overflow and at.device != OVERFLOW)):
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
            taken = [at for _, at in self._residents[OVERFLOW]] + [move.place for move in self._moves]
            self._move(model, min(overflow, key=taken.count), is_load=True)

    def _add(self, model: ModelState, *, may_evict: bool = False, has_reserve: bool = True) -> bool:
        """Load a copy, make room for it, or wait for the best device; False if none can have room."""
        options = []
        for at in self._vacant(model):
            device = self._devices[at.device]
            wanted = model.size_bytes + device.reserve_bytes * has_reserve
            victims, fits = self._victims(at.device, wanted, may_evict=may_evict, kept=model)
            if fits:
                last_copies = (other for other, _ in victims if len(self._copies[other.key]) == 1)
                harm = max(((1, -other.idle_s) for other in last_copies), default=(0, 0.0))
                options.append(
                    ((harm, device.is_avoided, bool(victims), device.is_changing, -device.free_bytes), at, victims)
                )
        if not options:
            return False
        _, at, victims = min(options, key=lambda option: option[0])
        if not self._devices[at.device].is_changing:
            for victim in victims:
                self._move(*victim, is_load=False)
            if not victims:
                self._move(model, at, is_load=True)
        return True

    def _add_standby(self, model: ModelState) -> None:
        if (at := min(self._vacant(model), key=self._crowding, default=None)) is None:
            return
        device = self._devices[at.device]
        kept_free = max(STANDBY_SHARE * device.total_bytes, device.reserve_bytes)
        has_room = not device.total_bytes or device.free_bytes - model.size_bytes >= kept_free
        if has_room and not (device.is_changing or device.is_avoided):
            self._move(model, at, is_load=True)

    def _vacant(self, model: ModelState) -> list[Place]:
        if any(move.key == model.key for move in self._moves):
            return []
        return [at for at in model.places if at.device in self._usable and at not in model.copies]

    def _crowding(self, at: Place) -> tuple[bool, int]:
        device = self._devices[at.device]
        return device.is_avoided, -device.free_bytes

    def _victims(
        self, name: str, wanted_bytes: int, *, may_evict: bool, kept: ModelState | None = None
    ) -> tuple[list[tuple[ModelState, Place]], bool]:
        """Return the copies to drop so that this much of a device is free, and whether they are enough."""
        device = self._devices[name]
        victims = list[tuple[ModelState, Place]]()
        missing = wanted_bytes - device.free_bytes if device.total_bytes else 0
        # First the copies that no request needs, then those of busy models, then the last ones of idle models.
        for step in range(3 if may_evict else 1):
            for model, at in self._residents[name]:
                if missing <= 0:
                    return victims, True
                left = [copy for copy in self._copies[model.key] if (model, copy) not in victims]
                least = (model.needed, 1, int(model.is_awaited))[step]
                if model is not kept and model.size_bytes and at in left and len(left) > least:
                    victims.append((model, at))
                    missing -= model.size_bytes
        return victims, missing <= 0

    def _move(self, model: ModelState, at: Place, *, is_load: bool) -> None:
        self._moves.append(Move(model.key, at, is_load))
        if not is_load and at.device in self._usable:
            self._copies[model.key].remove(at)
        if device := self._devices.get(at.device):
            free = device.free_bytes + (-model.size_bytes if is_load else model.size_bytes)
            self._devices[at.device] = replace(device, free_bytes=free, is_changing=True)
