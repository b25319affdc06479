"""Gives the simulated sites of ``atoll job try`` their work for each round, by the rules of a cluster."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from agent.drivers.training.processes import TrainingResult
from agent.foundation.ids import Digest, SiteId
from agent.logic.datasets.index import DatasetIndex
from agent.logic.federation.rounds.round_length import RoundLength
from agent.logic.federation.rounds.update_weighting import amounts_of, totals_after
from agent.logic.federation.samples.lease_sizes import LeaseSizes, max_spans
from agent.logic.federation.samples.position_set import PositionSet
from agent.logic.federation.samples.sample_ledger import SampleLedger
from agent.logic.federation.samples.sample_order import SampleOrder
from agent.logic.federation.state.job_register_transitions import Contribution
from agent.logic.training.round_assignment import RoundAssignment
from agent.wire.catalog_documents import Job
from agent.wire.training_work import NO_WORK, Span


def site_id(site: int) -> SiteId:
    """Return the id of the simulated site with this number."""
    return SiteId(b"%d" % site)


def weights_of(results: Sequence[TrainingResult]) -> list[int]:
    """Return the weights of a round's updates in their mean."""
    return amounts_of([result.work for result in results]) or [result.samples for result in results]


class _Leases:
    """The aggregator's ledger of a shared dataset, for sites that never fail."""

    def __init__(self, job: Job, index: DatasetIndex) -> None:
        self._passes = job.passes
        self._order = SampleOrder(job, [shard.samples * (shard.role == "train") for shard in index.shards])
        self._ledger, self._sizes = SampleLedger(self._order), LeaseSizes(job, self._order)
        self._ledger.open((), job.passes)
        self.passes_planned = 0.0
        """What the open round is expected to add to the passes."""

    @property
    def is_complete(self) -> bool:
        return not self._ledger.available

    def lease(self, round_: int, sites: Sequence[int]) -> dict[int, tuple[Span, ...]]:
        """Return the samples of each site. At the job's end, some sites may get none and are left out."""
        wanted = self._sizes.shares(self._sizes.wanted([*map(site_id, sites)], len(sites)), self._ledger.available, 0)
        self.passes_planned = sum(map(self._sizes.used, wanted.values())) / self._order.samples
        self._ledger.lease(round_, wanted)
        leased = {site: self._ledger.leased(site_id(site), round_)[: max_spans(len(sites))] for site in sites}
        return {site: spans for site, spans in leased.items() if spans}

    def commit(self, entries: Sequence[Contribution]) -> float:
        """Count a round's samples, and return the passes done."""
        counted = self._ledger.count(span for entry in entries for span in entry.spans)
        self._sizes.measure(entries)
        self._ledger.open(counted, self._passes)
        return PositionSet(counted).count() / self._order.samples


class DryRunRounds:
    """The rounds of one trial."""

    def __init__(self, job: Job, sites: int, index: DatasetIndex | None) -> None:
        """``index``: that of the job's shared dataset, if it has one."""
        self._job = job
        self._leases = None if index is None else _Leases(job, index)
        self._lengths = [RoundLength(job) for _ in range(sites)]
        self.totals = NO_WORK

    @property
    def is_complete(self) -> bool:
        """Whether all samples of the job's passes are counted."""
        return self._leases is not None and self._leases.is_complete

    def assign(self, round_: int, sites: Sequence[int]) -> dict[int, RoundAssignment]:
        """Return the work of those of ``sites`` that train in the round."""
        leased = dict.fromkeys(sites, ()) if self._leases is None else self._leases.lease(round_, sites)
        return {site: self._assignment(round_, site, spans) for site, spans in leased.items()}

    def _assignment(self, round_: int, site: int, spans: tuple[Span, ...]) -> RoundAssignment:
        seconds, quota = self._lengths[site].begin(round_, spans)
        done, planned = self.totals.passes, 0.0 if self._leases is None else self._leases.passes_planned
        return RoundAssignment(spans, self.totals.steps, seconds, quota, passes_done=done, passes_planned=planned)

    def commit(self, results: Mapping[int, TrainingResult]) -> None:
        """Count the updates of a round, by site."""
        entries = []
        for site, result in results.items():
            self._lengths[site].trained(result.spans, result.work)
            entries.append(
                Contribution(site_id(site), Digest(b""), result.samples, (), spans=result.spans, work=result.work)
            )
        passes = 0.0 if self._leases is None else self._leases.commit(entries)
        self.totals = replace(totals_after(self.totals, entries, self._job.round_steps), passes=passes)
