"""The gateway's state: the latest view of the cluster, the model workers, the request queue and the metrics.

The control process sends complete views. The gateway decides by the latest one, also while the control process is busy.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

from agent.audit.refusals import Refusals
from agent.drivers.clock import monotonic_s
from agent.drivers.event_loop_lag import EventLoopLag
from agent.drivers.prometheus_format import metric_family
from agent.foundation.errors import Unreachable
from agent.foundation.ids import Digest, SiteId
from agent.gateway.code_worker_pool import CodeModels
from agent.gateway.dead_peer_cancellation import PeerFailures
from agent.gateway.metrics import GatewayMetrics, QueueMetrics, VersionCounts
from agent.gateway.request_spans import RequestSpans
from agent.gateway.shutdown import Shutdown
from agent.gateway.worker_link import WorkerLink
from agent.routing.health_check_schedule import HealthCheckSchedule
from agent.routing.site_eligibility import RoutingRequest
from agent.routing.site_selection import SiteLatency
from agent.serving.admission import Admission
from agent.serving.error_responses import site_starting
from agent.serving.token_authentication import TokenAuthenticator
from agent.wire.gateway_control_messages import (
    KNOWN_MAX,
    KnownModel,
    LocalModel,
    PeerKnown,
    RemoteSite,
    TextAsked,
    View,
)
from agent.wire.residency_matching import rules_digest

WAITING_MAX = 4096
"""Requests admitted at once, over HTTP and gRPC, of applications and members. Each holds a task and a
connection or stream, some 30 KB; ``BodyReader`` limits the memory for their bodies."""
KEYS_MAX = 10_000
"""Models that no site serves are cached, until the next view, only while the cache has fewer entries than this."""


@dataclass(frozen=True, slots=True)
class GatewayLimits:
    """Limits set by the operator."""

    request_bytes_max: int = 64 << 20
    """Largest body after decompression; Triton's default (``--http-max-input-size``)."""
    queue_max_s: float = 1.0
    """Longest predicted wait at this site; requests that would wait longer try other sites first."""
    deadline_max_s: float = 60.0
    """Time limit for requests that state none, and the longest that they may state."""
    text_max_s: float = 3600.0
    """Longest time for the whole answer of a language model."""
    weights: Mapping[str, int] = field(default_factory=dict)
    """Shares of the site by application; 1 for others."""
    is_token_required: bool = True
    """Whether requests of applications need a token."""
    server_name: str = "atoll"
    """The server's name in its metadata."""


