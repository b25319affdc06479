"""Notices a sensor that has died and repeats its last value.

A set point repeats its value too, but has never wavered. So the names of the fields that have wavered are stored.
"""

from array import array
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, NamedTuple

import orjson

from agent.features.streams.logic.device_history import CURVES_MAX
from agent.features.streams.logic.events import Event
from agent.features.streams.logic.windows import DeviceTable

REPEATS_MIN: Final = 30
STEPS_REMEMBERED: Final = 30
TURNS_MIN: Final = 12
"""Noise changes its direction in two steps of three. A set point, a counter or a coarse sensor hardly ever does."""
TURNING_VALUES_MIN: Final = 6
"""Noise turns at many values. A switch, a selector or a flickering last digit turns at the same few."""
BEND_SHARE_MAX: Final = 0.5
"""A bend is the difference between two successive steps. In a smooth curve, all are below this share of its largest
step. The corner between two ramps is at least that large."""
JUMP_BENDS_MIN: Final = 3
"""A value that is so many of the largest bends away from a curve does not continue it."""
RESTING_VALUES: Final = (0.0, 100.0)
"""A machine that is off, or a valve that is fully open, rightly stays at these."""
DAY_S: Final = 86_400
ABSENT_S_MAX: Final = DAY_S
"""A field that its device has not sent for longer has been removed."""
SILENT_DAYS_MAX: Final = 7
"""A device's name may be a person's, so it is kept no longer than its readings."""
FIELD_BYTES: Final = 240
"""What each counts towards the limit of a table. That allows 70,000 fields, in about 40 MB."""
_ALL_TURNS: Final = (1 << STEPS_REMEMBERED) - 1


@dataclass(slots=True)
class _Sensor:
    read_at: float
    value: float | None = None
    direction: int = 0
    turns: int = 0
    """A bit for each of the steps before the present repeats, which is set if the value changed its direction."""
    repeats: int = 0
    has_wavered: bool = False
    """It has moved so that it should not rest at its present value."""
    was_frozen: bool = False
    """It was frozen before the first of its present readings, and has not changed since."""
    earlier: "array[float]" = field(default_factory=lambda: array("d"))
    """The value before each of those steps, oldest first. Steps from before a restart have none."""

    def read(self, value: float) -> None:
        if self.value is None:
            self.value = value
            return
        if value == self.value:
            self.repeats += 1
            if self.repeats == 1:
                self.has_wavered = self.has_wavered or self._has_left_its_curve(value)
            return
        direction = 1 if value > self.value else -1
        steps = min(self.repeats, STEPS_REMEMBERED) + 1
        self.turns = (self.turns << steps | (direction == -self.direction)) % (1 << STEPS_REMEMBERED)
        self.earlier.extend([self.value] * steps)
        del self.earlier[:-STEPS_REMEMBERED]
        self.value, self.direction, self.repeats = value, direction, 0
        self.was_frozen = False
        self.has_wavered = self._is_noisy()

    def _is_noisy(self) -> bool:
        if self.turns.bit_count() < TURNS_MIN:
            return False
        turned_at = {value for age, value in enumerate(reversed(self.earlier)) if self.turns >> age & 1}
        turns_before_restart = (self.turns >> len(self.earlier)).bit_count()
        return len(turned_at) + turns_before_restart >= TURNING_VALUES_MIN

    def _has_left_its_curve(self, value: float) -> bool:
        """Whether it rose and fell smoothly, and then jumped to this value.

        A counter does not fall smoothly, ramps have corners, and a tank comes to rest without a jump.
        """
        if len(self.earlier) < STEPS_REMEMBERED:
            return False
        steps = [after - before for before, after in pairwise(self.earlier)]
        bend = max(abs(after - before) for before, after in pairwise(steps))
        is_smooth = min(steps) < 0 < max(steps) and bend < BEND_SHARE_MAX * max(map(abs, steps))
        # A movement that ends between two readings makes only a part of its next step.
        low, high = sorted((self.earlier[-1], self.earlier[-1] + steps[-1]))
        return is_smooth and max(low - value, value - high) > JUMP_BENDS_MIN * bend

    @property
    def is_frozen(self) -> bool:
        is_repeating = self.was_frozen or self.repeats >= REPEATS_MIN
        return is_repeating and self.has_wavered and self.value not in RESTING_VALUES


