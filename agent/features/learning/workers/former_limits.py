"""Lower limits do not apply at once, because one mistaken reload must not delete weeks of requests or labels."""

from typing import Final, NamedTuple

FORMER_LIMITS: Final = "former limits"
FORMER_SIZE: Final = "former size"
"""The facts in the data set's store."""
FORMER_SIZE_DAYS: Final = 7
"""Long enough for an operator to see the finding after a holiday weekend."""
GROWTH_MAX: Final = 2
"""Meanwhile, new samples need room, or they would push labelled ones out. But the operator may be short of disk."""


class FormerLimits(NamedTuple):
    """The settings under which the requests from before a Unix time go on waiting."""

    until: float
    feedback_days: float
    disk_mib: int

    def exceed(self, feedback_days: float, disk_mib: int) -> bool:
        """Whether they keep requests that these settings would delete."""
        return self.feedback_days > feedback_days or (self.feedback_days > 0 and self.disk_mib > disk_mib)


class FormerSize(NamedTuple):
    """The size that a data set with labelled samples may keep until a Unix time."""

    until: float
    samples_max: int
    disk_mib: int
