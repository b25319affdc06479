"""Gathers a sensor's readings into sliding windows."""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, TypeVar

import orjson

from agent.features.streams.logic.sensor_values import is_gap

BYTES_MAX: Final = 16 << 20
"""Readings in all windows of a stream, as JSON: some 100 MB of memory. A topic may match any number of sensors."""
ROW_BYTES_MIN: Final = 80
"""A shorter reading takes hardly less memory."""
SENSORS_MAX: Final = 10_000

T = TypeVar("T")


class DeviceTable(Generic[T]):
    """Keeps something for each device. Beyond the limits, it forgets the devices that have been silent longest."""

    def __init__(self) -> None:
        self._entries: dict[str, tuple[T, int]] = {}
        self._bytes = 0

    def __len__(self) -> int:
        """Return the number of devices."""
        return len(self._entries)

    def get(self, key: str) -> T | None:
        """Return a device's value."""
        return self._entries[key][0] if key in self._entries else None

    def values(self) -> Iterator[T]:
        """Yield all values, the newest last."""
        return (value for value, _ in self._entries.values())

    def items(self) -> list[tuple[str, T]]:
        """Return all devices with their values."""
        return [(key, value) for key, (value, _) in self._entries.items()]

    def pop(self, key: str) -> None:
        """Forget a device, if it is known."""
        if key in self._entries:
            self._bytes -= self._entries.pop(key)[1]

    def put(self, key: str, value: T, size: int) -> list[T]:
        """Keep a value of ``size`` bytes; return the values that had to go."""
        self.pop(key)
        self._entries[key], dropped = (value, size + len(key)), []
        self._bytes += size + len(key)
        while len(self._entries) > SENSORS_MAX or self._bytes > BYTES_MAX:
            dropped.append(next(self.values()))
            self.pop(next(iter(self._entries)))
        return dropped


class Windows:
    """Keeps a window for each sensor."""

    def __init__(self, size: int, every: int) -> None:
        self._size, self._every = size, every
        self._sensors: DeviceTable[tuple[deque[dict[str, Any]], int, int]] = DeviceTable()
        """Each sensor's last readings, how many more it takes until its next window, and their bytes."""
        self.lost = 0
        """Windows that were dropped before they were full."""

    def add(self, row: dict[str, Any], key: str = "", *, is_repeated: bool = False) -> list[dict[str, Any]] | None:
        """Return the window of sensor ``key`` when it is first full, and then after ``every`` readings.

        A repeated reading is one from before a restart. It fills the window, which is due with the next new one.
        """
        rows, missing, size = self._sensors.get(key) or (deque(), self._size, 0)
        missing += is_repeated and missing == 1
        rows.append(row)
        size += _bytes_of(row) - (_bytes_of(rows.popleft()) if len(rows) > self._size else 0)
        for dropped, _, _ in self._sensors.put(key, (rows, missing - 1 or self._every, size), size):
            self.lost += len(dropped) < self._size
        return list(rows) if missing == 1 else None

    def forget(self, meets: Callable[[str, list[dict[str, Any]]], object]) -> None:
        """Drop the windows for whose sensor and rows this is true."""
        for key, (rows, _, _) in self._sensors.items():
            if meets(key, [*rows]):
                self._sensors.pop(key)

    def drop_gaps(self, key: str) -> None:
        """Remove the readings that lack a value which most others have, because the model has failed on them."""
        if window := self._sensors.get(key):
            rows, missing, _ = window
            counts = Counter(name for row in rows for name, value in row.items() if not is_gap(value))
            usual = [name for name, count in counts.items() if 2 * count >= len(rows)]
            rows = deque(row for row in rows if not any(is_gap(row.get(name)) for name in usual))
            size = sum(map(_bytes_of, rows))
            self._sensors.put(key, (rows, max(missing, self._size - len(rows)), size), size)


def _bytes_of(row: dict[str, Any]) -> int:
    return max(len(orjson.dumps(row)), ROW_BYTES_MIN)
