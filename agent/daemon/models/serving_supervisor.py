"""Runs the gateway and the workers of models, and exchanges messages with the gateway."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol, assert_never

from agent.daemon.core.gateway_connections import GatewayConnections
from agent.daemon.models.application_tokens import Admitted
from agent.daemon.models.idempotency_key_store import IdempotencyKeys
from agent.daemon.models.recent_requests import RecentModelRequests
from agent.daemon.models.view_sending import ViewSender
from agent.daemon.models.worker_plan import WorkerPlan
from agent.daemon.models.workers import Workers
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.processes.child_process import Callbacks, ChildProcess
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import AtollError, Busy
from agent.foundation.ids import Digest, SiteId
from agent.logic.audit.hash_chain import Decision, Head
from agent.logic.audit.refusals import RefusedRequests, decision_about
from agent.logic.audit.write_ahead_journal_format import JournalEntry, decision_of, decode_all
from agent.logic.audit.write_probe import probe_decision
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.federation.state.events import Label
from agent.logic.membership.events import ProbeRequested
from agent.logic.serving.error_responses import status_of
from agent.logic.serving.token_authentication import LOCAL, PAGE
from agent.logic.site.gateway_view_changes import ViewChanges
from agent.logic.site.site_events_and_effects import (
    BlobDamaged,
    GatewayViewInUse,
    LoadMeasured,
    LoadModel,
    SiteEvent,
    UnloadModel,
)
from agent.wire import gateway_control_messages, worker_messages
from agent.wire.gateway_settings import GatewaySettings
from agent.wire.limit_messages import LimitReports
from agent.wire.live_settings import updated
from agent.wire.placement_messages import DemandCounted
from agent.wire.usage_records import UsageCounted, UsageReportAsked

GATEWAY_END_S = 3.0
"""Time for the gateway to end after its last response: clients read it, and ports close."""
CONFIRMATION_TIMEOUT_S = 2.0
"""A gateway that has not taken new tokens or sent its audit records by then hangs or is very busy."""

_log = logging.getLogger("atoll.processes")

Feed = Callable[[SiteEvent], None]


class AuditWriter(Protocol):
    """The methods used of ``agent.drivers.database.audit_log.AuditLog``."""

    def submit(self, decision: Decision, at_ms: int) -> "asyncio.Future[Head]":
        """Write the decision's entry; the future is done when it is on disk."""
        ...

    def note(self, outcome: Decision, at_ms: int) -> None:
        """Write how a decision ended, soon."""
        ...

    def record(self, records: list[tuple[int, JournalEntry]]) -> None:
        """Write decisions and outcomes that the journal has under these numbers, later."""
        ...

    async def recover(self) -> None:
        """Add the entries that only the journal has; ``OSError`` if it cannot be read."""
        ...


class ModelControl(Protocol):
    """Loads and unloads models; see ``agent.daemon.models.loading``."""

    def __call__(self, model: str, who: str, *, is_load: bool) -> Awaitable[None]:
        """Return when the model is ready or unloaded and the gateway knows it; ``AtollError`` if that fails."""
        ...


async def _not_yet(model: str, who: str, *, is_load: bool) -> None:  # noqa: ARG001 - as ``ModelControl``
    raise Busy("the site is starting", mend="try again later")


