"""Gathers a sensor's readings into sliding windows."""

from collections import deque
from typing import Any, Final

ROWS_MAX: Final = 200_000
"""Readings in all windows of a stream, some 100 MB. A topic with wildcards may match any number of sensors."""
SENSORS_MAX: Final = 10_000


class Windows:
    """Keeps a window for each sensor. Beyond the limits, the sensor that has been silent longest starts anew."""

    def __init__(self, size: int, every: int) -> None:
        self._size, self._every = size, every
        self._sensors: dict[str, tuple[deque[dict[str, Any]], int]] = {}
        """Each sensor's last readings, and how many more it takes until its next window."""

    def add(self, row: dict[str, Any], key: str = "") -> list[dict[str, Any]] | None:
        """Return the window of sensor ``key`` when it is first full, and then after ``every`` readings."""
        rows, missing = self._sensors.pop(key, (deque(maxlen=self._size), self._size))
        if len(self._sensors) >= min(SENSORS_MAX, ROWS_MAX / self._size):
            del self._sensors[next(iter(self._sensors))]
        rows.append(row)
        self._sensors[key] = rows, missing - 1 or self._every
        return list(rows) if missing == 1 else None
