"""Adds up for how long a site has served a change, and its requests. Time in which the site was off does not count."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.rollout_checks import NO_COUNTS, RequestCounts
from agent.wire.messagepack_codec import AtMost

LOOK_S = 10.0
"""A site looks at least so often while it observes, so that it notices when its process was frozen."""
LATE_LOOK_S = 1.0
"""What a late look counts for, so that the observation of an overloaded site still ends."""


class Observation(Struct):
    """What a site stores, to go on after a restart."""

    rollout: Annotated[bytes, AtMost(8)] = b""
    """The attempt's id. Releases before 0.5 store no observation, and leave that of an earlier attempt in place."""
    observed_s: float = 0.0
    counts: RequestCounts = NO_COUNTS
    measured: int = 0
    """Bits of ``Condition``."""
    has_served: bool = False


NO_OBSERVATION = Observation()


class Observer:
    """One site's observation of one attempt."""

    def __init__(self, stored: Observation, *, was_off: bool) -> None:
        self.observed_s = stored.observed_s
        self.counts = stored.counts
        self.has_served = stored.has_served
        self.was_off = was_off
        """Whether a restart or a frozen process has interrupted the observation."""
        self.is_running = False
        """Whether time is being counted."""
        self.due_at = 0.0
        """When the next look is due."""
        self._looked_at = 0.0
        self._totals: RequestCounts | None = None

    @property
    def is_counting(self) -> bool:
        """Whether requests are being counted."""
        return self._totals is not None

    def begin(self, totals: RequestCounts, now: float) -> None:
        """Count time and requests from now on."""
        self.count_from(totals)
        self._looked_at = self.due_at = now
        self.has_served = self.is_running = True

    def count_from(self, totals: RequestCounts) -> None:
        """Count requests from now on; ``totals`` are the version's cumulative counters."""
        self._totals = totals

    def count(self, totals: RequestCounts) -> None:
        """Add the requests since the last call."""
        if self._totals is not None and totals != self._totals:
            self.counts = self.counts.plus(totals.minus(self._totals))
            self._totals = totals

    def look(self, observe_s: float, late_s: float, now: float) -> None:
        """Add the time since the last look, unless this one comes more than ``late_s`` after it was due."""
        if now > self.due_at + late_s:
            self.observed_s += LATE_LOOK_S
            self.was_off = True
        elif self.observed_s < observe_s and now >= self._looked_at + (observe_s - self.observed_s):
            self.observed_s = observe_s  # a sum could be rounded to just below it
        else:
            self.observed_s += now - self._looked_at
        self._looked_at = now
        left_s = observe_s - self.observed_s
        self.due_at = now + (min(left_s, LOOK_S) if left_s > 0 else LOOK_S)

    def interrupt(self, *, keeps_counting: bool) -> None:
        """The version is not ready. If it was, its time begins again, but its errors are not forgotten."""
        if not keeps_counting:
            self._totals = None
        if self.is_running:
            self.is_running = False
            self.observed_s = 0.0
            self.was_off = False
