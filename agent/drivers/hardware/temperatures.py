"""The temperatures of the machine's parts.

Source: Linux Documentation/driver-api/thermal/sysfs-api.rst and hwmon/sysfs-interface.rst (millidegrees Celsius).
"""

from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from agent.drivers.hardware.sysfs_facts import children, number, text_of

PLAUSIBLE_C = (-40.0, 150.0)
"""Sensors that are not connected show 0 K, or their largest number."""

READS_MAX = 60
"""Sensors are looked for again after so many readings, as drivers may be loaded later."""


class Temperature(NamedTuple):
    """One reading."""

    sensor: str
    """Type of the thermal zone, or the name of the sensor's driver, such as ``cpu-thermal`` or ``coretemp``."""
    celsius: float
    limit_c: float | None = None
    """From there on the part slows itself down or switches itself off; None: not known."""


class Thermometer:
    """Reads all temperature sensors of a machine."""

    def __init__(self, root: Path = Path("/")) -> None:
        """``root``: of the file system; a recorded tree in tests."""
        self._root = root
        self._sensors: list[tuple[str, Path, float | None]] = []
        self._reads = 0

    def _find(self) -> None:
        root = self._root
        zones = children(root / "sys/class/thermal", "thermal_zone*")
        self._sensors = [(text_of(zone / "type") or "", zone / "temp", _trip_c(zone)) for zone in zones]
        for sensor in children(root / "sys/class/hwmon", "hwmon*"):
            name = text_of(sensor / "name") or ""
            for value in children(sensor, "temp*_input"):
                limit = number(sensor / value.name.replace("_input", "_crit"))
                self._sensors.append((name, value, _plausible_c(limit)))

    def read(self) -> list[Temperature]:
        """The plausible readings."""
        if self._reads % READS_MAX == 0:
            self._find()
        self._reads += 1
        found = [(name, _plausible_c(number(path)), limit) for name, path, limit in self._sensors]
        return [Temperature(name, celsius, limit) for name, celsius, limit in found if celsius is not None]


def hottest_c(
    readings: Iterable[Temperature], sensors: Sequence[str] = ("*",), *, is_relative: bool = False
) -> float | None:
    """Degrees Celsius of the hottest of these sensors (patterns); None if none of them was read.

    ``is_relative``: counted from each sensor's ``limit_c``, so that most are negative; others do not count.
    """
    chosen = [reading for reading in readings if any(fnmatchcase(reading.sensor, name) for name in sensors)]
    if is_relative:
        return max(
            (temperature.celsius - temperature.limit_c for temperature in chosen if temperature.limit_c is not None),
            default=None,
        )
    return max((temperature.celsius for temperature in chosen), default=None)


def _plausible_c(millidegrees: int | None) -> float | None:
    low, high = PLAUSIBLE_C
    if millidegrees is None or not low < millidegrees / 1000 < high:
        return None
    return millidegrees / 1000


def _trip_c(zone: Path) -> float | None:
    """The trip point at which the kernel slows the machine down, or else switches it off."""
    trips: dict[str, float] = {}
    for kind in children(zone, "trip_point_*_type"):
        celsius = _plausible_c(number(zone / kind.name.replace("_type", "_temp")))
        if celsius is not None:
            name = text_of(kind) or ""
            trips[name] = max(celsius, trips.get(name, celsius))
    return next((trips[name] for name in ("passive", "hot", "critical") if name in trips), None)
