"""The demand that one site sees, and what a copy at that site is worth to it.

A replica's benefit is latency saved: seconds for each second. The same formula values a copy that the site has and one
that it lacks, so taking a model does not change its worth, and cannot be the reason to give it up again.
"""

import math
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from agent.features.demand.logic.environment import Environment, Label, Neighbor
from agent.features.demand.logic.estimates import WINDOWS_S, DecayingSum, RecentMean, RequestRate
from agent.features.demand.logic.referred_demand import ReferredDemand
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import LABELS_MAX, ModelCounts, Referral

FORWARD_S: Final = 0.002
"""The least that forwarding costs beyond the round trip: an audit entry, and a second gateway."""
START_S: Final = 1.0
START_BYTES_PER_S: Final = 50e6
"""Assumed for a request that has to wait until a model is fetched and loaded."""
SAMPLES_MIN: Final = 10
"""Fewer requests prove neither a missed target nor a slow site."""
SLOWER_FACTOR: Final = 1.5
"""Run times differ with the requests, so a site counts as slower only beyond this."""
SLOWNESS_REMEMBERED_S: Final = 6 * 3600.0
TARGET_REMEMBERED_S: Final = 300.0
"""For so long after its last request, an application that missed its target still counts first."""
LABEL_REMEMBERED_S: Final = 300.0
"""For so long after its last request, a label keeps the only copy that may answer it from moving away."""
IN_USE_S: Final = 15.0
IN_USE_PER_S: Final = 1.0
"""A site outside of a label hears this rate if there was a request within ``IN_USE_S``, and otherwise 0."""
SHOWN_WINDOW_S: Final = 30.0
"""Of the rates that operators see."""
DAY_S: Final = 86_400.0
EVICTIONS_REMEMBERED_S: Final = 4 * 3600.0
BURSTY_EVICTIONS: Final = 2.5
"""A model that was lately evicted so often comes in bursts. Its long-term rate counts, so a pause does not evict it."""


class ReplicaBenefit(NamedTuple):
    """What a copy at this site does for the requests that it gets, or would get."""

    requests_per_s: float = 0.0
    saved_s_per_s: float = 0.0
    is_late: bool = False
    """Without it, an application misses its latency target."""
    is_last: bool = False
    """Without it, some requests have no site at all."""

    @property
    def saving_s(self) -> float:
        """What it saves one request."""
        return self.saved_s_per_s / self.requests_per_s if self.requests_per_s else 0.0


@dataclass(slots=True)
class Flow:
    """The requests for one model with one label."""

    own: RequestRate = field(default_factory=RequestRate)
    received: RequestRate = field(default_factory=RequestRate)
    runs_for_others: DecayingSum = field(default_factory=lambda: DecayingSum(SHOWN_WINDOW_S))
    """Only shown. Unlike a ``RequestRate`` it does not begin at its full height, so those of all sites add up."""
    referred: ReferredDemand = field(default_factory=ReferredDemand)
    run_s: RecentMean = field(default_factory=RecentMean)
    queue_s: RecentMean = field(default_factory=RecentMean)
    away_s: RecentMean = field(default_factory=RecentMean)
    overhead_s: RecentMean = field(default_factory=RecentMean)
    late_share: RecentMean = field(default_factory=RecentMean)
    """The share of late requests beyond what their targets allow."""
    ran_at: float = -math.inf
    target_at: float = -math.inf
    late_referral_at: float = -math.inf
    referred_on_at: float = -math.inf
    """When this site last referred them to another."""

    @property
    def seen_at(self) -> float:
        """The time of the last request or referral."""
        return max(self.own.counted_at, self.received.counted_at, self.referred.counted_at)

    def rates_per_s(self, now: float, *, is_long_term: bool) -> tuple[float, float]:
        """Return the rates of its own requests and of the received ones."""
        if is_long_term:
            return self.own.mean_per_s(WINDOWS_S[0], now), self.received.mean_per_s(WINDOWS_S[0], now)
        return self.own.per_s(now), self.received.per_s(now)

    def is_late(self, now: float) -> bool:
        """Whether its applications miss their targets when another site answers."""
        if now - self.target_at > TARGET_REMEMBERED_S:
            return False
        is_late_nearby = self.late_referral_at > self.referred.counted_at - TARGET_REMEMBERED_S
        return is_late_nearby or (self.late_share.samples >= SAMPLES_MIN and self.late_share.value > 0)

    def slowness_s(self, now: float) -> float:
        """How much longer this site takes for a request than others do."""
        if self.run_s.value <= SLOWER_FACTOR * self.away_s.value:
            return 0.0
        if min(self.run_s.samples, self.away_s.samples) < SAMPLES_MIN or now - self.ran_at > SLOWNESS_REMEMBERED_S:
            return 0.0
        return self.run_s.value - SLOWER_FACTOR * self.away_s.value