class SiteState:
    """State shared by everything in the gateway process."""

    def __init__(self, limits: GatewayLimits) -> None:
        self.limits = limits
        new_admission = partial(
            Admission,
            queue_max_s=limits.queue_max_s, waiting_max=WAITING_MAX, weights=limits.weights,
        )  # fmt: skip
        self.admission = new_admission()
        """Admission control of the model workers; each model with code has its own."""
        self.metrics = GatewayMetrics()
        self.version_counts: dict[bytes, VersionCounts] = {}
        """Runs of the models that this site is to serve, by key."""
        self.queue_metrics = QueueMetrics()
        self.batch_max: dict[str, int] = {}
        """``max_batch_size`` of models for which a load has set it."""
        self.shutdown = Shutdown()
        self.site_latency = SiteLatency(Random())  # noqa: S311 - a choice among equals
        self.checks = HealthCheckSchedule(Random())  # noqa: S311 - spreads them
        self.peer_failures = PeerFailures()
        self.access: TokenAuthenticator | None = None
        """Checks tokens; None until the control process has sent them, which it does before the first view."""
        self.lag = EventLoopLag("atoll_loop_lag_seconds", "Delay of the gateway's event loop")
        self.workers: dict[int, WorkerLink] = {}
        self.code = CodeModels(new_admission)
        self.texts: dict[bytes, TextAsked] = {}
        """The last request to each language model, for ``atoll route explain``."""
        self.residency_of_blob: dict[Digest, tuple[str, ...]] = {}
        self.refusals = Refusals()
        self.spans: RequestSpans | None = None
        """None: the operator has named no collector."""
        self.rules_digest = b""
        """Digest of the view's jurisdictions, groups and policies, for audit entries."""
        self._view: View | None = None
        self._local: dict[bytes, LocalModel] = {}
        self._serving: dict[bytes, tuple[RemoteSite, ...]] = {}
        """Sites by model, only for models requested since the last view: 1,000 sites may serve 500 models each."""
        self._has_started = False
        """True once the site was ready. It then stays ready while a new model loads: other sites can answer."""

    @property
    def has_view(self) -> bool:
        """Whether a view has arrived."""
        return self._view is not None

    @property
    def is_settled(self) -> bool:
        """Whether each model of this site is ready, or will not be soon."""
        return self._view is not None and not any(
            one.is_about_to_be_ready for one in self._view.local
        )

    @property
    def view(self) -> View:
        """The latest view.

        Raises:
            Busy: none has arrived yet.
        """
        if self._view is None:
            raise site_starting()
        return self._view

    def replace_view(self, view: View) -> None:
        """Use ``view`` from now on."""
        self._view = view
        self._local = {model.key: model for model in view.local}
        # A model server beside the site may stay down for long, and other sites can answer.
        upstream = {model.key for model in view.known if model.name_at_upstream}
        loading = [model for model in view.local if model.key not in upstream]
        self._has_started |= not loading or any(model.is_ready for model in view.local)
        self.residency_of_blob = {label.manifest: label.residency for label in view.blobs}
        self.rules_digest = rules_digest(view.vocabulary, view.groups, view.policies)
        self._serving = {}
        self.checks.set_sites(view.sites, monotonic_s())
        self.peer_failures.follow(view.sites)
        for model in view.local:
            self.admission.seed(model.key, model.service_us)
        self.admission.forget(set(self._local))
        self.code.follow(self._local)
        self.version_counts = {
            key: self.version_counts.get(key) or VersionCounts() for key in self._local
        }

    def local(self, key: bytes) -> LocalModel | None:
        """Return a model that this site is to serve; None for others."""
        return self._local.get(key)

    def serving(self, key: bytes) -> tuple[RemoteSite, ...]:
        """Return the other sites that serve a model."""
        if (found := self._serving.get(key)) is None:
            sites = () if self._view is None else self._view.sites
            found = tuple(remote for remote in sites if remote.served(key) is not None)
            if found or len(self._serving) < KEYS_MAX:
                self._serving[key] = found
        return found

    def peers_known(self, now_s: float) -> tuple[PeerKnown, ...]:
        """Return the sites that failed requests or health checks of this one."""
        found = {peer.site: peer for peer in self.site_latency.peers_known(now_s)}
        for site, obstacle in self.checks.obstacles().items():
            peer = found.pop(site, PeerKnown(site, "closed", 0.0))
            found[site] = replace(peer, obstacle=obstacle[:1000])
        return tuple(found.values())[-KNOWN_MAX:]

    def members_hosts(self) -> set[str]:
        """Return the addresses of all known sites."""
        return set() if self._view is None else {remote.host for remote in self._view.sites}

    def remote(self, site: SiteId) -> RemoteSite | None:
        """Return a site by its id; None if it is not a member."""
        return next((remote for remote in self.view.sites if remote.site == site), None)

    # --- workers -----------------------------------------------------------------------------------
    def is_up(self, key: bytes) -> bool:
        """Whether there is a process that can run the model."""
        pool = self.code.pools.get(key)
        return self.is_worker_up if pool is None else pool.is_up

    def queue(self, key: bytes) -> tuple[Admission, int]:
        """Return the admission control for a model, and how many of its requests run at once."""
        pool = self.code.pools.get(key)
        return (self.admission, self.runners) if pool is None else (pool.admission, pool.runners)

    def has_own_queue(self, model: KnownModel | None) -> bool:
        """Whether the model's requests do not wait for those of others."""
        return model is not None and model.key in self.code.pools

    @property
    def answer_us(self) -> dict[bytes, int]:
        """Typical run times of this site's models, microseconds, for models with code including the expected wait."""
        times_us = self.admission.known_services()
        for key, pool in self.code.pools.items():
            if (time_us := pool.answer_us) is not None:
                times_us[key] = time_us
        return times_us

    @property
    def token_times(self) -> dict[bytes, tuple[int, int]]:
        """Times of this site's language models for a token of the prompt and one of the answer, microseconds."""
        found = {}
        for key, pool in self.code.pools.items():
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
        return any(link.is_up for link in self.workers.values())

    @property
    def runners(self) -> int:
        """How many requests all workers together run at once; at least 1."""
        return max(1, sum(link.runners for link in self.workers.values() if link.is_up))

    @property
    def slots(self) -> int:
        """How many requests all workers together hold at once."""
        return sum(link.slots for link in self.workers.values() if link.is_up)

    def worker_for(self, key: bytes, tried: Collection[int] = ()) -> WorkerLink:
        """Return the least busy worker that has the model loaded; ``tried``: indices of workers to leave out.

        Raises:
            Unreachable: there is no such worker.
        """
        if not self.is_worker_up:
            raise Unreachable("the model worker has stopped", why="it is being restarted")
        links = [
            link
            for link in self.workers.values()
            if link.is_up and key in link.models and link.index not in tried
        ]
        if not links:
            raise Unreachable("no model worker has the model now", why="it is being loaded again")
        return min(links, key=lambda link: link.busy)

    def render_workers(self) -> str:
        """Return the gauges of each worker in the Prometheus text format."""
        gauges = (
            ("atoll_worker_busy", "Requests with the worker or waiting for it", lambda w: w.busy),
            ("atoll_worker_slots", "Requests it can hold", lambda w: w.slots),
            ("atoll_worker_models", "Models it can answer for", lambda w: len(w.models)),
        )
        links = {
            f'worker="{index}"': link for index, link in sorted(self.workers.items()) if link.is_up
        }
        return "".join(
            metric_family(
                name, "gauge", text, {labels: value(link) for labels, link in links.items()}
            )
            for name, text, value in gauges
        )

    def hold(self, index: int, models: frozenset[bytes]) -> None:
        """Set the models that a worker has loaded."""
        if index in self.code:
            self.code.hold(index, models)
            self.code.follow(self._local)
        elif (link := self.workers.get(index)) is not None:
            link.models = models

    def attach(self, link: WorkerLink) -> None:
        """Use a new worker, in place of a former one with the same index."""
        self.detach(link.index)
        self.workers[link.index] = link

    def detach(self, index: int, *, is_blameless: bool = False) -> None:
        """Fail the requests of a worker that has ended; ``is_blameless`` if they did not cause that."""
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
        if self._view.refuses_all:
            return self._view.throttled_because
        if self._view.local and not self.is_worker_up:
            return "the model worker is restarting"
        if not self._has_started:
            return "no model is ready"
        return ""
