"""How many samples each site gets for a round."""

from collections.abc import Collection, Iterable
from math import ceil
from statistics import median
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.federation.samples.sample_order import SampleOrder
from agent.logic.federation.state.job_register_transitions import Contribution
from agent.wire.catalog_documents import Job
from agent.wire.training_work import SPANS_MAX, samples_per_second

SLACK: Final = 2
"""A lease for a timed round lasts so many rounds at the measured speed, which may have suffered from a warm-up."""
PROBE_STEPS: Final = 100
"""The least that a site gets for a timed round while no site is measured."""
EPOCHS_PER_ROUND_MAX: Final = 100
"""Passes over a tiny dataset in one round; each costs the aggregator a look at every site."""
ROUND_SPANS_MAX: Final = 100_000
"""Spans of all sites in a round. They take about a quarter of the bytes that a round's record may have."""


class LeaseSizes:
    """Knows the speed of each site, from the work of its last committed update."""

    def __init__(self, job: Job, order: SampleOrder) -> None:
        self._job, self._order = job, order
        self._speeds: dict[SiteId, float] = {}

    def measure(self, entries: Iterable[Contribution]) -> None:
        """Take the speeds of the sites that a round has counted."""
        for entry in entries:
            if speed := samples_per_second(entry.spans, entry.work):
                self._speeds[entry.site] = speed

    @property
    def are_known(self) -> bool:
        """False while the leases for timed rounds are only probes."""
        return bool(self._speeds) or not self._job.round_seconds

    def wanted(self, sites: Collection[SiteId], among: int) -> dict[SiteId, int]:
        """Return the samples for each of ``sites``, in a round of ``among`` sites and with a dataset without end."""
        job, order = self._job, self._order
        most = min(max_spans(among) // 2 * order.shard_samples, EPOCHS_PER_ROUND_MAX * order.samples // among)
        if not job.round_seconds:
            return dict.fromkeys(sites, self._whole_batches(min(job.round_steps * job.batch, most)))
        if not self.are_known:  # a site fetches a whole shard anyway
            probe = max(PROBE_STEPS * job.batch, min(order.shard_samples, order.samples // among))
            return dict.fromkeys(sites, self._whole_batches(min(probe, most)))
        usual = median(self._speeds.values())
        samples = {site: SLACK * job.round_seconds * self._speeds.get(site, usual) for site in sites}
        return {site: self._whole_batches(min(count, most)) for site, count in samples.items()}

    def shares(self, wanted: dict[SiteId, int], available: int, awaited: int) -> dict[SiteId, int]:
        """Shrink ``wanted`` in proportion to the job's last samples, leaving some for ``awaited`` further sites.

        Sites at the end of ``wanted`` may get none. Less than a batch is never left for another site or round, where it
        could be a single row, but goes with the lease before it.
        """
        total = sum(wanted.values()) * (len(wanted) + awaited) // len(wanted)
        shares, left = {}, available
        for site, count in wanted.items():
            share = count if total <= available else self._whole_batches(-(-count * available // total))
            shares[site] = left if left - share < self._job.batch else share
            left -= shares[site]
        return shares

    def used(self, leased: int) -> int:
        """Return how many samples of such a lease a site is expected to use."""
        return self._whole_batches(leased / SLACK) if self._job.round_seconds else leased

    def _whole_batches(self, samples: float) -> int:
        return max(1, ceil(samples / self._job.batch)) * self._job.batch


def max_spans(sites: int) -> int:
    """Return the most spans of one lease in a round of so many sites."""
    return min(SPANS_MAX, ROUND_SPANS_MAX // max(1, sites))
