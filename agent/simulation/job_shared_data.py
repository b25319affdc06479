"""Simulated training on a shared dataset: each site has its own speed, fetches shards, and notes what it has used."""

from dataclasses import dataclass
from math import ceil

from agent.logic.federation.state.events import PrefetchShards, ShardSizesRead, Train
from agent.simulation.job_checks import Sample
from agent.simulation.job_site import FleetAccess, JobSite, SharedData
from agent.wire.training_work import Span, Work, first_samples

STRAGGLER_SHARE = 0.03
STRAGGLER_FACTOR = 10


@dataclass(frozen=True, slots=True)
class Attempt:
    """One site's training in one round."""

    takes_s: float
    used: tuple[Sample, ...]
    """The trainer's own count, for the checks."""
    spans: tuple[Span, ...]
    """What it reports."""
    work: Work


class SimulatedShards:
    """The trainers and shard caches of all sites."""

    def __init__(self, fleet: FleetAccess, data: SharedData) -> None:
        self._fleet, self._data = fleet, data
        self._arrives_at: dict[tuple[int, int], float] = {}
        """By site and shard. A cache has no limit, and outlives its process."""

    def read_sizes(self, site: JobSite, *, fails: bool) -> None:
        """Read the dataset's index."""
        event = ShardSizesRead(reason="no source") if fails else ShardSizesRead(self._data.shards)
        self._fleet.later(site, self._fleet.network.now + 0.05, event)

    def prefetch(self, site: JobSite, effect: PrefetchShards) -> None:
        """Begin to fetch the shards."""
        self._fetch(site, effect.shards)

    def _fetch(self, site: JobSite, shards: tuple[int, ...]) -> float:
        """Fetch the missing shards one after the other; return how long it takes until all are here."""
        now = at = self._fleet.network.now
        for shard in shards:
            if (site.index, shard) not in self._arrives_at:
                self._fleet.evidence.fetched_shards[site.index] += 1
            at = max(at, self._arrives_at.setdefault((site.index, shard), at + self._data.fetch_s))
        return at - now

    def train(self, site: JobSite, effect: Train) -> Attempt:
        """Train on the first samples of the spans, until the steps, the time or the samples are used up."""
        job, fleet = effect.job, self._fleet
        waits_s = self._fetch(site, tuple(span.shard for span in effect.spans))
        speed = self._data.speeds[site.index % len(self._data.speeds)] * fleet.rng.uniform(0.9, 1.1)
        if not fleet.is_calm and fleet.rng.random() < STRAGGLER_SHARE:
            speed /= STRAGGLER_FACTOR
        steps = ceil(speed * effect.seconds / job.batch) if effect.seconds else job.round_steps
        given = [(span.epoch, span.shard, at) for span in effect.spans for at in range(span.first, span.end)]
        used = tuple(given[: effect.quota if self._data.takes_all else steps * job.batch])
        tokens = sum(1 + position % 7 for _, _, position in used)
        work = Work(tokens, "tokens", ceil(len(used) / job.batch), len(used) / speed, 1.0)
        fleet.evidence.attempts.append((site.index, effect.round, waits_s, work.seconds))
        return Attempt(waits_s + work.seconds, used, first_samples(effect.spans, len(used)), work)
