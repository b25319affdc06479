"""Measures what a trainer does in an attempt besides training."""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from agent.wire.training_work import TimeSpent

Activity = Literal["evaluating", "parameters"]


class AttemptStopwatch:
    """The trainer's part of ``TimeSpent``; the control process measures the rest."""

    def __init__(self) -> None:
        """Nothing is measured yet."""
        self._seconds: dict[Activity, float] = defaultdict(float)

    @contextmanager
    def measuring(self, activity: Activity) -> Iterator[None]:
        """Count the block's time for this activity, except for that of other such blocks in it."""
        began_at, before_s = time.monotonic(), sum(self._seconds.values())
        yield
        inner_s = sum(self._seconds.values()) - before_s
        self._seconds[activity] += max(0.0, time.monotonic() - began_at - inner_s)

    def read(self) -> TimeSpent:
        """Return the times so far."""
        return TimeSpent(self._seconds["evaluating"], self._seconds["parameters"])
