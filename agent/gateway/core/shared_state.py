"""The gateway's state: the latest view of the cluster, the model workers, the request queue and the metrics.

The control process sends changes of the view. The gateway decides by what it has, also while the control process is
busy.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Collection, Hashable, Mapping
from dataclasses import replace
from functools import partial
from itertools import islice
from random import Random
from typing import Any, Protocol

from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.feature_registry import load_part
from agent.drivers.telemetry.event_loop_lag import EventLoopLag
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.errors import Unreachable
from agent.foundation.ids import SiteId
from agent.gateway.core.attempt_health import AttemptHealth
from agent.gateway.core.code_worker_pool import CodeModels
from agent.gateway.core.dead_peer_cancellation import PeerFailures
from agent.gateway.core.demand_observer import DemandObserver
from agent.gateway.core.limit_stage import LimitStage
from agent.gateway.core.metrics import GatewayMetrics, QueueMetrics, VersionCounts
from agent.gateway.core.request_reports import RequestReports
from agent.gateway.core.request_spans import RequestSpans
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.core.usage_observer import UsageObserver
from agent.gateway.core.worker_link import WorkerLink
from agent.logic.audit.refusals import Refusals
from agent.logic.routing.decisions.attempt_log import Awaited
from agent.logic.routing.retry_budget import new_hedge_budget, new_retry_budget
from agent.logic.routing.router import Router
from agent.logic.routing.site_eligibility import Eligibility, RoutingRequest, evaluate_local
from agent.logic.routing.view import View
from agent.logic.serving.admission import Admission, QueueTooLong
from agent.logic.serving.crash_quarantine import CrashQuarantine
from agent.logic.serving.error_responses import deadline_exceeded, site_starting
from agent.logic.serving.fair_queue import RESERVED_PART
from agent.logic.serving.tenants import Tenants
from agent.logic.serving.token_authentication import SECRET_BYTES, TokenAuthenticator
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import (
    GOSSIPED_LOAD_SITES_MAX,
    KNOWN_MAX,
    KnownModel,
    LastTextRequest,
    LocalModel,
    PeerHealth,
    RemoteSite,
    ViewChange,
)
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.residency_matching import rules_digest

WAITING_MAX = 4096
"""Requests admitted at once, over HTTP and gRPC, of applications and members. Each holds a task and a
connection or stream, some 30 KB; ``BodyReader`` limits the memory for their bodies."""


class WaitingRequest(Protocol):
    """A request whose next step may depend on the view."""

    def advance(self) -> None:
        """Decide again."""


class SiteState:
    """State shared by everything in the gateway process."""

    def __init__(self, limits: GatewayLimits, rng: Random | None = None) -> None:  # noqa: PLR0915 - one line for each part
        self.limits = limits
        self.tenants = Tenants(os.urandom(SECRET_BYTES), limits.weights)
        self.admission = self._new_admission()
        """Admission control of the model workers; each model with code has its own."""
        self.retries = new_retry_budget()
        self.hedges = new_hedge_budget()
        self.held = Counter[Awaited]()
        self.under_way: Mapping[SiteId, int] = {}
        """These four as in ``routing.decisions.routing_context.RoutingContext``, which this class provides."""
        self.waiting_requests: set[WaitingRequest] = set()
        """Those that could get a further attempt. They decide again when a site is suspected."""
        self.held_requests: set[WaitingRequest] = set()
        """Those that have had to wait for a site or a version. They decide again whenever the view changes."""
        self.rejoins_until = 0.0
        """Until then, this restarted site may not have met the servers of a model again; monotonic seconds."""
        self.metrics = GatewayMetrics()
        self.version_counts: dict[bytes, VersionCounts] = {}
        """Runs of the models that this site is to serve, by key."""
        self.history = RequestReports(monotonic_s())
        self.usage = load_part(UsageObserver)()
        self.queue_metrics = QueueMetrics()
        self.batch_max: dict[str, int] = {}
        """``max_batch_size`` of models for which a load has set it."""
        self.shutdown = Shutdown()
        self.router = Router(rng or Random())  # noqa: S311 - a choice among equals
        self.site_latency, self.checks = self.router.latency, self.router.checks
        self.health = AttemptHealth(self.router)
        self.demand = load_part(DemandObserver)(self.router.view, monotonic_s())
        self.demand.on_verdict = partial(_wake, self.held_requests)
        self.quarantine = CrashQuarantine()
        self.peer_failures = PeerFailures()
        self.access: TokenAuthenticator | None = None
        """Checks tokens; None until the control process has sent them, which it does before the first view."""
        self.applications: Mapping[str, ApplicationEntry] = {}
        """The active entries by name. Each change replaces the whole mapping."""
        self.application_limits: LimitStage[Any] = load_part(LimitStage)()
        self.lag = EventLoopLag("atoll_loop_lag_seconds", "Delay of the gateway's event loop")
        self.workers: dict[int, WorkerLink] = {}
        self.movable: Mapping[bytes, bool] = {}
        """See ``MovableModels``."""
        self._holders_changed = asyncio.Event()
        self._quiet_worker: WorkerLink | None = None
        """The worker whose run was last allowed to use the idle cores."""
        self.code = CodeModels(self._new_admission)
        self.texts: dict[bytes, LastTextRequest] = {}
        """The last request to each language model, for ``atoll route explain``."""
        self.refusals = Refusals()
        self.spans: RequestSpans | None = None
        """None: the operator has named no collector."""
        self.rules_digest = b""
        """Digest of the view's jurisdictions, groups and policies, for audit entries."""
        self.audit_fault = ""
        """Why audit entries cannot be written, so that no request can be forwarded; empty if they can."""
        self.model_changes = 0
        """How often local or known models have changed."""
        self.routings: dict[Hashable, RoutingRequest] = {}
        """What ``headers.read_routing`` has found since the view or the applications last changed."""
        self._eligibilities: dict[bytes, tuple[RoutingRequest, bool, Eligibility]] = {}
        """For each model, the latest request since the view changed, whether a worker was up, and the result."""
        self._view: View | None = None
        """None until the first one is complete."""
        self._has_started = False
        """True once the site was ready. It then stays ready while a new model loads: other sites can answer."""

    def _new_admission(self) -> Admission:
        limits = self.limits
        return Admission(queue_max_s=limits.queue_max_s, waiting_max=WAITING_MAX, tenants=self.tenants)

    def set_limits(self, limits: GatewayLimits) -> None:
        """Use these limits for further requests; only their live fields may have changed."""
        self.limits = limits
        self.tenants.shares = dict(limits.weights)
        self._update_queues()

    def set_applications(self, access: TokenAuthenticator, entries: Mapping[str, ApplicationEntry]) -> None:
        """Use these tokens and entries for further requests."""
        self.access = access
        self.applications = entries
        self.routings.clear()
        self.tenants.set_applications(access.list_tokens(), entries)
        self._update_queues()

    def _update_queues(self) -> None:
        for admission in (self.admission, *(pool.admission for pool in self.code.own_pools.values())):
            admission.queue_max_s = self.limits.queue_max_s
            admission.follow_tenants()

    @property
    def has_view(self) -> bool:
        """Whether a view has arrived."""
        return self._view is not None

    @property
    def is_settled(self) -> bool:
        """Whether each model of this site is ready, or will not be soon."""
        return self._view is not None and not any(model.is_about_to_be_ready for model in self._view.local.values())

    @property
    def view(self) -> View:
        """The latest view.

        Raises:
            Busy: none has arrived yet.
        """
        if self._view is None:
            raise site_starting()
        return self._view

    def apply(self, change: ViewChange) -> None:
        """Take a change of the view."""
        view = self.router.view
        rules = view.vocabulary, view.groups, view.policies
        self.routings.clear()
        self._eligibilities.clear()
        self.router.apply(change, monotonic_s())
        self.peer_failures.follow(view.sites)
        for model in change.local:
            self.admission.seed(model.key, model.service_us)
            if model.key not in self.version_counts:
                self.version_counts[model.key] = VersionCounts()
        for key in change.local_gone:
            self.version_counts.pop(key, None)
            self.health.detection.forget((view.site, key))
        if change.local_gone:
            self.admission.forget(set(view.local))
        if change.local or change.local_gone:
            self.code.follow(view.local)
        self.model_changes += any((change.local, change.local_gone, change.known, change.known_gone))
        if self._view is None and change.has_more:
            return
        if self._view is None or rules != (view.vocabulary, view.groups, view.policies):
            self.rules_digest = rules_digest(view.vocabulary, view.groups, view.policies)
        self._view = view
        self._has_started = self._has_started or _can_start(view)
        _wake(self.held_requests)
        if any(remote.status != "alive" for remote in change.sites):
            _wake(self.waiting_requests)

    @property
    def is_stopping(self) -> bool:
        """Whether the site has been told to stop."""
        return self.shutdown.is_begun

    @property
    def request_bytes_max(self) -> int:
        """The largest body that this site accepts."""
        return self.limits.request_bytes_max

    def local(self, key: bytes) -> LocalModel | None:
        """Return a model that this site is to serve; None for others."""
        return self.router.view.local.get(key)

    def peers_known(self, now_s: float) -> tuple[PeerHealth, ...]:
        """Return the sites that failed requests or health checks of this one."""
        found = {peer.site: peer for peer in self.site_latency.peers_known(now_s)}
        for site, obstacle in islice(self.checks.findings().items(), KNOWN_MAX):
            peer = found.pop(site, PeerHealth(site, "closed", 0.0))
            found[site] = replace(peer, obstacle=obstacle[:1000])
        return tuple(found.values())[-KNOWN_MAX:]

    def members_hosts(self) -> set[str]:
        """Return the addresses of all known sites."""
        return {remote.host for remote in self.router.view.sites.values()}

    def remote(self, site: SiteId) -> RemoteSite | None:
        """Return a site by its id; None if it is not a member."""
        return self.view.sites.get(site)

    # --- workers -----------------------------------------------------------------------------------
    def is_up(self, key: bytes) -> bool:
        """Whether there is a process that can run the model."""
        pool = self.code.pools.get(key)
        return (self.is_worker_up or key in self.movable) if pool is None else pool.is_up

    def eligibility(self, routing: RoutingRequest) -> Eligibility:
        """Return whether this site may answer the request, and its run time."""
        key = routing.model.key
        # A gateway that has just started is not connected to a language model's process yet.
        is_up = self.is_up(key) and (key in self.code.pools or not routing.model.kind.takes_text)
        known = self._eligibilities.get(key)
        if known is None or known[0] is not routing or known[1] != is_up:
            known = self._eligibilities[key] = routing, is_up, evaluate_local(self.view, routing, is_worker_up=is_up)
        return known[2]

    def predict_here(self, routing: RoutingRequest, local: Eligibility, size: int) -> tuple[Eligibility, float] | None:
        """Return this site with its run time for the request, and the wait here in milliseconds."""
        key = routing.model.key
        pool = self.code.pools.get(key) if routing.model.kind.passes_through else None
        if pool is not None and pool.awaits_measurement:
            return None  # a model server's speed is only assumed, and would stay so if its requests went elsewhere
        admission, runners = self.queue(key)
        wait_ms = admission.wait_s(runners) * 1000
        if (service_us := self.text_us(routing)) is not None:
            local = replace(local, service_us=service_us, wait_us=0)
        elif wait_ms:
            local = local.with_times(admission.service_us(key, size), 0, 0.0)
            if 0 < admission.in_flight < runners:  # a long request on another runner is no reason to leave
                wait_ms = min(wait_ms, local.service_us / 1000)
            if routing.text is None and (times := admission.run_times.get(key)) is not None:
                # This site's times show how those of sites that have not answered yet grow with size.
                self.router.run_times_reported(local.site, key, times.report, 1, monotonic_s())
        return local, wait_ms

    def queue(self, key: bytes) -> tuple[Admission, int]:
        """Return the admission control for a model, and how many of its requests run at once."""
        pool = self.code.pools.get(key)
        if pool is not None:
            return pool.admission, pool.runners
        runners = 0
        for link in self.workers.values():
            if link.is_up:  # a worker without the model helps only by running the other admitted requests
                runners += link.runners if key in link.models else min(link.runners, link.busy)
        return self.admission, runners or 1

    def take_demand(self) -> tuple[tuple[bytes, int, bool], ...]:
        """Return ``Traffic.demand``, and begin the next interval."""
        found = []
        for key, requests in self.admission.take_demand().items():
            holders = [link for link in self.workers.values() if key in link.models]
            found.append((key, requests, requests > 0 and sum(link.busy - link.runners for link in holders) > 0))
        for key, pool in self.code.own_pools.items():
            if by_model := pool.admission.take_demand():
                requests = sum(by_model.values())
                found.append((key, requests, requests >= max(2, pool.runners - pool.runners // RESERVED_PART)))
                found += [(adapter, count, False) for adapter, count in by_model.items() if adapter != key]
        return tuple(found)

    def has_own_queue(self, model: KnownModel | None) -> bool:
        """Whether the model's requests do not wait for those of others."""
        return model is not None and model.key in self.code.pools

    @property
    def answer_us(self) -> dict[bytes, int]:
        """Typical run times of this site's models, microseconds.

        In a small cluster, they include the wait of models with code.
        """
        times_us = self.admission.known_services(monotonic_s())
        for key, pool in self.code.own_pools.items():
            if (run_us := pool.run_us) is not None:
                times_us[key] = run_us + (pool.wait_us if self._is_wait_gossiped else 0)
        return times_us

    @property
    def own_waits_us(self) -> tuple[tuple[bytes, int], ...]:
        """The expected waits that ``answer_us`` leaves out, by model."""
        pools = {} if self._is_wait_gossiped else self.code.own_pools
        return tuple((key, pool.wait_us) for key, pool in pools.items() if pool.wait_us)

    @property
    def _is_wait_gossiped(self) -> bool:
        """Whether the current wait is announced by gossip, which is so only in a small cluster.

        In a large cluster, a momentary wait would stay in this site's record, and keep requests away for minutes.
        """
        return len(self.router.view.sites) < GOSSIPED_LOAD_SITES_MAX

    @property
    def token_times(self) -> dict[bytes, tuple[int, int]]:
        """Times of this site's language models for a token of the prompt and one of the answer, microseconds."""
        found = {}
        for key, pool in self.code.own_pools.items():
            if (times := pool.token_times) is not None:
                found[key] = max(1, round(times.prompt_us)), max(1, round(times.answer_us))
        return found

    def text_us(self, routing: RoutingRequest) -> int | None:
        """Return the expected run time here of a request to a language model; None for other models."""
        pool = self.code.pools.get(routing.model.key)
        times = None if pool is None else pool.token_times
        if routing.text is None or times is None:
            return None
        return routing.text.run_us(times, self.view.site)

    @property
    def is_worker_up(self) -> bool:
        """Whether any model worker can take requests."""
        for link in self.workers.values():  # noqa: SIM110 - for every request, and quicker than a generator
            if link.is_up:
                return True
        return False

    @property
    def runners(self) -> int:
        """How many requests all workers together run at once; at least 1."""
        count = 0
        for link in self.workers.values():
            if link.is_up:
                count += link.runners
        return count or 1

    @property
    def slots(self) -> int:
        """How many requests all workers together hold at once."""
        return sum(link.slots for link in self.workers.values() if link.is_up)

    def worker_for(self, key: bytes, avoided: Collection[int] = ()) -> tuple[WorkerLink, bool]:
        """Return the worker for an admitted request, and whether its run may use the idle cores.

        At a quiet site that is the first worker that has the model, so that no other needs a second session for it.
        Otherwise it is the least busy one. ``avoided``: the indexes of those that are used only if there is no other.

        Raises:
            Unreachable: there is no such worker.
        """
        best = None
        for link in self.workers.values():
            if link.is_up and key in link.models and link.index not in avoided:
                if best is None and self._is_quiet(link):
                    self._quiet_worker = link
                    return link, True
                if best is None or link.busy < best.busy:
                    best = link
        if best is not None:
            return best, False
        if avoided:
            return self.worker_for(key)
        if not self.is_worker_up:
            raise Unreachable("the model worker has stopped", why="it is being restarted")
        raise Unreachable("no model worker has the model now", why="it is being loaded again")

    def _is_quiet(self, first: WorkerLink) -> bool:
        """Whether the site would still count as quiet with one more run in the first worker."""
        if not (most := self.limits.quiet_runs):
            return False
        if (last := self._quiet_worker) is not first and last is not None and last.busy:
            return False  # the threads of two workers would compete for the cores
        if self.admission.in_flight <= most:
            return first.busy < first.runners
        # Those that wait use no core.
        return first.runners <= most and (len(self.workers) == 1 or self.runners <= most)

    def render_workers(self) -> str:
        """Return the gauges of each worker in the Prometheus text format."""
        gauges = (
            ("atoll_worker_busy", "Requests with the worker or waiting for it", lambda w: w.busy),
            ("atoll_worker_slots", "Requests it can hold", lambda w: w.slots),
            ("atoll_worker_models", "Models it can answer for", lambda w: len(w.models)),
        )
        links = {f'worker="{index}"': link for index, link in sorted(self.workers.items()) if link.is_up}
        return "".join(
            metric_family(name, "gauge", text, {labels: value(link) for labels, link in links.items()})
            for name, text, value in gauges
        )

    def hold(
        self, index: int, models: frozenset[bytes], server_group: str = "", places: int = 0, slots: int | None = None
    ) -> None:
        """Set the models that a worker has loaded; the rest as in ``WorkerHolds``."""
        if index in self.code:
            self.code.hold(index, models, server_group, places, slots)
            self.code.follow(self.router.view.local)
        elif (link := self.workers.get(index)) is not None:
            link.models = set(models)
            self._wake_waiting()

    def change_hold(self, index: int, model: bytes, *, is_held: bool) -> None:
        """Add a model to those of a shared worker, or remove one."""
        if (link := self.workers.get(index)) is not None:
            (link.models.add if is_held else link.models.discard)(model)
            self._wake_waiting()

    def set_movable(self, models: Mapping[bytes, bool]) -> None:
        """Take ``MovableModels``."""
        self.movable = models
        self.code.set_movable({key for key, is_dedicated in models.items() if is_dedicated})
        self.code.follow(self.router.view.local)
        self._wake_waiting()

    def _wake_waiting(self) -> None:
        self._holders_changed.set()
        self._holders_changed = asyncio.Event()

    async def wait_for_holders(self, deadline: float, *, is_patient: bool) -> None:
        """Wait until the workers have other models.

        Raises:
            QueueTooLong: without ``is_patient``, so that the request tries other sites first.
            DeadlineExceeded: nothing has changed in time.
        """
        if not is_patient:
            raise QueueTooLong("no model worker has the model now", why="it is being loaded again")
        changed = self._holders_changed
        try:
            async with asyncio.timeout(deadline - monotonic_s()):
                await changed.wait()
        except TimeoutError:
            raise deadline_exceeded() from None

    def attach(self, link: WorkerLink) -> None:
        """Use a new worker, in place of a former one with the same index."""
        self.detach(link.index)
        self.workers = dict(sorted({**self.workers, link.index: link}.items()))

    def detach(self, index: int, *, is_blameless: bool = False) -> None:
        """Fail the requests of a worker that has ended; ``is_blameless`` if they did not cause that."""
        self.health.forget_worker(index)
        if index in self.code:
            self.code.detach(index, is_blameless=is_blameless)
        elif (link := self.workers.pop(index, None)) is not None:
            link.close()
            link.set_cause(is_blameless=is_blameless)

    # --- readiness ---------------------------------------------------------------------------------
    @property
    def why_not_ready(self) -> str:  # noqa: PLR0911 - one return a cause
        """Why this site accepts no requests; empty if it does."""
        if self.shutdown.is_begun:
            return "the site is stopping"
        if self._view is None:
            return "the site is starting"
        if self._view.is_draining:
            return "the site is draining"
        if self.applications and self.usage.is_retired:
            return "the site is retired"
        if self._view.refuses_all:
            return self._view.throttled_because
        if self._view.local and not self.is_worker_up:
            return "the model worker is restarting"
        if not self._has_started:
            return "no model is ready"
        return "" if self._view.local else self.audit_fault


def _wake(requests: set[WaitingRequest]) -> None:
    for request in tuple(requests):
        request.advance()


def _can_start(view: View) -> bool:
    """Whether a model is ready here, or there is no model to wait for.

    Upstream models are not waited for: a model server beside the site may stay down for long, and other sites can
    answer.
    """
    known = map(view.known.get, view.local)
    is_loading = any(model is None or not model.name_at_upstream for model in known)
    return not is_loading or any(model.is_ready for model in view.local.values())
