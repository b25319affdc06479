"""Tells a reading that a device sends again from one that it has held back."""

from array import array
from bisect import bisect_left, bisect_right
from typing import Final, Literal

from agent.features.streams.logic.windows import BYTES_MAX, DeviceTable

READINGS_MAX: Final = 1000
"""Of one device. Many devices share half of ``BYTES_MAX``, and get fewer each."""
READING_BYTES: Final = 16


class SeenReadings:
    """The times and checksums of each device's newest readings."""

    def __init__(self) -> None:
        self._devices: DeviceTable[tuple[array[float], array[int]]] = DeviceTable()

    def add(self, device: str, own_time: float, checksum: int) -> None:
        """Remember a reading."""
        times, checksums = self._devices.get(device) or (array("d"), array("q"))
        place = bisect_right(times, own_time)
        times.insert(place, own_time)
        checksums.insert(place, checksum)
        fitting = min(READINGS_MAX, BYTES_MAX // 2 // READING_BYTES // max(1, len(self._devices)))
        del times[:-fitting], checksums[:-fitting]
        self._devices.put(device, (times, checksums), READING_BYTES * len(times))

    def judge(self, device: str, own_time: float, checksum: int) -> Literal["repeated", "new", "unknown"]:
        """Say whether a reading has come before. That is unknown if it is older than all that are remembered."""
        times, checksums = self._devices.get(device) or (array("d"), array("q"))
        first = bisect_left(times, own_time)
        if checksum in checksums[first : bisect_right(times, own_time)]:
            return "repeated"
        return "new" if first else "unknown"
