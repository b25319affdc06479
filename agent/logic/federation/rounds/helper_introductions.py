"""Tells the sites of a round which other sites help to average their updates.

A site gives its update only to the aggregator, and to the sites that the aggregator names in ``AllowFetch``. A helper
is therefore asked only when these calls have ended, with whatever result: an update that it cannot fetch is missing as
any other.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial

from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.rounds.update_weighting import CountedUpdate
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import Label
from agent.wire.mesh_calls import AllowFetch, Reply

LET_FETCH_TIMEOUT_S = 5.0


class HelperIntroductions:
    """For one attempt at one round's mean."""

    def __init__(self, env: JobEnv) -> None:
        self._job, self._me, self._outbox, self._context = env
        self._told: dict[tuple[SiteId, Digest], set[SiteId]] = {}
        """The helpers that each site has been told of, for its update."""
        self._calls: Counter[SiteId] = Counter()
        self._waiting: list[tuple[set[SiteId], Callable[[float], None]]] = []
        """One entry for each helper that is yet to be asked."""

    def tell(self, counted: Sequence[CountedUpdate], helpers: Iterable[SiteId]) -> None:
        """Let ``helpers`` fetch these updates; no site is told of the same helper twice."""
        others, alive = set(helpers) - {self._me}, self._context.alive()
        for update in counted:
            told = self._told.setdefault((update.site, update.offer.update), {update.site})
            if not (new := tuple(sorted(others - told))):
                continue
            told.update(new)
            if update.site == self._me:
                blobs = update.offer.parts or (update.offer.update,)
                self._outbox.emit(*(Label(blob, self._job.residency, readers=new) for blob in blobs))
            elif update.site in alive:
                self._calls[update.site] += 1
                message, ended = AllowFetch(self._job.id, new), partial(self._ended, update.site)
                self._outbox.ask(update.site, message, LET_FETCH_TIMEOUT_S, ended)

    def forget(self, updates: Collection[Digest], helper: SiteId) -> None:
        """Let the next ``tell`` name the helper again to the sites of these updates."""
        for (site, update), told in self._told.items():
            if update in updates and site != helper:
                told.discard(helper)

    def when_told(self, counted: Sequence[CountedUpdate], then: Callable[[float], None], now: float) -> None:
        """Call ``then`` once no call to the sites of these updates is under way."""
        if sites := {update.site for update in counted if self._calls[update.site]}:
            self._waiting.append((sites, then))
        else:
            then(now)

    def _ended(self, site: SiteId, _: Reply | None, now: float) -> None:
        self._calls[site] -= 1
        if self._calls[site]:
            return
        for sites, _then in self._waiting:
            sites.discard(site)
        due = [then for sites, then in self._waiting if not sites]
        self._waiting = [waiter for waiter in self._waiting if waiter[0]]
        for then in due:
            then(now)
