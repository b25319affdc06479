"""Drives the placement machines of a fleet in virtual time.

Calls, gossip, downloads and loads each take their own time. Requests come in steps: once in each, at a moment of its
own, a site gets a step's requests, and its machine hears the counts. With steps of up to ``DECIDE_EVERY_S`` a machine
is woken whenever it asks. With longer steps, which make days affordable, it is woken in between only while it searches,
fetches a model, or holds one that has too many copies.
"""

import heapq
import itertools
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, assert_never

from agent.features.demand.logic.environment import ScalingSpec
from agent.features.demand.logic.events import Answered, Called, Effect, Event, EvictReplica, LoadReplica, Respond, Send
from agent.features.demand.logic.machine import DECIDE_EVERY_S
from agent.features.demand.logic.replica_count import PROMISE_S
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.simulation.placement.gateways import Batch, Gateways
from agent.simulation.placement.gossip import Gossip
from agent.simulation.placement.site import SimulatedSite
from agent.simulation.placement.topology import SiteSpec, Topology
from agent.wire.placement_messages import HostFound, NoHostFound

GOSSIP_S: Final = 2.0
DEATH_NOTICED_S: Final = 8.0
CALL_TIMEOUT_S: Final = 3.0
LOAD_S: Final = 0.5
LOAD_BYTES_PER_S: Final = 500e6
RETRY_S: Final = 1.0
"""How often a gateway reports the requests that wait."""

Workload = Callable[[SiteSpec, int], Iterable[Batch]]
"""The requests that enter at a site in the step with this number."""


class Move(NamedTuple):
    """A site has taken a copy, or given one up."""

    at: float
    site_name: str
    effect: LoadReplica | EvictReplica


