"""Keeps some labels from jobs while candidates follow each other faster than labels can decide.

The next candidate has trained on all other labels, so only these let evidence add up.
"""

from typing import Final

from agent.features.learning.drivers.sample_store import RESERVE
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector

SHARE_STEP: Final = 1 / 8
"""Added for each comparison in a row that has ended without a verdict."""
SHARE_MAX: Final = 1 / 2
ROOM_SHARE: Final = 1 / 4
"""Of ``samples_max`` and ``disk_mib``."""
IDLE_S_MAX: Final = DAY_S
"""A site is briefly without a candidate when it starts, or between two of them."""


class ReservedLabels:
    """The reserve of one data set."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector
        self._store = collector.store
        self._needed_s: float | None = None

    def follow(self, undecided: int, now_s: float, *, is_comparing: bool) -> None:
        """Set the share of new labels that is reserved, or give all to jobs."""
        if is_comparing or self._needed_s is None:
            self._needed_s = now_s
        self._store.reserved_share = 0
        if not undecided or now_s > self._needed_s + IDLE_S_MAX:
            if self._store.held(RESERVE):
                self._store.release(RESERVE)
        elif not self._beyond(ROOM_SHARE):
            self._store.reserved_share = min(SHARE_MAX, undecided * SHARE_STEP)

    def make_room(self) -> None:
        """Give the oldest labels of a full reserve to jobs. Called between comparisons, so that none loses evidence."""
        with self._store.transaction():
            for sample in self._beyond(0.8 * ROOM_SHARE):
                self._store.hold(sample, "surplus")
            self._store.release("surplus")

    def _beyond(self, share: float) -> list[str]:
        samples_max, disk_mib = self._collector.size_limits
        held = self._store.held(RESERVE)
        total = 0
        for count, size in enumerate(held.values()):
            total += size
            if count >= share * samples_max or total > share * (disk_mib << 20):
                return [*held][count:]
        return []
