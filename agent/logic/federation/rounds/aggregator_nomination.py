"""Finds a site that can aggregate, for a committee member that cannot.

Sites outside the committee do not look at a job by themselves, so such a member asks them, in the order in which they
should claim. A nomination only makes a site read the register and watch the aggregator: it claims if it, too, finds
none. All members ask in the same order, so they normally find the same site.
"""

from collections.abc import Callable, Sequence
from functools import partial

from agent.foundation.ids import SiteId
from agent.logic.federation.state.effect_queue import JobEnv
from agent.wire.mesh_calls import Declined, Done, Nominate, Reply

WAVE_MAX = 32
"""Most sites asked at once. Each wave is twice as large as the last, so that few able sites are asked together."""
PAUSE_S = 10.0
"""Time that a site which can aggregate has to claim; also the pause after a wave of the largest size."""
ALL_ASKED_PAUSE_S = 60.0
"""Pause after all sites have declined. A site that becomes able meanwhile looks at the job by itself."""


class Nominations:
    """One committee member's search for the aggregator of one epoch."""

    def __init__(self, env: JobEnv) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._search = 0
        """Number of searches so far; replies to earlier ones are ignored."""
        self._asked: set[SiteId] = set()
        self._waiting: set[SiteId] = set()
        self._wave = 1
        self._is_found = False
        self._again_at = 0.0
        self.declined: dict[SiteId, str] = {}
        """Why each site that was asked cannot aggregate."""

    def stop(self) -> None:
        """Forget the search: some site aggregates, or the job is over."""
        self._search += 1
        self._asked, self._waiting, self.declined = set(), set(), {}
        self._wave, self._again_at = 1, 0.0

    def is_due(self, now: float) -> bool:
        """Whether ``ask`` may be called."""
        return not self._waiting and now >= self._again_at

    def ask(self, order: Sequence[SiteId], timeout_s: Callable[[], float], now: float) -> None:
        """Ask the next sites of ``order``, wave after wave, until one can aggregate or a pause is due."""
        context = self._context
        left = [
            site for site in order if site != self._me and site not in self._asked and context.may_hold(self._job, site)
        ]
        if not left:
            self._again_at = now + (ALL_ASKED_PAUSE_S if self._asked else 0.0)
            self._asked, self._wave = set(), 1
            return
        wave, search = left[: self._wave], self._search

        def answered(site: SiteId, reply: Reply | None, at: float) -> None:
            if search != self._search:
                return
            self._waiting.discard(site)
            self.declined.pop(site, None)
            if isinstance(reply, Declined):
                self.declined[site] = reply.reason
            self._is_found |= isinstance(reply, Done)
            if self._waiting:
                return
            if self._is_found or self._wave == WAVE_MAX:
                self._again_at = at + PAUSE_S
            else:
                self._wave *= 2
                self.ask(left, timeout_s, at)

        self._asked.update(wave)
        self._waiting, self._is_found = set(wave), False
        for site in wave:
            self._outbox.ask(site, Nominate(self._job.id), timeout_s(), partial(answered, site))
