"""Finds out whether a machine has sensors of temperature or power. Most virtual machines have none."""

from pathlib import Path
from typing import Final

from agent.drivers.hardware.sysfs_facts import children

_DEVICES: Final = (("sys/class/hwmon", "*"), ("sys/class/thermal", "thermal_zone*"), ("sys/class/powercap", "*"))
"""The folders in which ``Thermometer`` and ``PowerReader`` look, each with a pattern for its sensors."""


class SensorDevices:
    """Only lists folders, which never waits for a device."""

    def __init__(self, root: Path = Path("/")) -> None:
        """``root``: of the file system; a recorded tree in tests."""
        self._places = [(root / folder, pattern) for folder, pattern in _DEVICES]

    def exist(self) -> bool:
        """Whether there is any now; its driver may be loaded at any time."""
        return any(children(folder, pattern) for folder, pattern in self._places)
