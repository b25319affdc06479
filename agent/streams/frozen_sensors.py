"""Notices a sensor that has died and repeats its last value."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from agent.streams.device_history import CURVES_MAX
from agent.streams.windows import DeviceTable

REPEATS_MIN: Final = 30
STEPS_REMEMBERED: Final = 30
TURNS_MIN: Final = 12
"""Noise changes its direction in two steps of three. A set point, a counter or a coarse sensor hardly ever does."""
RESTING_VALUES: Final = (0.0, 100.0)
"""A machine that is off, or a valve that is fully open, rightly stays at these."""
FIELD_BYTES: Final = 240
"""About what Python needs for each."""


@dataclass(slots=True)
class _Sensor:
    value: float
    direction: int = 0
    turns: int = 0
    """A bit for each of the steps before the present repeats, which is set if the value changed its direction."""
    repeats: int = 0

    def read(self, value: float) -> None:
        if value == self.value:
            self.repeats += 1
            return
        direction = 1 if value > self.value else -1
        steps = min(self.repeats, STEPS_REMEMBERED) + 1
        self.turns = (self.turns << steps | (direction == -self.direction)) % (1 << STEPS_REMEMBERED)
        self.value, self.direction, self.repeats = value, direction, 0

    @property
    def is_frozen(self) -> bool:
        was_noisy = self.turns.bit_count() >= TURNS_MIN
        return self.repeats >= REPEATS_MIN and was_noisy and self.value not in RESTING_VALUES


class FrozenSensors:
    """The fields of one stream's devices."""

    def __init__(self) -> None:
        self._devices: DeviceTable[dict[str, _Sensor]] = DeviceTable()

    def read(self, device: str, values: Mapping[str, float]) -> None:
        """Take a device's newest reading. Fields beyond those that have a curve are not watched."""
        sensors = self._devices.get(device) or {}
        for name, value in values.items():
            if name in sensors:
                sensors[name].read(value)
            elif len(sensors) < CURVES_MAX:
                sensors[name] = _Sensor(value)
        self._devices.put(device, sensors, FIELD_BYTES * len(sensors))

    def fields(self, device: str) -> list[str]:
        """Return the fields that used to waver, and now repeat one value."""
        return [name for name, sensor in (self._devices.get(device) or {}).items() if sensor.is_frozen]
