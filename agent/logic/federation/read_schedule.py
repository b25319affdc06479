"""When a site reads a job's register by itself.

Members of the committee read often. Followers read when the aggregator or their watch says so. Bystanders are told
when the job concerns them; in case they miss that they still read, but so rarely that all of them together make one
read in two seconds.
"""

from random import Random

from agent.foundation.backoff import Backoff
from agent.logic.election.round_trips import TIMEOUT_MIN_S
from agent.logic.federation.job_following import Role
from agent.logic.federation.state.effect_queue import JobContext

REFRESH_S = 10.0
"""Pause between the reads of a member."""
QUIET_REFRESH_S = 60.0
"""Pause between the reads of a follower, which also watches the aggregator, and between reads of a paused job."""
BYSTANDER_S_PER_SITE = 2.0
QUIET_S = 0.5
"""Least pause after a read that no majority has answered."""
UNINVITED_S = 5.0
"""A site that would take part in every round waits this long for its first invitation before it reads."""
SPREAD_S_PER_SITE = 0.02
"""Where all sites may have the same reason to read, together they make about fifty reads a second."""
RETRY_S_PER_SITE = 0.05
RETRY_MAX_S = 10.0
BYSTANDER_RETRY_S_PER_SITE = 0.2


class ReadSchedule:
    """Random pauses before one site's reads of one register, in seconds."""

    def __init__(self, context: JobContext, rng: Random) -> None:
        self._context, self._rng = context, rng
        self.failures = 0
        """Reads in a row that no majority has answered."""

    def first_s(self, role: Role, *, is_new: bool) -> float:
        """The pause before the first read; ``is_new``: the job was just submitted, so nothing can have been missed."""
        if role == "member":
            return self._rng.uniform(0.0, QUIET_S)
        if not is_new:
            return self.soon_s()
        return UNINVITED_S + self.soon_s() if role == "follower" else self.next_s(role)

    def soon_s(self) -> float:
        """The pause before a read that many sites may want at once."""
        return self._rng.uniform(0.0, max(QUIET_S, SPREAD_S_PER_SITE * self._sites))

    def next_s(self, role: Role, *, is_eager: bool = False, is_paused: bool = False) -> float:
        """The pause between two routine reads; ``is_eager``: a follower reads as often as a member."""
        if role == "bystander":
            pause_s = max(QUIET_REFRESH_S, BYSTANDER_S_PER_SITE * self._sites)
        elif not is_paused and (role == "member" or is_eager):
            return REFRESH_S
        else:
            pause_s = QUIET_REFRESH_S
        return pause_s * self._rng.uniform(0.75, 1.25)

    def retry_s(self, role: Role, took_s: float, *, is_paused: bool) -> float:
        """The pause after a read that got no majority in ``took_s``; it grows with the sites that may retry."""
        self.failures += 1
        longest_s = QUIET_S
        if role == "bystander" or is_paused:
            longest_s = max(RETRY_MAX_S, BYSTANDER_RETRY_S_PER_SITE * self._sites)
        elif role == "follower":
            longest_s = min(max(QUIET_S, RETRY_S_PER_SITE * self._sites), RETRY_MAX_S)
        pause_s = Backoff(QUIET_S, longest_s).pause_s(self.failures - 1)
        if role != "member":  # leave an overloaded committee time to elect
            pause_s = max(pause_s, took_s - TIMEOUT_MIN_S)
        return pause_s * self._rng.uniform(1.0, 2.0)

    @property
    def _sites(self) -> int:
        return len(self._context.alive())