class _Wavering(NamedTuple):
    """What is stored of a device."""

    device: str
    is_frozen: dict[str, bool]
    """For each field that has wavered."""
    day: int
    """Of its last reading, counted from 1970."""


class FrozenSensors:
    """The fields of one stream's devices."""

    def __init__(self) -> None:
        self._devices: DeviceTable[dict[str, _Sensor]] = DeviceTable()
        self._wavering: DeviceTable[_Wavering] = DeviceTable()
        self._changed: set[str] = set()
        self._expired_on = 0

    def read(self, device: str, values: Mapping[str, float], unix_s: float) -> None:
        """Take a device's newest reading. Fields beyond those that have a curve are not watched."""
        before = self._wavering.get(device)
        sensors = self._devices.get(device) or {
            name: _Sensor(unix_s, turns=_ALL_TURNS, has_wavered=True, was_frozen=is_frozen)
            for name, is_frozen in (before.is_frozen.items() if before else ())
        }
        for name in sensors.keys() - values.keys():
            if unix_s - sensors[name].read_at > ABSENT_S_MAX:
                del sensors[name]
        for name, value in values.items():
            if sensor := sensors.get(name):
                sensor.read_at = unix_s
                sensor.read(value)
            elif len(sensors) < CURVES_MAX:
                sensors[name] = _Sensor(unix_s, value)
        self._devices.put(device, sensors, FIELD_BYTES * len(sensors))
        is_frozen = {name: sensor.is_frozen for name, sensor in sensors.items() if sensor.has_wavered}
        if is_frozen:
            self._keep(wavering := _Wavering(device, is_frozen, int(unix_s // DAY_S)))
            if wavering != before:
                self._changed.add(device)
        elif before:
            self._drop(device)

    def fields(self, device: str) -> list[str]:
        """Return the fields that used to waver, and now repeat one value."""
        kept = self._wavering.get(device)
        return [name for name, is_frozen in kept.is_frozen.items() if is_frozen] if kept else []

    def expire(self, unix_s: float) -> None:
        """Drop the devices that have been silent for too long."""
        if (today := int(unix_s // DAY_S)) == self._expired_on:
            return
        self._expired_on = today
        for kept in [*self._wavering.values()]:
            if today - kept.day > SILENT_DAYS_MAX:
                self._drop(kept.device)

    def forget_values(self) -> None:
        """Drop the last value of each field."""
        self._devices = DeviceTable()

    def forget(self, names_person: Callable[[Event], bool | None]) -> None:
        """Drop all values, and the devices whose own name or a field's may be the person's."""
        self.forget_values()
        for device, is_frozen, _ in [*self._wavering.values()]:
            if names_person({"topic": device, "device": device, "answer": [*is_frozen]}) is not False:
                self._drop(device)

    def take_changes(self, *, is_complete: bool) -> dict[str, bytes | None]:
        """Return what the copy on disk lacks, or all, by device. None deletes an entry."""
        devices, self._changed = self._changed, set()
        if is_complete:
            devices |= {kept.device for kept in self._wavering.values()}
        return {device: orjson.dumps([*kept]) if (kept := self._wavering.get(device)) else None for device in devices}

    def restore(self, entry: bytes) -> None:
        """Take an entry that ``take_changes`` has made."""
        self._keep(_Wavering(*orjson.loads(entry)))

    def _keep(self, wavering: _Wavering) -> None:
        dropped = self._wavering.put(wavering.device, wavering, FIELD_BYTES * len(wavering.is_frozen))
        self._changed.update(kept.device for kept in dropped)

    def _drop(self, device: str) -> None:
        self._wavering.pop(device)
        self._changed.add(device)
