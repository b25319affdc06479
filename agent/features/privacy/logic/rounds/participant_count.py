"""Finds out how many sites a secure sum must hold, by asking the sites that it leaves out whether they take part.

Rule: a sum holds the threshold of the round's sample, whichever sites the aggregator has chosen. The sample is all
sites that take part or, if a sum has fewer seats, the first of them in the round's order. Two groups of that size have
an honest site in common, and that site joins one cohort a round, so a round has one sum. No list says who takes part,
and the aggregator's word is what is in doubt, so each site of a cohort asks for itself. An honest aggregator does the
same before it names a cohort, and waits if the sites would refuse it.

A site counts if it says that it takes part, however slow it is. One that does not answer does not count, or any
firewall between two members would stop the job.
"""

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from itertools import islice, takewhile

from agent.features.privacy.logic.secure_sums.cohort import threshold_of
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.aggregator_watch import ENDED_HERE
from agent.logic.federation.rounds.sampling import sum_order
from agent.logic.federation.state.effect_queue import JobEnv
from agent.wire.catalog_documents import SUM_SITES_MAX
from agent.wire.mesh_calls import Notice, NoticeReply, Reply

ASK_TIMEOUT_S = 5.0
ASKED_AT_ONCE_MAX = 64
"""Each call may open a connection."""
FRESH_S = 2.0
"""How long a count is used."""
ABSENT_PER_SITE_S = 0.5
"""Pause before an absent site is asked again, multiplied by the number of absent sites.

A site is absent if it declines or is silent. A small job in a large cluster then costs each of its sites two calls a
second, however short its rounds are.
"""


@dataclass(slots=True)
class _Count:
    sites: frozenset[SiteId]
    round: int
    base: Digest
    enough: int
    takes_part: dict[SiteId, bool]
    """Sites in the round's order, except those known to take no part; False until a site has answered."""
    unasked: deque[SiteId]
    absent_s: float
    asking: int = 0
    ended_at: float = NEVER


class ParticipantCount:
    """One count at a time."""

    def __init__(self, env: JobEnv, gave_up_on: Callable[[], Digest | None], done: Callable[[float], None]) -> None:
        """``gave_up_on``: as in ``NoticeReply``, of this site.

        ``done`` is called when a count that had to wait has ended.
        """
        self._job, self._me, self._outbox, self._context = env
        self._gave_up_on, self._done = gave_up_on, done
        self._seats = min(env.job.sites_per_round or SUM_SITES_MAX, SUM_SITES_MAX)
        self._count: _Count | None = None
        self._last: _Count | None = None
        self._absent_until: dict[SiteId, float] = {}
        self._present: frozenset[SiteId] | None = None

    def ignore_latecomers(self) -> None:
        """In a sampled job, count only sites that are alive now: the aggregator may have replaced the others."""
        if self._job.sites_per_round:
            self._present = frozenset(self._context.alive())

    def survivors_min(
        self, sites: Collection[SiteId], round_: int, base: Digest, enough: int, now: float
    ) -> int | None:
        """The fewest sites in a sum of ``sites`` that starts from ``base``; None until ``done`` is called.

        ``round_`` is the round whose sample counts. A result up to ``enough`` may be too low, which saves calls.
        A higher one is repeated while it is being renewed.
        """
        wanted = frozenset(sites), round_, base, enough
        last = self._last_of(wanted)
        if self._count is None and (last is None or now >= last.ended_at + FRESH_S):
            self._begin(*wanted, now)
        if (last := self._last_of(wanted)) is None:
            return None
        least = self._least(last.sites, self._sample(last))
        return least if least > enough or now < last.ended_at + FRESH_S else None

    def passed_over(self) -> list[SiteId]:
        """The sites of the sample that the last count has found outside the cohort."""
        last = self._last
        return [] if last is None else [site for site in self._sample(last) if site not in last.sites]

    def _last_of(self, wanted: tuple[frozenset[SiteId], int, Digest, int]) -> _Count | None:
        last = self._last
        return last if last is not None and (last.sites, last.round, last.base, last.enough) == wanted else None

    def _sample(self, count: _Count) -> list[SiteId]:
        """The round's sample, if no further site says that it takes part."""
        return [*islice((site for site, is_known in count.takes_part.items() if is_known), self._seats)]

    def _least(self, cohort: frozenset[SiteId], sample: Collection[SiteId]) -> int:
        """Sites of the cohort that are not in the sample may all survive, so they do not count."""
        return threshold_of(len(sample), self._job.privacy.colluders) + len(cohort.difference(sample))

    def _begin(self, sites: frozenset[SiteId], round_: int, base: Digest, enough: int, now: float) -> None:
        job, context = self._job, self._context
        self._absent_until = {site: at for site, at in self._absent_until.items() if at > now}
        known = sites if context.refusal(job) or self._gave_up_on() == base else sites | {self._me}
        alive = context.alive() if self._present is None else self._present.intersection(context.alive())
        others = [site for site in alive if site not in sites and site != self._me and context.may_hold(job, site)]
        order = sum_order(job, round_, [*known, *(site for site in others if site not in self._absent_until)])
        takes_part = {site: site in known for site in order}
        unasked = deque(site for site in order if site not in known)
        self._count = _Count(sites, round_, base, enough, takes_part, unasked, ABSENT_PER_SITE_S * len(others))
        self._go_on(self._count, now)

    def _go_on(self, count: _Count, now: float) -> None:
        sample = self._sample(count)
        most = self._least(count.sites, [*islice(count.takes_part, self._seats)])
        if most <= max(count.enough, self._least(count.sites, sample)):
            count.ended_at, self._last, self._count = now, count, None
            return
        # Sites behind a full sample cannot change it.
        last = sample[-1] if len(sample) == self._seats else None
        ahead = {*takewhile(lambda site: site != last, count.takes_part)}
        question = Notice(self._job.id, 0, 0, self._me)  # without an epoch it is no invitation
        while count.unasked and count.unasked[0] in ahead and count.asking < ASKED_AT_ONCE_MAX:
            site = count.unasked.popleft()
            count.asking += 1
            self._outbox.ask(site, question, ASK_TIMEOUT_S, partial(self._answered, count, site))

    def _answered(self, count: _Count, site: SiteId, reply: Reply | None, now: float) -> None:
        if count is not self._count:
            return
        count.asking -= 1
        # A lying aggregator could show the others an end of the job, or parameters on which they fail.
        is_willing = isinstance(reply, NoticeReply) and (reply.participates or reply.reason == ENDED_HERE)
        if is_willing and isinstance(reply, NoticeReply) and reply.gave_up_on != count.base:
            count.takes_part[site] = True
        else:
            del count.takes_part[site]
        if not is_willing and (reply is None or isinstance(reply, NoticeReply)):  # else it does not know the job yet
            self._absent_until[site] = now + count.absent_s
        self._go_on(count, now)
        if count.ended_at != NEVER:
            self._done(now)
