"""Gathers a sensor's readings into sliding windows."""

from collections import deque
from typing import Any, Final

import orjson

BYTES_MAX: Final = 16 << 20
"""Readings in all windows of a stream, as JSON: some 100 MB of memory. A topic may match any number of sensors."""
ROW_BYTES_MIN: Final = 80
"""A shorter reading takes hardly less memory."""
SENSORS_MAX: Final = 10_000


class Windows:
    """Keeps a window for each sensor. Beyond the limits, the sensor that has been silent longest starts anew."""

    def __init__(self, size: int, every: int) -> None:
        self._size, self._every = size, every
        self._sensors: dict[str, tuple[deque[dict[str, Any]], int]] = {}
        """Each sensor's last readings, and how many more it takes until its next window."""
        self._bytes = 0
        self.lost = 0
        """Windows that were dropped before they were full."""

    def add(self, row: dict[str, Any], key: str = "") -> list[dict[str, Any]] | None:
        """Return the window of sensor ``key`` when it is first full, and then after ``every`` readings."""
        self._bytes += _bytes_of(row)
        rows, missing = self._sensors.pop(key, (deque(), self._size))
        rows.append(row)
        if len(rows) > self._size:
            self._bytes -= _bytes_of(rows.popleft())
        self._sensors[key] = rows, missing - 1 or self._every
        while len(self._sensors) > SENSORS_MAX or self._bytes > BYTES_MAX:
            dropped, _ = self._sensors.pop(next(iter(self._sensors)))
            self._bytes -= sum(map(_bytes_of, dropped))
            self.lost += len(dropped) < self._size
        return list(rows) if missing == 1 else None


def _bytes_of(row: dict[str, Any]) -> int:
    return max(len(orjson.dumps(row)), ROW_BYTES_MIN)