@dataclass(slots=True)
class ModelDemand:
    """All that is known of one model's requests."""

    flows: dict[Label, Flow] = field(default_factory=dict)
    used_at: float = -math.inf
    forwarded_bytes: DecayingSum = field(default_factory=lambda: DecayingSum(DAY_S))
    evictions: DecayingSum = field(default_factory=lambda: DecayingSum(EVICTIONS_REMEMBERED_S))
    credit_s: float = 0.0
    """What a copy would lately have saved beyond the price of its memory."""
    credited_at: float = -math.inf
    is_outbid: bool = False
    """Whether more useful models filled the memory when it was last credited."""

    def flow(self, label: Label) -> Flow:
        """Return a label's flow, which may be new."""
        if label not in self.flows:
            if len(self.flows) >= LABELS_MAX:
                del self.flows[min(self.flows, key=lambda known: self.flows[known].seen_at)]
            self.flows[label] = Flow()
        return self.flows[label]


class Demand:
    """The demand for each model."""

    def __init__(self, surroundings: Environment) -> None:
        self._surroundings = surroundings
        self.models: dict[str, ModelDemand] = {}
        self.span_s = 0.0
        """How often the gateway reports."""

    def of(self, model: str) -> ModelDemand:
        """Return a model's demand, which may be none yet."""
        if model not in self.models:
            self.models[model] = ModelDemand()
        return self.models[model]

    def count(self, counts: ModelCounts, span_s: float, now: float) -> None:
        """Take the gateway's counts."""
        demand = self.of(counts.model)
        if counts.runs or counts.is_running:
            demand.used_at = now
        if counts.own or counts.received:
            self.span_s = span_s
        flow = demand.flow(counts.label)
        if counts.own:
            flow.own.add(counts.own, span_s, now)
        if counts.received:
            flow.received.add(counts.received, span_s, now)
        if counts.runs:
            flow.ran_at = now
            flow.run_s.add(counts.run_s, counts.runs)
            flow.queue_s.add(counts.queue_s, counts.runs)
        if counts.runs_for_others:
            flow.runs_for_others.add(counts.runs_for_others, now)
        if counts.forwards:
            flow.away_s.add(counts.away_s, counts.forwards)
            flow.overhead_s.add(counts.overhead_s, counts.forwards)
            demand.forwarded_bytes.add(counts.forwarded_bytes, now)
        if counts.has_target:
            flow.target_at = now
            flow.late_share.add(counts.late - counts.late_allowed, counts.judged)

    def count_referral(self, sender: SiteId, referral: Referral, now: float) -> None:
        """Take the demand of a nearby site."""
        flow = self.of(referral.model).flow(referral.label)
        flow.referred.add(sender, referral, now)
        if referral.is_late:
            flow.late_referral_at = flow.target_at = now

    def note_given_up(self, model: str) -> None:
        """Other sites' requests go elsewhere from now on."""
        demand = self.of(model)
        demand.credit_s = 0.0
        for flow in demand.flows.values():
            flow.received = RequestRate()
            flow.queue_s = RecentMean()

    def list_sole_labels(self, model: str, now: float) -> tuple[Label, ...]:
        """See ``Claim.sole_for``."""
        surroundings = self._surroundings
        return tuple(
            label
            for label, flow in self.of(model).flows.items()
            if label
            and now - flow.seen_at < LABEL_REMEMBERED_S
            and surroundings.allows(label, surroundings.me)
            and surroundings.nearest_copy(model, label) is None
        )

    def saving_s(self, model: str, label: Label, now: float) -> float:
        """Return how much sooner this site answers a request than any other; negative if it is slower."""
        return self._saving_s(model, self.of(model).flow(label), self._surroundings.nearest_copy(model, label), now)

    def _saving_s(self, model: str, flow: Flow, nearest: Neighbor | None, now: float) -> float:
        if nearest is None:
            return START_S + self._surroundings.terms[model].file_bytes / START_BYTES_PER_S
        return nearest.rtt_s + max(flow.overhead_s.value, FORWARD_S) - flow.slowness_s(now)

    def worth(self, model: str, now: float, told_to: SiteId | None = None) -> ReplicaBenefit:
        """Value a copy at this site. With ``told_to``, leave out the figures that this other site may not hear."""
        surroundings = self._surroundings
        requests_per_s = saved_s_per_s = 0.0
        is_late = is_last = False
        demand = self.of(model)
        is_bursty = demand.evictions.at(now) >= BURSTY_EVICTIONS
        for label, flow in demand.flows.items():
            if not surroundings.allows(label, surroundings.me):
                continue
            nearest = surroundings.nearest_copy(model, label)
            is_last |= nearest is None
            if told_to is not None and not surroundings.allows(label, told_to):
                if now - flow.seen_at < IN_USE_S:
                    requests_per_s += IN_USE_PER_S
                    saved_s_per_s += IN_USE_PER_S * (START_S if nearest is None else nearest.rtt_s + FORWARD_S)
                continue
            saving_s = self._saving_s(model, flow, nearest, now)
            own_per_s, received_per_s = flow.rates_per_s(now, is_long_term=is_bursty)
            referred_per_s, referred_s_per_s = flow.referred.total(now)
            # Once the copy is ready, the referred requests are among the received ones.
            expected_per_s = max(referred_per_s - received_per_s, 0.0)
            requests_per_s += own_per_s + received_per_s + expected_per_s
            saved_s_per_s += (own_per_s + received_per_s) * saving_s
            if expected_per_s:
                saved_s_per_s += expected_per_s * (referred_s_per_s / referred_per_s - flow.slowness_s(now))
            is_late |= flow.is_late(now)
        return ReplicaBenefit(requests_per_s, saved_s_per_s, is_late, is_last)
