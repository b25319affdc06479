"""How many GPUs a machine should have: as many as it had before."""

from dataclasses import replace
from typing import Final, Self

from agent.foundation.frozen_struct import Struct

FORGOTTEN_S: Final = 7 * 86_400.0
"""A missing GPU is reported for this long; it may have been removed on purpose."""


class KnownGpus(Struct):
    """The number of GPUs that is expected."""

    count: int = 0
    missing_since_s: float = 0.0
    """Unix time since which a GPU is missing; 0: none is."""

    def seen(self, count: int, wall_s: float) -> Self:
        """Return the expectation after ``count`` GPUs were found."""
        if count >= self.count or (self.missing_since_s and wall_s - self.missing_since_s > FORGOTTEN_S):
            return replace(self, count=count, missing_since_s=0.0)
        return self if self.missing_since_s else replace(self, missing_since_s=wall_s)