class PlacementWorld:
    """One run, which its arguments determine."""

    def __init__(
        self, specs: Sequence[SiteSpec], terms: Mapping[str, ScalingSpec], workload: Workload, step_s: float, seed: int
    ) -> None:
        self.now = 0.0
        self.terms = dict(terms)
        self.gossip = Gossip(Topology(specs))
        self.sites = {spec.site: SimulatedSite(spec, self.terms, self.gossip) for spec in specs}
        self.gateways = Gateways(self.sites, self.gossip, step_s)
        self.moves: list[Move] = []
        self.calls = 0
        self.loss_share = 0.0
        """The share of calls that is lost, and that of replies."""
        self.observers: list[Callable[[SimulatedSite, Effect], None]] = []
        """They see each effect after it is performed."""
        self._workload = workload
        self._step_s = step_s
        self._random = random.Random(seed)  # noqa: S311 - a run must repeat
        self._numbers = itertools.count()
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._open_calls: dict[int, tuple[SimulatedSite, Send]] = {}
        self._assign_coordinators()
        for site in self.sites.values():
            self._after(self._random.random() * step_s, partial(self._run_step, site, 0))

    def run_until(self, end: float) -> None:
        """Let time pass."""
        while self._agenda and self._agenda[0][0] < end:
            self.now, _, action = heapq.heappop(self._agenda)
            action()
        self.now = end

    # --- what happens to the fleet ---------------------------------------------------------------
    def deploy(self, model: str, terms: ScalingSpec) -> None:
        """Begin or change a deployment."""
        self.terms[model] = terms
        self._assign_coordinators()

    def end_deployment(self, model: str) -> None:
        """Remove a model from all sites, without telling their machines."""
        del self.terms[model]
        self._assign_coordinators()
        for site in self.sites.values():
            self._unload(site, model)

    def preload(self, site: SimulatedSite, model: str) -> None:
        """Give a site a copy that all have heard of."""
        site.ready.add(model)
        site.machine.adopt([model], self.now)
        self.gossip.note_copy(site.me, model, is_ready=True)

    def kill(self, site: SimulatedSite) -> None:
        """Stop a site for good."""
        site.is_alive = False
        site.ready.clear()
        site.arriving.clear()
        self._after(DEATH_NOTICED_S, partial(self.gossip.note_death, site.me))
        self._after(DEATH_NOTICED_S, self._assign_coordinators)

    def _assign_coordinators(self) -> None:
        for site in self.sites.values():
            site.coordinated_models = [model for model in self.terms if site.coordinator(model) == site.me]

    # --- the driver ------------------------------------------------------------------------------
    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._at(self.now + delay_s, action)

    def _at(self, moment: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (moment, next(self._numbers), action))

    def _feed(self, site: SimulatedSite, event: Event) -> None:
        if not site.is_alive:
            return
        for effect in site.machine.step(event, self.now):
            self._perform(site, effect)
            for observer in self.observers:
                observer(site, effect)
        if self._step_s <= DECIDE_EVERY_S:
            self._set_timer(site, site.machine.wake_at())
            return
        self._set_timer(site, site.machine.searches.wake_at())
        if site.arriving:  # its claim must not expire
            self._set_timer(site, self.now + PROMISE_S / 2)

    def _perform(self, site: SimulatedSite, effect: Effect) -> None:
        match effect:
            case Send():
                self.calls += 1
                self._after(site.spec.rtt_s(self.sites[effect.site].spec) / 2, partial(self._deliver, site, effect))
            case Respond():
                self._reply(site, effect)
            case LoadReplica():
                self.moves.append(Move(self.now, site.spec.name, effect))
                self._fetch(site, effect.model)
            case EvictReplica():
                self.moves.append(Move(self.now, site.spec.name, effect))
                self._unload(site, effect.model)
            case HostFound() | NoHostFound():
                pass  # the requests wait for their deadline, so that failing never lowers the latency
            case _:
                assert_never(effect)

    def _set_timer(self, site: SimulatedSite, moment: float) -> None:
        moment = max(moment, self.now)
        if moment < site.timer_at:
            site.timer_at = moment
            self._at(moment, partial(self._wake, site))

    def _wake(self, site: SimulatedSite) -> None:
        if site.timer_at == self.now:
            site.timer_at = NEVER
            self._feed(site, Woke())

    # --- requests --------------------------------------------------------------------------------
    def _run_step(self, site: SimulatedSite, number: int) -> None:
        if not site.is_alive:
            return
        was_waiting = site.me in self.gateways.waiting
        for batch in self._workload(site.spec, number):
            if batch.requests and batch.model in self.terms:
                self.gateways.enter(site, batch, self.now)
        self._feed(site, self.gateways.take_counts(site))
        self._set_timer(site, site.machine.wake_at())
        if not was_waiting and site.me in self.gateways.waiting:
            self._retry(site)
        self._after(self._step_s, partial(self._run_step, site, number + 1))

    def _retry(self, site: SimulatedSite) -> None:
        awaited = self.gateways.retry(site, self.now)
        if awaited.rows:
            self._feed(site, awaited)
            self._after(RETRY_S, partial(self._retry, site))

    # --- calls -----------------------------------------------------------------------------------
    def _deliver(self, caller: SimulatedSite, sent: Send) -> None:
        receiver = self.sites[sent.site]
        if not receiver.is_alive or self._random.random() < self.loss_share:
            self._after(CALL_TIMEOUT_S, partial(self._feed, caller, Answered(sent, None)))
            return
        call = next(self._numbers)
        self._open_calls[call] = caller, sent
        self._feed(receiver, Called(call, caller.me, sent.message))

    def _reply(self, site: SimulatedSite, response: Respond) -> None:
        caller, sent = self._open_calls.pop(response.call)
        if self._random.random() < self.loss_share:
            self._after(CALL_TIMEOUT_S, partial(self._feed, caller, Answered(sent, None)))
        else:
            self._after(site.spec.rtt_s(caller.spec) / 2, partial(self._feed, caller, Answered(sent, response.reply)))

    # --- copies ----------------------------------------------------------------------------------
    def _fetch(self, site: SimulatedSite, model: str) -> None:
        """A site downloads one model after the other."""
        file_bytes = self.terms[model].file_bytes
        site.link_free_at = max(site.link_free_at, self.now) + file_bytes / site.spec.download_bytes_per_s
        site.arriving[model] = site.link_free_at + LOAD_S + file_bytes / LOAD_BYTES_PER_S
        self._at(site.arriving[model], partial(self._finish_load, site, model))

    def _finish_load(self, site: SimulatedSite, model: str) -> None:
        if site.arriving.get(model) == self.now:
            del site.arriving[model]
            site.ready.add(model)
            self._after(GOSSIP_S, partial(self._announce, site, model))

    def _announce(self, site: SimulatedSite, model: str) -> None:
        self.gossip.note_copy(site.me, model, is_ready=True)
        self._wake_surplus_holders(model)

    def _wake_surplus_holders(self, model: str) -> None:
        """Otherwise a replaced copy would serve for the rest of a long step."""
        holders = self.gossip.holders[model]
        if model in self.terms and len(holders) > self.terms[model].replicas_max:
            for holder in sorted(holders):
                self._set_timer(self.sites[holder], self.sites[holder].machine.wake_at())
            self._after(2 * GOSSIP_S, partial(self._wake_surplus_holders, model))

    def _unload(self, site: SimulatedSite, model: str) -> None:
        site.arriving.pop(model, None)
        if model in site.ready:
            site.ready.remove(model)
            self._after(GOSSIP_S, partial(self.gossip.note_copy, site.me, model, is_ready=False))
