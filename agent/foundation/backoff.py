"""Exponential back-off: pauses that grow with each failure, up to a limit."""

from math import inf
from typing import Final

from agent.foundation.frozen_struct import Struct

STEPS_MAX: Final = 64
"""Pauses stop growing after so many steps, long after any limit, so that the power cannot overflow."""


class Backoff(Struct):
    """The pauses ``first_s``, ``first_s * factor``, ``first_s * factor**2`` and so on, none longer than ``max_s``.

    The caller keeps either a count or the last pause, and adds its own jitter.
    """

    first_s: float
    max_s: float = inf
    factor: float = 2.0

    def pause_s(self, step: int) -> float:
        """The pause after ``step`` earlier ones."""
        return min(self.first_s * self.factor ** min(step, STEPS_MAX), self.max_s)

    def next_s(self, last_s: float) -> float:
        """The pause after one of ``last_s``; after 0 it is the first."""
        return min(max(self.first_s, self.factor * last_s), self.max_s)
