"""When a site that pays for its traffic fetches models and new versions of the agent."""

import re
from collections.abc import Callable

from agent.foundation.frozen_struct import Struct

DAY_S = 86_400
_HOURS = re.compile(r"([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-3]):([0-5]\d)")


def read_hours(text: str) -> tuple[int, int] | None:
    """Beginning and end of ``22:00-06:00``, in seconds of the day; None for anything else."""
    if (found := _HOURS.fullmatch(text)) is None:
        return None
    begin_h, begin_min, end_h, end_min = map(int, found.groups())
    return begin_h * 3600 + begin_min * 60, end_h * 3600 + end_min * 60


class TransferHours(Struct):
    """A part of each day, perhaps across midnight."""

    text: str = ""
    """As ``read_hours`` takes it; empty: all day."""
    second_of_day: Callable[[float], float] = lambda now: now % DAY_S
    """Converts a time as passed to ``closed_for_s`` to the local second of the day."""

    def closed_for_s(self, now: float) -> float:
        """Seconds until transfers are allowed; 0 if they are."""
        if (hours := read_hours(self.text)) is None:
            return 0.0
        begin_s, end_s = hours
        since_begin_s = (self.second_of_day(now) - begin_s) % DAY_S
        length_s = (end_s - begin_s) % DAY_S or DAY_S
        return 0.0 if since_begin_s < length_s else DAY_S - since_begin_s

    def why_waiting(self) -> str:
        """The reason, for a person."""
        return f"waits for {self.text}, the hours for transfers over its paid link"
