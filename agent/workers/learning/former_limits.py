"""Lower limits apply only to later requests, because one mistaken reload must not delete weeks of waiting ones."""

from typing import Final, NamedTuple

FORMER_LIMITS: Final = "former limits"
"""The fact in the data set's store."""


class FormerLimits(NamedTuple):
    """The settings under which the requests from before a Unix time go on waiting."""

    until: float
    feedback_days: float
    disk_mib: int

    def exceed(self, feedback_days: float, disk_mib: int) -> bool:
        """Whether they keep requests that these settings would delete."""
        return self.feedback_days > feedback_days or (self.feedback_days > 0 and self.disk_mib > disk_mib)
