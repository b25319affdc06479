"""Keeps the aggregation, which fetches every update, away from metered links."""

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.logic.federation.state.effect_queue import JobEnv, seats_of
from agent.wire.mesh_calls import TakeOver

HAND_OVER = Backoff(first_s=10.0, max_s=600.0)
"""The pause between two requests to take over doubles, because the requests cost traffic too."""
ASK_TIMEOUT_S = 5.0


def cheaper_sites(env: JobEnv) -> list[SiteId]:
    """The living sites without a metered link that may hold the job; empty unless this site is metered."""
    if not env.context.is_metered(env.me):
        return []
    alive = env.context.alive()
    seats = sorted(seats_of(env.job, env.context), key=lambda seat: seat.is_hidden)
    return [seat.site for seat in seats if not seat.is_metered and seat.site in alive]


class HandOver:
    """A metered aggregator asks the cheaper sites in turn to take over."""

    def __init__(self, env: JobEnv) -> None:
        self._env = env
        self._asked_at: dict[SiteId, float] = {}
        self._again_at = 0.0
        self._pause_s = HAND_OVER.first_s

    def consider(self, epoch: int, now: float) -> None:
        """Ask the next site if that is due."""
        if now < self._again_at or not (sites := cheaper_sites(self._env)):
            return
        site = min(sites, key=lambda site: self._asked_at.get(site, -1.0))
        if site in self._asked_at:
            self._pause_s = HAND_OVER.next_s(self._pause_s)
        self._asked_at[site] = now
        self._again_at = now + self._pause_s
        self._env.outbox.ask(site, TakeOver(self._env.job.id, epoch), ASK_TIMEOUT_S, lambda _reply, _now: None)