class GatewayProcess:
    """Supervises the gateway and the workers of models."""

    def __init__(
        self,
        *,
        settings: GatewaySettings,
        plan: WorkerPlan,
        blobs: BlobStore,
        audit: AuditWriter,
        once_keys: IdempotencyKeys,
        connections: GatewayConnections,
        changes: ViewChanges,
        applications: Callable[[], Admitted],
        feed: Feed,
        spawn: Callable[..., "asyncio.Task[object]"],
    ) -> None:
        """Start nothing yet.

        ``settings``: of the gateway; the caller keeps the sockets open that they name. ``plan``: of the workers.
        ``applications`` returns the tokens and entries that are valid now.
        """
        self._once_keys, self._connections = once_keys, connections
        connections.post = self._post
        connections.pid = lambda: self.gateway.pid
        connections.record = lambda decision: audit.note(decision, int(wall_s() * 1000))
        self._audit_log, self._feed, self._spawn = audit, feed, spawn
        self._applications = applications
        self._applications_sent: Admitted | None = None
        """The tokens that the gateway has; None until the first gateway starts."""
        self._last_call = 0
        self._confirmations: dict[int, asyncio.Future[bool]] = {}
        """Futures that are done when the gateway has carried out the call with that number."""
        self.control: ModelControl = _not_yet
        """Loads and unloads models for applications."""
        self.control_metrics: Callable[[], str] = str
        """Returns this process's metrics in the Prometheus text format."""
        self.gateway_ready = asyncio.Event()
        self.traffic: gateway_control_messages.Traffic | None = None
        self.model_requests = RecentModelRequests()
        self.on_requests: list[Callable[[gateway_control_messages.RequestsEnded], None]] = []
        """Called with each report of ended requests, to add them to the site's history."""
        self.on_usage: Callable[[UsageCounted | UsageReportAsked], None] = lambda _: None
        self.on_limit_reports: Callable[[LimitReports], None] = lambda _: None
        self.on_gateway_start: list[Callable[[], None]] = []
        """What these post reaches a new gateway after the applications, and before it can answer a request."""
        self._settings = settings
        self.gateway = ChildProcess(
            "gateway",
            "agent.gateway",
            gateway_control_messages.TO_GATEWAY.pack(settings),
            Callbacks(
                self._from_gateway,
                self._gateway_gone,
                self._gateway_started,
                gateway_control_messages.TO_GATEWAY.pack(worker_messages.LivenessCheck()),
                before_restart=self._recover_audit,
            ),
            descriptors=[fd for fd in (settings.http_fd, settings.grpc_fd) if fd is not None],
        )
        self.view = ViewSender(changes, self._send, spawn, self._post_changed_applications)
        self.workers = Workers(plan, blobs=blobs, to_gateway=self._post, feed=feed, spawn=spawn)
        self.workers.unloads.is_in_use = self._is_in_use
        self.workers.count_applications = lambda: len({token.name for token in applications()[0]} - {PAGE, LOCAL})

    def _is_in_use(self, key: bytes) -> bool:
        demand = () if self.traffic is None else self.traffic.demand
        return any(key == requested for requested, _, _ in demand) or self.workers.is_running(key)

    def _post(self, message: object, descriptors: Sequence[int] = ()) -> bool:
        return self.gateway.post(gateway_control_messages.TO_GATEWAY.pack(message), descriptors)

    async def _send(self, packed: bytes) -> bool:
        return await self.gateway.send(packed)

    # --- gateway ---------------------------------------------------------------------------------
    def _gateway_started(self) -> None:
        self._post_applications()
        for tell_gateway in self.on_gateway_start:
            tell_gateway()
        self.view.restart()
        self.workers.gateway_started()

    def _gateway_gone(self, _: str) -> None:
        self.gateway_ready.clear()
        self._connections.gateway_gone()
        for call in tuple(self._confirmations):
            self._confirm(call)  # the next gateway starts with the current tokens

    async def _recover_audit(self) -> None:
        """Take the entries whose messages were lost with the gateway, before the next one erases them."""
        try:
            await self._audit_log.recover()
        except OSError as error:
            _log.error("the audit log may lack the gateway's last requests, as its journal cannot be read: %s", error)

    def _from_gateway(self, data: bytes) -> None:  # noqa: C901, PLR0912, PLR0915 - one case a message
        message = gateway_control_messages.FROM_GATEWAY.unpack(data)
        match message:
            case gateway_control_messages.GatewayReady():
                pass  # its ports are open, but it is ready only with its first view
            case gateway_control_messages.DialAsked():
                self._spawn(self._dial(message))
            case gateway_control_messages.RelayEnded():
                self._connections.relay_ended(message)
            case gateway_control_messages.RelayProbeRequest():
                self._feed(ProbeRequested(message.site))
            case gateway_control_messages.WorkerStuck():
                self.workers.stuck(message.index)
            case gateway_control_messages.ApplicationsTaken() | gateway_control_messages.AuditRecordsRequest():
                self._confirm(message.call)
            case worker_messages.Pong():
                pass  # ``ChildProcess`` has noted it
            case gateway_control_messages.AuditForward() | gateway_control_messages.AuditBlob():
                self._audit(message.call, decision_of(message))
            case gateway_control_messages.AuditProbe():
                self._audit(0, probe_decision(message.site))
            case gateway_control_messages.AuditOutcome():
                self._audit_log.note(decision_of(message), int(wall_s() * 1000))
            case gateway_control_messages.AuditRecords():
                self._audit_log.record(decode_all(message.records))
            case gateway_control_messages.AuditRefusal():
                refusal = RefusedRequests(message.subject, message.who, message.why, message.count)
                decision = decision_about(refusal, message.site)
                self._audit_log.note(decision, int(wall_s() * 1000))
            case gateway_control_messages.ClaimKey():
                self._spawn(self._claim(message))
            case gateway_control_messages.BlobUnreadable():
                self._feed(BlobDamaged(Digest(message.blob)))
            case gateway_control_messages.ReleaseKey():
                self._spawn(self._release(message.key))
            case gateway_control_messages.MetricsAsked():
                self._post(gateway_control_messages.ControlMetrics(self.control_metrics()))
            case gateway_control_messages.RepositoryAsked():
                self._spawn(self._repository(message))
            case gateway_control_messages.ViewInUse():
                self._feed(GatewayViewInUse(frozenset(message.models), message.is_draining))
                self.gateway_ready.set()  # it has read the tokens too, which precede the first view
            case gateway_control_messages.ModelsUsed():
                counts = {entry.key: _counts(entry) for entry in message.counted}
                self.model_requests.note(counts, monotonic_s())
            case gateway_control_messages.RequestsEnded():
                for listener in self.on_requests:
                    listener(message)
            case DemandCounted():
                self._feed(message)
            case LimitReports():
                self.on_limit_reports(message)
            case UsageCounted() | UsageReportAsked():
                self.on_usage(message)
            case gateway_control_messages.Traffic():
                self._take_traffic(message)
            case _:
                assert_never(message)

    def _take_traffic(self, traffic: gateway_control_messages.Traffic) -> None:
        """Pass the gateway's measurements on to the placer and the site's machine."""
        self.traffic = traffic
        self.workers.placer.take_traffic(traffic)
        load = traffic.in_flight / traffic.slots if traffic.slots else 0.0
        counts = {counted.key: _counts(counted) for counted in traffic.counted}
        token_times = {key: (prompt, answer) for key, prompt, answer in traffic.token_times}
        failing = frozenset((model.site, model.key) for model in traffic.failing if not model.is_one_worker)
        failing_check = frozenset((model.site, model.key) for model in traffic.failing if model.fails_check)
        self._feed(LoadMeasured(load, dict(traffic.service), counts, token_times, failing, failing_check))

    async def _dial(self, message: gateway_control_messages.DialAsked) -> None:
        await self._connections.dial(message)
        self.view.changes.used(message.site)
        self.view.changed(message.site)

    def post(self, message: object) -> bool:
        """Send a feature's message to the gateway; return False if no gateway runs."""
        return self._post(message)

    def chained(self, journaled: int, error: str) -> None:
        """Tell the gateway that the audit chain has the journal's records up to ``journaled``, or why not."""
        self._post(gateway_control_messages.Chained(journaled, error[:1000]))

    def _audit(self, call: int, decision: Decision) -> None:
        """Write an entry that is not in the journal, and tell the gateway; by callbacks, as a request waits for it."""

        def reply(error: BaseException | None) -> None:
            if error is not None and not isinstance(error, AtollError):
                raise error  # a defect: reaches the loop's exception handler, which stops the daemon
            text = f"the audit entry cannot be written: {error}"[:1000] if error else ""
            self._post(gateway_control_messages.Audited(call, text))

        try:
            written = self._audit_log.submit(decision, int(wall_s() * 1000))
        except AtollError as error:
            reply(error)
        else:
            written.add_done_callback(lambda done: reply(done.exception()))

    async def _claim(self, message: gateway_control_messages.ClaimKey) -> None:
        is_new, error = False, ""
        try:
            is_new = await self._once_keys.claim(message.key)
        except AtollError as fault:
            error = str(fault)
        self._post(gateway_control_messages.KeyClaimed(message.call, is_new, error[:1000]))

    async def _release(self, key: bytes) -> None:
        try:
            await self._once_keys.release(key)
        except AtollError as fault:
            _log.warning("an idempotency key stays claimed though nothing ran: %s", fault)

    async def _repository(self, message: gateway_control_messages.RepositoryAsked) -> None:
        status, error = 200, ""
        try:
            await self.control(message.model, message.who, is_load=message.is_load)
        except AtollError as fault:
            status, error = status_of(fault), str(fault)
        self._post(gateway_control_messages.RepositoryAnswered(message.call, status, error[:1000]))

    def label(self, effect: Label) -> None:
        """Send the residency label of one blob at once, as other sites may request the blob next."""
        self._post(gateway_control_messages.BlobLabel(effect.digest, effect.residency, effect.readers))
        # It may have changed while this waited for the disk.
        self.view.changes.blob_changed(effect.digest)

    def view_changed(self, member: SiteId | None) -> None:
        """Send a change of the gateway's view soon."""
        self.view.changed(member)

    def certificate_renewed(self) -> None:
        """Have the gateway use the renewed certificate; a gateway that starts later reads it by itself."""
        self._post(gateway_control_messages.CertificateRenewed())

    async def tell_applications(self) -> bool:
        """Send the tokens that are valid now; return whether the gateway has confirmed that it uses them."""
        if not self._post_applications():
            # Without a gateway no request is admitted, and the next one starts with these tokens.
            return self.gateway.pid is None
        return await self._await_confirmation(self._last_call)

    async def collect_audit_records(self) -> None:
        """Return when the audit log has the entries that the gateway was keeping back to send them together."""
        self._last_call += 1
        if self._post(gateway_control_messages.AuditRecordsRequest(self._last_call)):
            await self._await_confirmation(self._last_call)

    async def _await_confirmation(self, call: int) -> bool:
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._confirmations[call] = confirmed
        try:
            async with asyncio.timeout(CONFIRMATION_TIMEOUT_S):
                return await confirmed
        except TimeoutError:
            return False
        finally:
            del self._confirmations[call]

    def _post_applications(self) -> bool:
        self._last_call += 1
        self._applications_sent = self._applications()
        tokens, entries, awaits_witnesses, elsewhere, exempts_local = self._applications_sent
        count = max(len(tokens), len(entries), len(elsewhere), 1)
        size = gateway_control_messages.TOKENS_AT_ONCE
        return all(
            self._post(
                gateway_control_messages.Applications(
                    self._last_call,
                    tokens[at : at + size],
                    at + size < count,
                    entries[at : at + size],
                    awaits_witnesses,
                    elsewhere[at : at + size],
                    exempts_local,
                )
            )
            for at in range(0, count, size)
        )

    def _confirm(self, call: int) -> None:
        if (waiter := self._confirmations.get(call)) is not None and not waiter.done():
            waiter.set_result(True)

    def _post_changed_applications(self) -> None:
        if self._applications_sent not in (None, self._applications()):
            self._post_applications()  # a catalog document has changed the tokens

    def model(self, effect: LoadModel | UnloadModel) -> None:
        """Load or unload a model version."""
        self.workers.model(effect)

    # --- life ------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start all processes, and restart them if they end before ``stop``."""
        self._spawn(self.gateway.run())
        self._spawn(self.view.refresh())
        self.workers.start()

    def configure(self, settings: GatewaySettings, plan: WorkerPlan) -> list[str]:
        """Apply the settings that can change while the processes run; return the names of the others that differ.

        Those keep their values until the site restarts, also in a process that is started later.
        """
        self._settings, refused = updated(self._settings, settings, "gateway")
        self.gateway.configure(gateway_control_messages.TO_GATEWAY.pack(self._settings))
        return refused + [f"workers.{name}" for name in self.workers.configure(plan)]

    async def complete(self, within_s: float, *, is_followed: bool = False) -> None:
        """Have the gateway answer its requests in progress, refuse new ones, and end. Workers continue.

        ``is_followed``: see ``StopServing``.
        """
        message = gateway_control_messages.StopServing(within_s, is_followed)
        if self._post(message):
            await self.gateway.finish(within_s + GATEWAY_END_S)

    async def stop(self) -> None:
        """End all processes."""
        self.view.stop()
        await asyncio.gather(self.gateway.stop(), self.workers.stop())


def _counts(one: gateway_control_messages.Counted) -> RequestCounts:
    return RequestCounts(one.requests, one.errors, one.times, one.invalid, one.asked, one.missed, one.shared_errors)
