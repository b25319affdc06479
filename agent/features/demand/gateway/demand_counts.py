"""Counts the requests for models that follow demand, until the control process takes them."""

from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager
from typing import Final

from agent.features.demand.gateway.release_pace import ReleasePace
from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.gateway.core.demand_observer import DemandObserver
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.logic.routing.decisions.routing_context import Flow
from agent.logic.routing.policy_residency_labels import forwarded_label
from agent.logic.routing.site_eligibility import RESIDENCY_MAX, THROTTLED_S, RoutingRequest
from agent.logic.routing.view import View
from agent.logic.serving.request_endings import Ending
from agent.logic.serving.target_verdict import meets_target
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.placement_messages import (
    ONLY_HERE,
    ROWS_MAX,
    DemandCounted,
    HostFound,
    ModelCounts,
    NoHostFound,
    with_mark,
)

FLOWS_MAX: Final = 4096
"""Pairs of model and label that are counted in one second, or whose refusal is kept; callers may invent labels."""
REFUSED_S: Final = 1.0
"""What a request is taken to have lost if the other site had no room for it."""
CHECK_EVERY_S: Final = 5.0
"""A balancer checks every second, and each question to the sites costs calls."""


class DemandCounts(DemandObserver):
    """The counts since the last report, and the requests that wait for a copy."""

    def __init__(self, view: View, now: float) -> None:
        super().__init__(view, now)
        self._view = view
        self._release = ReleasePace()
        self._rows: dict[Flow, ModelCounts] = {}
        self._since = now
        self._checked: set[Flow] = set()
        self._checks_end_at = now
        self._throttled_until: dict[SiteId, float] = {}

    def flow_of(self, routing: RoutingRequest) -> Flow:
        """Return the flow of a request."""
        if routing.stays_here:
            return routing.model.name, ONLY_HERE
        try:
            label = forwarded_label(routing.residency, routing.bounds, self._view.groups)
        except Refused:
            label = ONLY_HERE
        return routing.model.name, tuple(sorted(label))[:RESIDENCY_MAX]

    def note_arrival(self, routing: RoutingRequest) -> None:
        """Count a request when it comes. At an overloaded copy, requests end far more slowly."""
        row = self._count(routing)
        if routing.hops:
            row.received += 1
        else:
            row.own += 1

    def note_request(self, outcome: RequestOutcome, entry: ApplicationEntry | None) -> None:
        """Count a request that has ended; ``entry``: that of its application."""
        routing = outcome.routing
        if routing is None or outcome.ending is Ending.INVALID:
            return
        if outcome.requested != routing.model.name:  # a fallback, or a model's call
            self.note_arrival(routing)
        row = self._count(routing)
        if entry is None or (has_met := meets_target(entry, outcome.ending, outcome.first_s, outcome.took_s)) is None:
            return
        row.has_target = True
        if not routing.hops and outcome.site != self._view.name:
            row.judged += 1
            row.late += not has_met
            row.late_allowed += 1 - entry.target_share

    def note_run(self, routing: RoutingRequest, outcome: RequestOutcome) -> None:
        """Count an answer of this site's workers."""
        row = self._count(routing)
        row.runs += 1
        row.runs_for_others += routing.hops > 0
        row.run_s += (outcome.ran.compute_us or outcome.ran.run_us) / 1e6
        row.queue_s += outcome.ran.queue_us / 1e6

    def note_forward(self, routing: RoutingRequest, outcome: RequestOutcome, remote: RemoteSite, size: int) -> None:
        """Count a forward of ``size`` bytes to another site."""
        if outcome.ending is Ending.OVERLOADED:
            away_s = overhead_s = REFUSED_S
        elif outcome.ending is Ending.ANSWERED:
            away_s = max(outcome.took_s - remote.rtt_ms / 1000, 0.0)
            # A text shares the model with others, and a stream lasts as long as its client takes to read it.
            is_comparable = outcome.compute_us and not (outcome.has_begun or routing.model.kind.takes_text)
            overhead_s = max(away_s - outcome.compute_us / 1e6, 0.0) if is_comparable else 0.0
        else:
            return
        row = self._count(routing)
        row.forwards += 1
        row.away_s += away_s
        row.overhead_s += overhead_s
        row.forwarded_bytes += size + outcome.answer_bytes
        row.is_awaited |= remote.is_draining  # it only answers until another site does

    def report(self, running: Iterable[bytes], now: float) -> None:
        """Post the counts. ``running``: the keys of the versions that workers have had since the last report."""
        for flow in self.waiting:
            self._row(flow).is_awaited = True
        by_model = {model: row for (model, _), row in self._rows.items()}
        for known in map(self._view.known.get, running):
            if known is not None and known.follows_demand:
                name = known.base_name or known.name
                (by_model.get(name) or self._row((name, ()))).is_running = True
        rows = tuple(self._rows.values())
        span_s = now - self._since
        self._rows = {}
        self._since = now
        for first in range(0, len(rows), ROWS_MAX):
            self.post(DemandCounted(span_s, rows[first : first + ROWS_MAX]))

    def begin_waiting(self, flow: Flow) -> None:
        """Count a request that waits for a copy. The first one is reported at once."""
        self.waiting[flow] += 1
        if self.waiting[flow] == 1:
            self.post(DemandCounted(0.0, (ModelCounts(*flow, is_awaited=True),)))

    def note_check(self, flow: Flow, now: float) -> None:
        """Have the sites asked, now and then, whether one could take a model."""
        if now >= self._checks_end_at:
            self._checked.clear()
            self._checks_end_at = now + CHECK_EVERY_S
        if flow not in self._checked and len(self._checked) < ROWS_MAX:
            self._checked.add(flow)
            self.post(DemandCounted(0.0, (ModelCounts(*flow, is_checked=True),)))

    def note_miss(self, flow: Flow) -> None:
        """A site that should have a copy has none, so the view is out of date."""
        self.post(DemandCounted(0.0, (ModelCounts(*flow, is_missed=True),)))

    def note_throttled(self, site: SiteId, now: float) -> None:
        """A site has said that it is too hot, or draws too much power, to answer others."""
        self._throttled_until[site] = now + THROTTLED_S

    def list_throttled(self, now: float) -> frozenset[SiteId]:
        """Return the sites that have lately said so."""
        if self._throttled_until:
            self._throttled_until = {site: until for site, until in self._throttled_until.items() if now < until}
        return frozenset(self._throttled_until)

    def end_waiting(self, flow: Flow) -> None:
        """The request waits no longer."""
        self.waiting[flow] -= 1
        if not self.waiting[flow]:
            del self.waiting[flow]

    def take_turn(self, model: str, wait_s_max: float) -> AbstractAsyncContextManager[None]:
        """See ``ReleasePace.turn``."""
        return self._release.turn(model, wait_s_max)

    def note_verdict(self, verdict: HostFound | NoHostFound, now: float) -> None:
        """Take the control process's word."""
        flow = verdict.model, verdict.label
        for known in (self.refusals, self.decided_at):
            if len(known) >= FLOWS_MAX:
                known.clear()
        if isinstance(verdict, HostFound):
            self.refusals.pop(flow, None)
        else:
            self.refusals[flow] = verdict, now
        if isinstance(verdict, HostFound) or verdict.is_final:
            self.decided_at[flow] = now
        self.on_verdict()

    def _count(self, routing: RoutingRequest) -> ModelCounts:
        """Return the row that counts a request; that of an adapter counts for its base model."""
        model, label = self.flow_of(routing)
        known = routing.model
        return self._row((known.base_name, with_mark(label, known.mark)) if known.mark else (model, label))

    def _row(self, flow: Flow) -> ModelCounts:
        row = self._rows.get(flow) or ModelCounts(*flow)
        if len(self._rows) < FLOWS_MAX:
            self._rows[flow] = row
        return row
