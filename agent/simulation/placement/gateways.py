"""The gateways of a simulated fleet: they send requests to the nearest ready copy, and count them for the machine."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from agent.features.demand.logic.environment import Label, Neighbor
from agent.foundation.ids import SiteId
from agent.simulation.placement.gossip import Gossip
from agent.simulation.placement.site import SimulatedSite
from agent.simulation.placement.topology import FORWARD_S
from agent.wire.placement_messages import DemandCounted, ModelCounts

DEADLINE_S: Final = 300.0
"""Requests that have waited so long fail, and count with this latency."""
REQUEST_BYTES: Final = 10_000
LATE_SHARE_ALLOWED: Final = 0.05
UTILIZATION_MAX: Final = 0.95
"""Keeps the queue of an overloaded copy finite."""


class Batch(NamedTuple):
    """Requests that enter at one site within one step."""

    model: str
    requests: int
    label: Label = ()
    target_s: float | None = None


@dataclass(slots=True)
class Totals:
    """What the clients have seen."""

    requests: int = 0
    failed: int = 0
    network_s: float = 0.0
    waited_s: float = 0.0
    """Time without any copy."""


class Gateways:
    """The requests of all sites."""

    def __init__(self, sites: Mapping[SiteId, SimulatedSite], gossip: Gossip, step_s: float) -> None:
        self.totals = Totals()
        self.waiting: defaultdict[SiteId, list[tuple[Batch, float]]] = defaultdict(list)
        """The requests without a copy, and when they came."""
        self._sites = sites
        self._gossip = gossip
        self._step_s = step_s
        self._counts: defaultdict[SiteId, dict[tuple[str, Label], ModelCounts]] = defaultdict(dict)

    def enter(self, site: SimulatedSite, batch: Batch, now: float) -> None:
        """Answer requests, or let them wait."""
        self.totals.requests += batch.requests
        counts = self._counts_of(site, batch)
        counts.own += batch.requests
        counts.has_target |= batch.target_s is not None
        if not self._answer(site, batch, counts):
            self.waiting[site.me].append((batch, now))

    def retry(self, site: SimulatedSite, now: float) -> DemandCounted:
        """Try the waiting requests again, and report those that still wait."""
        for batch, since in self.waiting.pop(site.me, ()):
            if now - since >= DEADLINE_S or batch.model not in site.terms:
                self.totals.failed += batch.requests
                self.totals.waited_s += batch.requests * (now - since)
            elif self._answer(site, batch, self._counts_of(site, batch)):
                self.totals.waited_s += self._sum_waits_s(batch.requests, now - since)
            else:
                self.waiting[site.me].append((batch, since))
        awaited = dict.fromkeys((batch.model, batch.label) for batch, _ in self.waiting.get(site.me, ()))
        return DemandCounted(0.0, tuple(ModelCounts(model, label, is_awaited=True) for model, label in awaited))

    def take_counts(self, site: SimulatedSite) -> DemandCounted:
        """Return a site's counts of the last step. Each copy reports the waiting time of an M/M/1 queue."""
        rows = tuple(self._counts.pop(site.me, {}).values())
        if site.spec.run_s:
            for counts in rows:
                counts.run_s = counts.runs * site.spec.run_s
                utilization = min(counts.run_s / self._step_s, UTILIZATION_MAX)
                counts.queue_s = counts.run_s * utilization / (1 - utilization)
        return DemandCounted(self._step_s, rows)

    def _sum_waits_s(self, requests: int, first_wait_s: float) -> float:
        """The other requests are spread over one step after the first, so they wait less or not at all."""
        overlap_s = min(first_wait_s, self._step_s)
        return first_wait_s + (requests - 1) * overlap_s / self._step_s * (first_wait_s - overlap_s / 2)

    def _answer(self, site: SimulatedSite, batch: Batch, counts: ModelCounts) -> bool:
        requests = batch.requests
        if batch.model in site.ready and site.allows(batch.label, site.me):
            counts.runs += requests
            return True
        nearest = self._find_copy(site, batch)
        if nearest is None:
            return False
        holder = self._sites[nearest.site]
        holder_counts = self._counts_of(holder, batch)
        holder_counts.received += requests
        holder_counts.runs += requests
        holder_counts.has_target |= batch.target_s is not None

        away_s = FORWARD_S + holder.spec.run_s
        counts.forwards += requests
        counts.away_s += requests * away_s
        counts.overhead_s += requests * FORWARD_S
        counts.forwarded_bytes += requests * REQUEST_BYTES
        if batch.target_s is not None:
            counts.judged += requests
            counts.late_allowed += requests * LATE_SHARE_ALLOWED
            if nearest.rtt_s + away_s > batch.target_s:
                counts.late += requests
        self.totals.network_s += requests * (nearest.rtt_s + FORWARD_S)
        return True

    def _find_copy(self, site: SimulatedSite, batch: Batch) -> Neighbor | None:
        """A copy gets requests once gossip shows it, and none once it is gone."""
        model = batch.model
        nearest = self._gossip.nearest_copy(site.me, model, batch.label)
        if nearest is None or model in self._sites[nearest.site].ready:
            return nearest
        remaining = {holder for holder in self._gossip.holders[model] if model in self._sites[holder].ready}
        return self._gossip.nearest_among(site.me, remaining, batch.label)

    def _counts_of(self, site: SimulatedSite, batch: Batch) -> ModelCounts:
        rows = self._counts[site.me]
        key = batch.model, batch.label
        if key not in rows:
            rows[key] = ModelCounts(*key)
        return rows[key]
