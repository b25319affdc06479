"""Finds out how many sites a secure sum must hold, by asking the sites that it leaves out whether they take part.

Rule: a sum holds the threshold of all sites that take part, not only of those that the aggregator has chosen. Two such groups
have an honest site in common, and that site joins one cohort a round, so a round has one sum. No list says who takes part, and
the aggregator's word is what is in doubt, so each site of a cohort asks for itself. An honest aggregator does the same before it
names a cohort, and waits if they would refuse it.

A site counts if it says that it takes part, however slow it is. One that does not answer does not count, or any firewall
between two members would stop the job.
"""

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

from agent.federation.rounds.aggregator_watch import ENDED_HERE
from agent.federation.state.effect_queue import JobEnv
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.training.secure_sums.cohort import threshold_of
from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.mesh_calls import Notice, NoticeReply, Reply

ASK_TIMEOUT_S = 5.0
ASKED_AT_ONCE_MAX = 64
"""Each call may open a connection."""
FRESH_S = 2.0
"""How long a count is used."""
ABSENT_PER_SITE_S = 0.5
"""A site that declines or is silent is not asked again for this time for each such site. A small job in a large cluster then
costs each of its sites two calls a second, however short its rounds are."""


@dataclass(slots=True)
class _Count:
    sites: frozenset[SiteId]
    base: Digest
    enough: int
    taking_part: int
    unasked: deque[SiteId]
    absent_s: float
    asking: int = 0
    ended_at: float = NEVER


class ParticipantCount:
    """One count at a time."""

    def __init__(self, env: JobEnv, gave_up_on: Callable[[], Digest | None], done: Callable[[float], None]) -> None:
        """``gave_up_on``: as in ``NoticeReply``, of this site. ``done`` is called when a count that had to wait has ended."""
        self._job, self._me, self._outbox, self._context = env
        self._gave_up_on, self._done = gave_up_on, done
        self._count: _Count | None = None
        self._last: _Count | None = None
        self._absent_until: dict[SiteId, float] = {}

    def survivors_min(self, sites: Collection[SiteId], base: Digest, enough: int, now: float) -> int | None:
        """The fewest sites in a sum of ``sites`` that starts from ``base``; None until ``done`` is called.

        A result up to ``enough`` may be too low, which saves calls. A higher one is repeated while it is being renewed.
        """
        chosen = frozenset(sites)
        last = self._last_of(chosen, base, enough)
        if self._count is None and (last is None or now >= last.ended_at + FRESH_S):
            self._begin(chosen, base, enough, now)
        if (last := self._last_of(chosen, base, enough)) is None:
            return None
        least = self._threshold(last.taking_part)
        return least if least > enough or now < last.ended_at + FRESH_S else None

    def _last_of(self, sites: frozenset[SiteId], base: Digest, enough: int) -> _Count | None:
        last = self._last
        is_same = last is not None and (last.sites, last.base, last.enough) == (sites, base, enough)
        return last if is_same else None

    def _threshold(self, taking_part: int) -> int:
        seats = min(self._job.sites_per_round or SUM_SITES_MAX, SUM_SITES_MAX)
        return threshold_of(min(taking_part, seats), self._job.privacy.colluders)

    def _begin(self, sites: frozenset[SiteId], base: Digest, enough: int, now: float) -> None:
        job, context = self._job, self._context
        self._absent_until = {site: at for site, at in self._absent_until.items() if at > now}
        others = [
            site for site in context.alive() if site not in sites and site != self._me and context.may_hold(job, site)
        ]
        is_left_out = not (self._me in sites or context.refusal(job) or self._gave_up_on() == base)
        unasked = deque(site for site in others if site not in self._absent_until)
        absent_s = ABSENT_PER_SITE_S * len(others)
        self._count = _Count(sites, base, enough, len(sites) + is_left_out, unasked, absent_s)
        self._go_on(self._count, now)

    def _go_on(self, count: _Count, now: float) -> None:
        most = count.taking_part + count.asking + len(count.unasked)
        if self._threshold(most) <= max(count.enough, self._threshold(count.taking_part)):
            count.ended_at, self._last, self._count = now, count, None
            return
        question = Notice(self._job.id, 0, 0, self._me)  # without an epoch it is no invitation
        while count.unasked and count.asking < ASKED_AT_ONCE_MAX:
            site = count.unasked.popleft()
            count.asking += 1
            self._outbox.ask(site, question, ASK_TIMEOUT_S, partial(self._answered, count, site))

    def _answered(self, count: _Count, site: SiteId, reply: Reply | None, now: float) -> None:
        if count is not self._count:
            return
        count.asking -= 1
        # A lying aggregator could show the others an end of the job, or parameters on which they fail.
        if isinstance(reply, NoticeReply) and (reply.participates or reply.reason == ENDED_HERE):
            count.taking_part += reply.gave_up_on != count.base
        elif reply is None or isinstance(reply, NoticeReply):  # else it does not know the job yet
            self._absent_until[site] = now + count.absent_s
        self._go_on(count, now)
        if count.ended_at != NEVER:
            self._done(now)
