"""Which sites train in a round of a job with ``sites_per_round``.

Each round puts all sites into a random order of its own, and its cohort is the first sites that can train. That is a
uniform sample of those that can, though no site knows in advance which they are. The order follows from the job and the
round alone, so a successor of the aggregator finds the same cohort, and with it the updates that were made. The next
site in the order replaces one that is dead, declines or gives up.

Source: McMahan et al. 2017, Algorithm 1 (a random set of m clients).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256

from agent.foundation.ids import SiteId
from agent.logic.federation.state.job_register_transitions import JobValue
from agent.wire.catalog_documents import Job


def sampling_order(job: Job, round_: int, sites: Iterable[SiteId]) -> list[SiteId]:
    """Return ``sites`` in the order in which they get a seat in the round; the same ``seed`` gives the same order."""
    source = f"seed {job.seed}" if job.seed or job.has_seed_zero else f"job {job.id}"
    start = f"atoll cohort\0{source}\0{round_}\0".encode()
    return sorted(sites, key=lambda site: sha256(start + site).digest())


def sample_round(job: Job, value: JobValue) -> int:
    """The round whose order counts for the next secure sum; the last metrics come from the last round's sample."""
    return value.round if job.sites_per_round and value.state != "running" else value.round + 1


def sum_order(job: Job, round_: int, sites: Iterable[SiteId]) -> list[SiteId]:
    """``sites`` in the order in which they get into the round's secure sum, if it cannot hold them all."""
    if job.sites_per_round:
        return sampling_order(job, round_, sites)
    number = (round_ - 1).to_bytes(8, "big")  # as aggregators of earlier releases draw them
    return sorted(sites, key=lambda site: sha256(number + site).digest())


class RoundSample:
    """The seats of one round."""

    def __init__(self, job: Job, round_: int) -> None:
        self._job, self._round = job, round_
        self._queue: deque[SiteId] = deque()
        self.drawn: dict[SiteId, None] = {}
        """Sites that were given a seat, in that order; some have lost it."""

    def line_up(self, sites: Iterable[SiteId]) -> None:
        """Queue ``sites`` for a seat, unless other sites are still queued; ``sites`` is not even read in that case."""
        if not self._queue:
            self._queue = deque(sampling_order(self._job, self._round, sites))

    def give_back(self, site: SiteId) -> None:
        """Give ``site`` its place in the order, ahead of any site that has replaced it."""
        self.drawn = dict.fromkeys(sampling_order(self._job, self._round, {*self.drawn, site}))

    def draw(self, is_seated: Callable[[SiteId], bool]) -> Iterator[SiteId]:
        """Yield the next sites while a seat is free; ``is_seated`` then tells whether each has taken it."""
        free = self._job.sites_per_round - sum(map(is_seated, self.drawn))
        while free > 0 and self._queue:
            site = self._queue.popleft()
            if site in self.drawn and is_seated(site):
                continue
            self.drawn[site] = None
            yield site
            free -= is_seated(site)

    def first(self, is_done: Callable[[SiteId], bool]) -> list[SiteId]:
        """The sites that fill the seats; a site that was replaced and came back would be one too many."""
        return [site for site in self.drawn if is_done(site)][: self._job.sites_per_round]
