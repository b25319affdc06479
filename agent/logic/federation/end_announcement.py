"""Tells all sites that a job is over, at the same cost for each site.

Every site needs to know of the end, because it derives the published model from the job's last value. A site that has
read that value tells the next site in the order of ids, so that all sites are reached, and two random sites, so that
the news spreads quickly (rumor mongering, Demers et al. 1987). The notice is only a hint: a site passes it on only
after it has read the value itself.

A cancellation comes with the catalog instead. A bystander then asks the committee how far the job had come.
"""

import contextlib
from bisect import bisect
from collections.abc import Callable, Sequence
from random import Random

from agent.foundation.errors import Malformed
from agent.foundation.ids import SiteId
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register_transitions import ENDED, JobValue, decode
from agent.wire.mesh_calls import Done, JobProgressReply, JobProgressRequest, Notice, Reply

RANDOM_SITES = 2
SKIPPED_MAX = 8
"""Most sites in a row that are skipped because they do not answer, or run a version that passes no notice on."""
CALL_TIMEOUT_S = 5.0


def end_in(reply: Reply | None) -> JobValue | None:
    """The job's last value, if this reply to ``JobProgressRequest`` says that the job has finished or failed.

    A restored site declines to read the register, because a read counts as a vote, and it never rejoins a job that
    is over. It still answers ``JobProgressRequest``, and an end that it has read stays true whatever it has forgotten.
    """
    with contextlib.suppress(Malformed):  # written by a newer version
        if isinstance(reply, JobProgressReply) and (value := decode(reply.committed)) and value.state in ENDED:
            return value
    return None


class EndAnnouncement:
    """One site's part in spreading the end of one job."""

    def __init__(self, env: JobEnv, rng: Random) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._rng = rng
        self.is_awaited = False
        """Another site has told this site of the end, and relies on it to tell the next site."""
        self._passed_on: tuple[int, ...] = ()

    def pass_on(self, value: JobValue) -> None:
        """Tell other sites that the job, or one of its cycles, has ended with ``value``; once for each end."""
        if self._passed_on == value.achieved:
            return
        self._passed_on, self.is_awaited = value.achieved, False
        others = [site for site in self._context.alive() if site != self._me]
        start = bisect(others, self._me)
        ring = others[start:] + others[:start]
        notice = Notice(self._job.id, value.epoch, value.round, value.aggregator, has_ended=True)
        self._tell_first(ring[:SKIPPED_MAX], notice)
        for site in self._rng.sample(ring[1:], min(RANDOM_SITES, len(ring[1:]))):
            self._tell_first([site], notice)

    def _tell_first(self, sites: Sequence[SiteId], notice: Notice) -> None:
        def answered(reply: Reply | None, _now: float) -> None:
            if not isinstance(reply, Done):
                self._tell_first(sites[1:], notice)

        if sites:
            self._outbox.ask(sites[0], notice, CALL_TIMEOUT_S, answered)

    def ask_how_far(self, members: Sequence[SiteId], then: Callable[[JobValue], None]) -> None:
        """Call ``then`` with the last value of a cancelled job, from the first of ``members`` that knows one."""
        if not members:
            return
        member = self._rng.choice(members)

        def answered(reply: Reply | None, _now: float) -> None:
            with contextlib.suppress(Malformed):  # written by a newer version
                if isinstance(reply, JobProgressReply) and (value := decode(reply.committed)) is not None:
                    then(value)
                    return
            self.ask_how_far([site for site in members if site != member], then)

        self._outbox.ask(member, JobProgressRequest(self._job.id), CALL_TIMEOUT_S, answered)
