"""How long the members of a committee take to answer, and the timeouts that follow from it.

Reads and votes are measured apart, because a vote waits for the member's disk.

A call that times out is given twice the time when it is repeated (as TCP does, RFC 6298 section 5.5). A phase of a
read or change waits longer only once such a call *was* answered late. So slow links, disks and machines get the time
that they need, and a site that was merely cut off is as quick as before when the link is back.
"""

from collections.abc import Collection

from agent.election.unique_ballots import quorum_of
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng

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
        """Note a reply; half of the estimate is the newest one, so a pause of a process is soon forgotten."""
        self._took_s[site] = (self._took_s.get(site, took_s) + took_s) / 2
        self._next_timeout_s.pop(site, None)

    def unanswered(self, site: SiteId, took_s: float) -> None:
        """Note a call that ended without a reply; a connection that is refused at once changes no timeout."""
        longer_s = 2 * took_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
        self._next_timeout_s[site] = max(longer_s, self._next_timeout_s.get(site, 0.0))

    def majority_s(self, members: Collection[SiteId]) -> float:
        """Time in which a majority of ``members`` answers, judged by those that have; 0 if none has."""
        known = sorted(self._took_s[site] for site in members if site in self._took_s)
        return known[min(quorum_of(len(members)), len(known)) - 1] if known else 0.0

    def phase_timeout_s(self, members: Collection[SiteId]) -> float:
        """How long to wait for a majority of ``members``."""
        wanted_s = TIMEOUT_ROUND_TRIPS * self.majority_s(members)
        return min(max(wanted_s, TIMEOUT_MIN_S), TIMEOUT_MAX_S)

    def call_timeout_s(self, site: SiteId, members: Collection[SiteId]) -> float:
        """How long to wait for ``site``, one of ``members``."""
        own_s = max(
            TIMEOUT_ROUND_TRIPS * self._took_s.get(site, 0.0), self._next_timeout_s.get(site, 0.0)
        )
        return max(self.phase_timeout_s(members), min(own_s, TIMEOUT_MAX_S))
