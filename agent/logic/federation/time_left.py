"""Estimates how long a job will still run, from the rounds that this site saw and from its trainer's progress."""

from collections import deque
from statistics import median

from agent.logic.federation.state.events import Advanced
from agent.logic.federation.state.job_register_transitions import JobValue

ROUNDS_LOOKED_AT = 5
"""Recent rounds used: the pace changes when sites come and go, and the median ignores one delayed round."""
FIRST_S_MIN = 60.0
"""The first round includes the start of the trainers, which takes most of the time of a shorter one."""
OVERDUE_S_MIN = 60.0
"""A round that is overdue by this much, and by twice its usual length, waits for something, and its end is unknown."""
DONE_MIN = 0.05
"""Least share of the training steps between two reports from which a pace is estimated."""


class TimeLeft:
    """The pace of one job's rounds; it is known once a round has been seen from start to end, or trained in part."""

    def __init__(self, value: JobValue | None) -> None:
        """``value``: the register's, if this site goes on with a job after a restart."""
        self._round = _begun(value)
        self._since: float | None = None
        """When the open round began; None if this site did not see that."""
        self._took_s: deque[float] = deque(maxlen=ROUNDS_LOOKED_AT)
        self._reports: list[tuple[float, float]] = []
        """The first and the last report of the open round: share of the steps, and when."""

    def moved(self, value: JobValue, now: float) -> None:
        """Note that the register holds ``value``."""
        before, self._round = self._round, _begun(value)
        if self._round == before:
            return
        if self._since is not None and before is not None and (self._round or 0) > before:
            took_s = (now - self._since) / ((self._round or 0) - before)
            if before or took_s >= FIRST_S_MIN:
                self._took_s.append(took_s)
        self._since = now if before is not None or not self._round else None
        self._reports = []

    def advanced(self, event: Advanced, now: float) -> None:
        """Note the progress of this site's trainer."""
        if self._round is not None and event.round == self._round + 1 and not event.is_guess:
            self._reports = [*self._reports[:1], (event.done, now)]

    def paused(self) -> None:
        """Forget the open round's start: a pause is no part of its pace."""
        self._since, self._reports = None, []

    def left_s(self, rounds: int, now: float, recorded_s: float | None = None) -> float | None:
        """Seconds until the last of ``rounds`` ends; None if that is not known.

        ``recorded_s``: the usual length of a round as the aggregators have measured it, if they have.
        """
        if self._round is None or self._round >= rounds:
            return None
        if recorded_s or self._took_s:
            round_s = recorded_s or median(self._took_s)
            open_s = round_s if self._since is None else round_s - (now - self._since)
        elif self._reports and self._reports[-1][0] - self._reports[0][0] >= DONE_MIN:
            (first, first_at), (last, last_at) = self._reports
            round_s = (last_at - first_at) / (last - first)
            open_s = round_s * (1 - last) - (now - last_at)
        else:
            return None
        if -open_s > max(OVERDUE_S_MIN, 2 * round_s):
            return None
        return max(0.0, open_s) + round_s * (rounds - self._round - 1) or None


def _begun(value: JobValue | None) -> int | None:
    """Number of committed rounds; None before the first parameters."""
    return None if value is None or value.parameters is None else value.round
