"""How much of a machine's power supply is free: for models that ask for some.

What is free is the supply that the operator has set, less the draw; without either nothing is known, and a deployment
that asks for power is not served.
"""

from typing import Final

from agent.foundation.backoff import Backoff

RISE: Final = Backoff(first_s=60.0, max_s=3600.0)
UNKNOWN_S: Final = 30.0
"""Free power is unknown after so long without a reading; a single one may fail."""
STEP: Final = 0.05
"""Smaller changes of the free power are not reported (a share of the supply)."""


class FreePower:
    """Free power of the supply, smoothed: it falls at once, and rises after higher readings for a while.

    Unloading a model for lack of power frees power. So that it is not loaded and unloaded in turns, each fall
    soon after a rise doubles the time that the next rise takes.
    """

    def __init__(self, supply_w: float) -> None:
        """``supply_w``: what the machine may draw; 0 = unknown."""
        self._supply_w = supply_w
        self.free_w: float | None = None
        self._least_w: float | None = None
        """The lowest of the higher readings so far."""
        self._more_since = 0.0
        self._known_at = float("-inf")
        self._rise_s = RISE.first_s
        self._rose_at = float("-inf")

    def drawn(self, draw_w: float | None, now: float) -> bool:
        """Take a reading; returns whether ``free_w`` has changed."""
        if not self._supply_w or draw_w is None:
            return now - self._known_at > UNKNOWN_S and self._set(None)
        self._known_at = now
        free_w = max(0.0, self._supply_w - draw_w)
        former_w = self.free_w
        if former_w is None:
            return self._set(free_w)
        if free_w < former_w - STEP * self._supply_w:
            is_soon = now - self._rose_at < 10 * self._rise_s
            self._rise_s = RISE.next_s(self._rise_s) if is_soon else RISE.first_s
            return self._set(free_w)
        if free_w <= former_w + STEP * self._supply_w:
            self._least_w = None
            return False
        if self._least_w is None:
            self._least_w, self._more_since = free_w, now
        self._least_w = min(self._least_w, free_w)
        if now - self._more_since < self._rise_s:
            return False
        self._rose_at = now
        return self._set(self._least_w)

    def _set(self, free_w: float | None) -> bool:
        has_changed, self.free_w, self._least_w = free_w != self.free_w, free_w, None
        return has_changed
