"""How long the members of a committee take to answer, and the timeouts that follow from it.

Reads and votes are measured apart, because a vote waits for the member's disk.

A call that times out is given twice the time when it is repeated (as TCP does, RFC 6298 section 5.5), so slow links,
disks and machines get the time that they need. A member that refuses a call at once is not slow, and gets no more time.
"""

from collections.abc import Collection

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.election.unique_ballots import quorum_of

TIMEOUT_MIN_S = 2.0
TIMEOUT_MAX_S = 60.0
TIMEOUT_ROUND_TRIPS = 4
JITTER = 0.25
"""Share by which a repeated call's timeout varies, so that sites which timed out together do not repeat together."""


class RoundTrips:
    """Durations of one kind of call to the members of one job's committee."""

    def __init__(self, rng: Rng) -> None:
        """Nothing is measured yet."""
        self._rng = rng
        self._took_s: dict[SiteId, float] = {}
        self._next_timeout_s: dict[SiteId, float] = {}

    def answered(self, site: SiteId, took_s: float) -> None:
        """Note a reply.

        The newest duration makes up half of the estimate, so a pause of a process is soon forgotten.
        """
        self._took_s[site] = (self._took_s.get(site, took_s) + took_s) / 2
        self._next_timeout_s.pop(site, None)

    def unanswered(self, site: SiteId, took_s: float) -> None:
        """Note a call that ended without a reply."""
        self._next_timeout_s[site] = 2 * took_s * self._rng.uniform(1 - JITTER, 1 + JITTER)

    def majority_s(self, members: Collection[SiteId]) -> float:
        """Time in which a majority of ``members`` answers, judged by those that have; 0 if none has."""
        known = sorted(self._took_s[site] for site in members if site in self._took_s)
        return known[min(quorum_of(len(members)), len(known)) - 1] if known else 0.0

    def usual_timeout_s(self, members: Collection[SiteId]) -> float:
        """How long to wait for a majority of ``members``, judged by their replies alone."""
        usual_s = TIMEOUT_ROUND_TRIPS * self.majority_s(members)
        return min(max(usual_s, TIMEOUT_MIN_S), TIMEOUT_MAX_S)

    def phase_timeout_s(self, members: Collection[SiteId]) -> float:
        """How long to wait for a majority of ``members``, also after calls that timed out."""
        return sorted(map(self._timeout_s, members))[quorum_of(len(members)) - 1]

    def call_timeout_s(self, site: SiteId, members: Collection[SiteId]) -> float:
        """How long to wait for ``site``, one of ``members``."""
        return max(self.phase_timeout_s(members), self._timeout_s(site))

    def _timeout_s(self, site: SiteId) -> float:
        usual_s = TIMEOUT_ROUND_TRIPS * self._took_s.get(site, 0.0)
        return min(max(usual_s, self._next_timeout_s.get(site, 0.0), TIMEOUT_MIN_S), TIMEOUT_MAX_S)
