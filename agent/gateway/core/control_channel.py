"""Exchanges messages with the control process.

The gateway receives changes of the view and workers, and sends audit entries and counters.
"""

import asyncio
import contextlib
import gc
import logging
import os
import socket
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import TypeVar

from agent.drivers.database.audit_write_ahead_journal import AuditJournal
from agent.drivers.network.connection_pool import Dialed, Target
from agent.drivers.processes.blocking_channel import FRAME_BYTES_MAX
from agent.drivers.processes.process_channel import Channel
from agent.drivers.processes.shared_memory import SharedSlots
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.ticks import sleep_until_tick
from agent.foundation.errors import Busy, Malformed, Unreachable
from agent.foundation.ids import Digest, SiteId, short
from agent.foundation.read_only_dataclass import read_only
from agent.gateway.core.code_worker_pool import GRACE_S, CodeProcess
from agent.gateway.core.inference_dataclasses import InferenceResponse
from agent.gateway.core.model_to_model_connection import Call, CallsLink
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import WorkerLink
from agent.logic.audit.write_ahead_journal_format import JournalEntry, decision_of
from agent.logic.serving.error_responses import error_of, site_starting
from agent.logic.serving.token_authentication import TokenAuthenticator
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import (
    AUDIT_RECORDS_BYTES_MAX,
    FROM_GATEWAY,
    KNOWN_MAX,
    TO_GATEWAY,
    Adopt,
    Applications,
    ApplicationsTaken,
    AttachWorker,
    AuditBlob,
    Audited,
    AuditForward,
    AuditOutcome,
    AuditProbe,
    AuditRecords,
    AuditRecordsRequest,
    AuditRefusal,
    BlobLabel,
    BlobUnreadable,
    CertificateRenewed,
    Chained,
    ClaimKey,
    CloseRelayed,
    ControlMetrics,
    Counted,
    DetachWorker,
    DialAsked,
    DialEnded,
    GatewayReady,
    HoldChanged,
    KeyClaimed,
    KnownModel,
    MetricsAsked,
    ModelsUsed,
    MovableModels,
    RelayEnded,
    RelayProbeRequest,
    RelayStarted,
    ReleaseKey,
    RepositoryAnswered,
    RepositoryAsked,
    StopServing,
    Traffic,
    ViewChange,
    ViewInUse,
    WorkerHolds,
    WorkerStuck,
)
from agent.wire.gateway_settings import GatewaySettings
from agent.wire.limit_messages import CoordinatorUnreachable, Grants, LimitsResumed, ReportsRequest
from agent.wire.membership_records import Address
from agent.wire.placement_messages import DemandCounted, HostFound, NoHostFound
from agent.wire.usage_records import (
    REPORT_S_MAX,
    UsageCounted,
    UsageCountsRequest,
    UsageReportAsked,
    UsageReportMade,
    UsageSiteRevoked,
)
from agent.wire.worker_messages import LivenessCheck, Pong

AUDIT_TIMEOUT_S = 5.0
"""How long to wait for an audit entry or an idempotency key; a commit usually takes milliseconds."""
PROBE_EVERY_S = 1.0
"""A site that fails its health check gets no requests, whose entries would show that the disk works again."""
RECORDS_EVERY_S = 0.05
"""The journal's records go to the control process together, so that it wakes up once for all of them."""
TRAFFIC_EVERY_S = 1.0
BUSY_HISTORY_S = 2.0
"""A request that has ended is reported within this time, so that the web UI shows it soon."""
MODELS_EVERY_S = 10.0
"""The resolution of the plots on the page."""
METRICS_TIMEOUT_S = 0.25
"""How long ``/metrics`` waits for the metrics of the control process."""
FIRST_METRICS_TIMEOUT_S = 3.0
"""The same while there are no earlier ones, so that all would be missing. Prometheus waits 10 s."""
FROZEN_EVERY = 1000
"""Each time the view has grown by this many entries, they are hidden from the garbage collector.

The collector would stop the loop for tens of milliseconds to search a large view. Only growth counts, because cycles
among the objects that are alive at that moment are never freed.
"""
DISK_LATE = "this site's disk does not answer"
REASON_CHARS_MAX = 1000
REPOSITORY_TIMEOUT_S = 58.0
"""Longer than the control process waits for a model; clients give up after 60 s."""

_log = logging.getLogger(__name__)

T = TypeVar("T")
_Reply = RepositoryAnswered | KeyClaimed | UsageReportMade


@read_only
class _AuditWrite:
    """An audit entry that is being written."""

    written: asyncio.Future[None]
    what: str
    late_at: float
    """By the loop's clock."""


class ControlChannel:
    """The gateway's end of the channel."""

    def __init__(self, channel: Channel, state: SiteState, audit_journal: Path | None = None) -> None:
        """Set ``on_view`` to be called with each change of the view, after it is applied."""
        self._channel = channel
        self._state = state
        state.application_limits.post = lambda reports: channel.post(FROM_GATEWAY.pack(reports))
        state.demand.post = self._post_demand
        self._calls: dict[int, asyncio.Future[_Reply]] = {}
        """Replies that are awaited, by number of the call."""
        self._metrics_reply: asyncio.Future[str] | None = None
        self._last_metrics = ""
        self._first_metrics_due_at = 0.0
        self._reported_view: ViewInUse | None = None
        """What the control process knows of the view in use."""
        self._tokens: dict[int, tuple[TokenAuthenticator, dict[str, ApplicationEntry]]] = {}
        """The tokens of the call whose last message is still to come."""
        self._frozen_entries = 0
        self._number = 0
        self._entries: dict[int, _AuditWrite] = {}
        """Audit entries that are being written, by number of the call."""
        self._loop = asyncio.get_running_loop()
        self._late_timer: asyncio.TimerHandle | None = None
        self._probe_timer: asyncio.TimerHandle | None = None
        self._records_timer: asyncio.TimerHandle | None = None
        self._history_timer: asyncio.TimerHandle | None = None
        self._is_disk_late = False
        """Whether the last audit entry was not written in time."""
        self._journal = None if audit_journal is None else AuditJournal(audit_journal)
        self._is_journal_used = False
        """Whether entries go to the journal. The first entry, and the first after a fault, wait for the audit chain
        instead. This ensures that the chain has all records of an earlier run before the journal overwrites them."""
        self.on_view: Callable[[ViewChange], None] = lambda _: None
        self.answer_call: Callable[[Call], Awaitable[InferenceResponse]] = _no_calls
        """Answers the calls that the code of models makes to other models."""
        self.on_settings: Callable[[GatewaySettings], None] = lambda _: None
        """Called with settings that are sent again."""
        self.on_renewed: Callable[[], None] = lambda: None
        self.on_close_relayed: Callable[[], None] = lambda: None
        """Called when the identity folder has a renewed certificate."""
        self._dials: dict[int, asyncio.Future[Dialed]] = {}
        self.on_adopt: Callable[[socket.socket, Adopt], None] = lambda sock, _: sock.close()
        """Serves a connection of another site that has come to the control process."""
        self.on_relay: Callable[[RelayStarted, socket.socket, socket.socket], None] | None = None

    async def say_ready(self, http_port: int, data_port: int, grpc_port: int, metrics_port: int) -> None:
        """Report that all ports are open; the last two are 0 if there is none."""
        ready = GatewayReady(http_port, data_port, grpc_port, metrics_port)
        await self._channel.send(FROM_GATEWAY.pack(ready))

    def blob_unreadable(self, digest: Digest) -> None:
        """Have a damaged blob fetched again. If the message is lost, the next read reports the blob again."""
        with contextlib.suppress(Busy, Unreachable):
            self._channel.post(FROM_GATEWAY.pack(BlobUnreadable(digest)))

    def relay_ended(self, message: RelayEnded) -> None:
        """Report that a relayed connection is closed."""
        with contextlib.suppress(Busy, Unreachable):
            self._channel.post_later(FROM_GATEWAY.pack(message))

    def doubt(self, relay: SiteId) -> None:
        """Have a member probed now."""
        with contextlib.suppress(Busy, Unreachable):
            self._channel.post(FROM_GATEWAY.pack(RelayProbeRequest(relay)))

    async def dial(self, target: Target, _: Address) -> Dialed:
        """Have the site's dialer connect to a member; see ``connection_pool.Dial``."""
        assert target.site is not None, "the gateway calls only members"
        self._number += 1
        call = self._number
        dialed: asyncio.Future[Dialed] = asyncio.get_running_loop().create_future()
        self._dials[call] = dialed
        try:
            self._channel.post(FROM_GATEWAY.pack(DialAsked(call, target.site)))
            return await dialed
        except (Busy, Unreachable) as error:
            raise OSError(f"this site's control process does not answer: {error}") from None
        except asyncio.CancelledError:
            if dialed.done() and not dialed.cancelled() and dialed.exception() is None:
                dialed.result().close()
            raise
        finally:
            del self._dials[call]

    def _dial_ended(self, message: DialEnded, sockets: list[socket.socket]) -> None:
        waiting = self._dials.get(message.call)
        if waiting is None or waiting.done():
            for sock in sockets:
                sock.close()
        elif sockets:
            waiting.set_result(Dialed(sockets[0], message.name, message.relay))
        elif message.is_late:
            waiting.set_exception(TimeoutError())
        elif message.errno:
            kind = socket.gaierror if message.errno < 0 else OSError
            waiting.set_exception(kind(message.errno, message.error))
        else:
            waiting.set_exception(OSError(message.error))

    def close(self) -> None:
        """Close the channel and the audit journal."""
        self._report_records_or_retry()
        self._channel.close()
        if self._journal is not None:
            self._journal.close()

    async def serve(self) -> None:  # noqa: C901, PLR0912, PLR0915 - one case for each message
        """Handle messages until the control process ends."""
        state = self._state
        while (frame := await self._channel.receive()) is not None:
            data, descriptors = frame
            match message := TO_GATEWAY.unpack(data, FRAME_BYTES_MAX):
                case Chained():
                    if message.error:
                        self._is_journal_used = False
                        self._note_audit_fault(message.error)
                    elif self._journal is not None:
                        self._journal.chained(message.journaled)
                case AuditRecordsRequest():
                    with contextlib.suppress(Busy):  # the reader then goes on after its timeout
                        self._report_records()
                        self._channel.post(FROM_GATEWAY.pack(message))
                case Audited():
                    self._is_journal_used = not message.error
                    self._finish_entry(message.call, message.error)
                case DialEnded():
                    self._dial_ended(message, _sockets(descriptors))
                case Adopt():
                    self.on_adopt(_sockets(descriptors)[0], message)
                case RelayStarted():
                    assert self.on_relay is not None, "set before the first message"
                    near, far = _sockets(descriptors)
                    self.on_relay(message, near, far)
                case UsageSiteRevoked():
                    state.usage.is_shut_out = message.is_shut_out
                case UsageCountsRequest():
                    state.usage.is_closed |= message.closes
                    self._report_usage(message.call)
                case KeyClaimed() | RepositoryAnswered() | UsageReportMade():
                    _answer(self._calls.get(message.call), message)
                case ViewChange():
                    self._apply(message)
                    await asyncio.sleep(0)  # ``receive`` does not wait while frames are buffered
                case Applications():
                    await self._take_tokens(message)
                case Grants() | ReportsRequest() | LimitsResumed() | CoordinatorUnreachable():
                    state.application_limits.receive(message)
                case HostFound() | NoHostFound():
                    state.demand.note_verdict(message, monotonic_s())
                case LivenessCheck():
                    with contextlib.suppress(Busy):  # a control process that is behind pings again
                        await self._channel.send(FROM_GATEWAY.pack(Pong()))
                case CertificateRenewed():
                    self.on_renewed()
                case CloseRelayed():
                    self.on_close_relayed()
                case GatewaySettings():
                    self.on_settings(message)
                case StopServing():
                    state.shutdown.begin(message.within_s, is_followed=message.is_followed)
                case BlobLabel():
                    state.router.view.set_label(message)
                case AttachWorker():
                    self._attach(message, descriptors)
                case WorkerHolds():
                    state.hold(
                        message.index, frozenset(message.models), message.server_group, message.places, message.slots
                    )
                case HoldChanged():
                    state.change_hold(message.index, message.model, is_held=message.is_held)
                case MovableModels():
                    state.set_movable(dict(message.models))
                case DetachWorker():
                    state.metrics.workers_lost += message.index in state.workers
                    state.detach(message.index, is_blameless=message.is_blameless)
                case ControlMetrics():
                    self._last_metrics = message.text
                    _answer(self._metrics_reply, message.text)
                    self._metrics_reply = None
                case _:
                    raise AssertionError(f"the gateway does not handle {type(message).__name__}")

    async def _take_tokens(self, message: Applications) -> None:
        is_required = self._state.limits.is_token_required and not message.exempts_local
        access, entries = self._tokens.get(message.call) or (TokenAuthenticator(is_required=is_required), {})
        access.add(message.tokens)
        access.add_elsewhere(message.elsewhere)
        access.awaits_witnesses = message.awaits_witnesses
        entries.update((entry.name, entry) for entry in message.entries)
        self._tokens = {message.call: (access, entries)} if message.has_more else {}
        if message.has_more:
            await asyncio.sleep(0)
            return
        self._state.set_applications(access, entries)
        self._state.application_limits.set_entries(self._state.applications)
        with contextlib.suppress(Busy):  # a control process that is behind no longer waits
            await self._channel.send(FROM_GATEWAY.pack(ApplicationsTaken(message.call)))

    def _apply(self, change: ViewChange) -> None:
        state = self._state
        state.apply(change)
        state.usage.is_revoked = state.router.view.site in state.router.view.revoked
        state.usage.is_closed &= change.is_draining
        self.on_view(change)
        if not change.has_more:
            self._report_view()
        if (entries := len(state.router.view)) >= self._frozen_entries + FROZEN_EVERY:
            self._frozen_entries = entries
            gc.collect()
            gc.freeze()

    def _report_view(self) -> None:
        """Tell the control process which models the gateway now answers for, so that the site can announce them."""
        if not self._state.has_view:
            return
        view = self._state.view
        ready = tuple(model.key for model in view.local.values() if model.is_ready)
        used = ViewInUse(ready, view.is_draining)
        if used != self._reported_view:
            with contextlib.suppress(Busy, Unreachable):  # ``report`` tries again
                self._channel.post(FROM_GATEWAY.pack(used))
                self._reported_view = used

    def _attach(self, message: AttachWorker, descriptors: list[int]) -> None:
        if len(descriptors) != (4 if message.is_dedicated else 2):
            for descriptor in descriptors:
                os.close(descriptor)
            raise Malformed("a worker needs a doorbell and memory, and a dedicated one two of each")
        doorbell, slots = socket.socket(fileno=descriptors[0]), SharedSlots(descriptors[1])
        if not message.is_dedicated:
            self._state.attach(WorkerLink(message.index, doorbell, slots, joins_rings=True))
            return
        link = WorkerLink(message.index, doorbell, slots, GRACE_S)
        doorbell, slots = socket.socket(fileno=descriptors[2]), SharedSlots(descriptors[3])
        calls = CallsLink(doorbell, slots, message.residency, self.answer_call, stays_here=message.stays_here)
        self._state.code.attach(CodeProcess(link, calls, partial(self._stuck, message.index)))

    def _stuck(self, index: int) -> None:
        with contextlib.suppress(Unreachable):
            self._channel.post(FROM_GATEWAY.pack(WorkerStuck(index)))

    def forward(
        self,
        request_id: str,
        model: KnownModel,
        receiver: SiteId,
        label: tuple[str, ...],
        size: int,
        trace: str,
        relay: SiteId | None = None,
    ) -> "asyncio.Future[None]":
        """Begin to write the audit entry of a forward, and return a future that is done when it is on disk.

        The future fails with ``Busy`` if the entry cannot be written; the request must not leave then.
        """
        self._number += 1
        name, policy = f"{model.name}:{model.version}", self._state.rules_digest
        entry = AuditForward(self._number, request_id, name, receiver, label, size, trace, policy, self._name(relay))
        return self._write(entry, "the request")

    async def blob(
        self, digest: Digest, receiver: SiteId, label: tuple[str, ...], size: int, relay: SiteId | None = None
    ) -> None:
        """Return when the audit entry is on disk, before parts of a blob of ``size`` bytes go to a member.

        Raises:
            Busy: the entry could not be written, so the blob must not leave.
            Unreachable: the control process is gone.
        """
        self._number += 1
        entry = AuditBlob(self._number, digest, receiver, label, size, self._state.rules_digest, self._name(relay))
        await self._write(entry, f"blob {short(digest)}")

    def _name(self, relay: SiteId | None) -> str:
        if relay is None:
            return ""
        remote = self._state.remote(relay)
        return short(relay) if remote is None else remote.name

    def _write(self, message: AuditForward | AuditBlob, what: str) -> "asyncio.Future[None]":
        """Write an entry to the journal, or else have the control process write it; done when it is on disk.

        While the disk is late, only one entry waits for it; others are refused at once.
        """
        written: asyncio.Future[None] = self._loop.create_future()
        if self._is_disk_late and self._entries:
            _refuse(written, what, DISK_LATE)
            return written
        journal = self._journal if self._is_journal_used else None
        if journal is not None and journal.append(self._journal_entry(message), partial(self._journaled, message.call)):
            self._report_records_soon()
        else:
            self._report_records()  # the chain has the entries in their order
            self._channel.post(FROM_GATEWAY.pack(message))
        self._entries[message.call] = _AuditWrite(written, what, self._loop.time() + AUDIT_TIMEOUT_S)
        if self._late_timer is None:
            self._late_timer = self._loop.call_later(AUDIT_TIMEOUT_S, self._refuse_late_entries)
        return written

    def _refuse_late_entries(self) -> None:
        """One timer serves all entries, since they are due in their order."""
        self._late_timer, now = None, self._loop.time()
        for call, entry in list(self._entries.items()):
            if entry.late_at > now:
                self._late_timer = self._loop.call_at(entry.late_at, self._refuse_late_entries)
                return
            self._finish_entry(call, None)

    def _report_records_soon(self) -> None:
        if self._records_timer is None:
            self._records_timer = self._loop.call_later(RECORDS_EVERY_S, self._report_records_or_retry)

    def _report_records_or_retry(self) -> None:
        self._records_timer = None
        try:
            self._report_records()
        except Busy:
            self._report_records_soon()
        except Unreachable:
            pass  # the next control process reads the journal

    def _report_records(self) -> None:
        """Send the journal's new records for the audit chain. Those that cannot be sent stay for the next time."""
        unreported = [] if self._journal is None else self._journal.unreported
        while unreported:
            sizes = accumulate(map(len, unreported))
            count = bisect_right(list(sizes), AUDIT_RECORDS_BYTES_MAX)
            self._channel.post(FROM_GATEWAY.pack(AuditRecords(b"".join(unreported[:count]))))
            del unreported[:count]

    def _journal_entry(self, message: AuditForward | AuditBlob | AuditOutcome) -> JournalEntry:
        view = self._state.view
        return JournalEntry(int(wall_s() * 1000), decision_of(message, view.sites.get(message.receiver), view.groups))

    def _journaled(self, call: int, error: str) -> None:
        if error:
            self._is_journal_used = False
        self._finish_entry(call, error)

    def _finish_entry(self, call: int, error: str | None) -> None:
        """Finish an entry: ``error`` is empty if it is on disk, and None if it was not written in time."""
        if error is None:
            self._state.audit_fault = DISK_LATE  # until this entry's own result comes
        else:
            self._note_audit_fault(error)
        entry = self._entries.pop(call, None)
        if entry is None:
            return
        self._is_disk_late = error is None
        if entry.written.done():  # the request has ended
            return
        if error == "":
            entry.written.set_result(None)
        else:
            _refuse(entry.written, entry.what, error or DISK_LATE)

    def _note_audit_fault(self, error: str) -> None:
        self._state.audit_fault = error
        if error and self._probe_timer is None:
            self._probe_timer = self._loop.call_later(PROBE_EVERY_S, self._probe_audit_log)

    def _probe_audit_log(self) -> None:
        self._probe_timer = None
        try:
            if self._state.audit_fault and self._state.has_view:
                self._report_records()  # the chain has the entries in their order
                self._channel.post(FROM_GATEWAY.pack(AuditProbe(self._state.view.site)))
        except Busy:
            self._note_audit_fault(self._state.audit_fault)
        except Unreachable:
            pass  # the gateway ends with its control process

    def outcome(self, request_id: str, receiver: SiteId, label: tuple[str, ...], size: int, text: str) -> None:
        """Send the outcome of a forward for the audit log; nobody waits for it."""
        outcome = AuditOutcome(request_id, receiver, label, size, text)
        journal = self._journal if self._is_journal_used else None
        if journal is not None and journal.append_later(self._journal_entry(outcome)):
            self._report_records_soon()
            return
        try:
            self._report_records()
            self._channel.post_later(FROM_GATEWAY.pack(outcome))
        except (Busy, Unreachable) as error:
            _log.warning("the outcome of request %s is missing in the audit log: %s", request_id, error)

    async def repository(self, model: str, who: str, *, is_load: bool) -> None:
        """Load or unload a model here; return when it is done and the view shows it.

        Raises:
            AtollError: it failed; the text says why.
        """
        request = partial(RepositoryAsked, model=model, is_load=is_load, who=who)
        answer = await self._ask(request, REPOSITORY_TIMEOUT_S)
        if not isinstance(answer, RepositoryAnswered):
            raise Unreachable("the control process does not answer", why="it is busy, or its disk is slow")
        if answer.error:
            raise error_of(answer.status, answer.error)

    async def claim(self, key: bytes) -> bool:
        """Return when an idempotency key is on disk: True if it is new. ``Unreachable`` if it cannot be written."""
        answer = await self._ask(partial(ClaimKey, key=key), AUDIT_TIMEOUT_S)
        error = answer.error if isinstance(answer, KeyClaimed) else "it was not written in time"
        if error:
            raise Unreachable("the idempotency key cannot be stored", why=error)
        return isinstance(answer, KeyClaimed) and answer.is_new

    def release(self, key: bytes) -> None:
        """Allow an idempotency key to be claimed again, as its request did not run."""
        try:
            self._channel.post(FROM_GATEWAY.pack(ReleaseKey(key)))
        except (Busy, Unreachable) as error:
            _log.warning("an idempotency key stays claimed although its request did not run: %s", error)

    async def _ask(
        self, make: Callable[[int], RepositoryAsked | ClaimKey | UsageReportAsked], timeout_s: float
    ) -> _Reply | None:
        """Send the message that ``make`` returns for the number of the call; return the reply, or None if it is late.

        Raises:
            Busy: the control process is behind.
            Unreachable: it is gone.
        """
        self._number += 1
        call = self._number
        answered: asyncio.Future[_Reply] = asyncio.get_running_loop().create_future()
        self._calls[call] = answered
        try:
            await self._channel.send(FROM_GATEWAY.pack(make(call)))
            async with asyncio.timeout(timeout_s):
                return await answered
        except TimeoutError:
            return None
        finally:
            self._calls.pop(call, None)

    async def control_metrics(self) -> str:
        """Return the control process's metrics, or its last ones if it does not answer at once.

        Concurrent callers share one question to the control process.
        """
        reply = self._metrics_reply
        if reply is None:
            reply = self._metrics_reply = asyncio.get_running_loop().create_future()
            if not self._last_metrics:
                self._first_metrics_due_at = monotonic_s() + FIRST_METRICS_TIMEOUT_S
            with contextlib.suppress(Busy, Unreachable):
                self._channel.post(FROM_GATEWAY.pack(MetricsAsked()))
        first_s = 0.0 if self._last_metrics else self._first_metrics_due_at - monotonic_s()
        await asyncio.wait({reply}, timeout=max(METRICS_TIMEOUT_S, first_s))
        return self._last_metrics

    async def report(self) -> None:
        """Send the counters once a second if they have changed, until cancelled."""
        reported: Traffic | None = None
        while True:
            self._report_view()
            self._report_usage()
            traffic = self._traffic()
            self._state.demand.report((key for key, _, _ in traffic.demand), monotonic_s())
            if traffic != reported:
                with contextlib.suppress(Busy):  # a control process that is behind gets the next
                    await self._channel.send(FROM_GATEWAY.pack(traffic))
                    reported = traffic
            await sleep_until_tick(TRAFFIC_EVERY_S)

    def _post_demand(self, counted: DemandCounted) -> None:
        with contextlib.suppress(Busy, Unreachable):  # a lost second only delays a copy
            self._channel.post(FROM_GATEWAY.pack(counted))

    def _report_usage(self, call: int = 0) -> None:
        with contextlib.suppress(Busy, Unreachable):  # the counts stay for the next time
            self._state.usage.hand_over(lambda counted: self._channel.post(FROM_GATEWAY.pack(counted)))
            if call:
                usage = self._state.usage
                has_unreported = usage.is_closed and not self._state.application_limits.flush()
                self._channel.post(FROM_GATEWAY.pack(UsageCounted((), call, usage.under_way, has_unreported)))

    async def flush_usage(self) -> None:
        """Send the last usage, and return when it has left this process."""
        self._report_usage()
        with contextlib.suppress(Busy, Unreachable, TimeoutError):
            await asyncio.wait_for(self._channel.send(FROM_GATEWAY.pack(UsageCounted(()))), TRAFFIC_EVERY_S)

    async def ask_usage(self, query: dict[str, str]) -> UsageReportMade:
        """Return the fleet's report for these parameters, or raise ``Unreachable``."""
        answer = await self._ask(partial(UsageReportAsked, query=tuple(query.items())), REPORT_S_MAX + 1)
        if not isinstance(answer, UsageReportMade):
            raise Unreachable("the control process does not answer", why="it is busy, or its disk is slow")
        return answer

    async def report_models(self) -> None:
        """Send each model's request counts since the last report, and the refusals, until cancelled."""
        while True:
            await sleep_until_tick(MODELS_EVERY_S)
            used = self._counts_since_report()
            with contextlib.suppress(Busy):  # the control process is behind, and misses these
                while some := tuple(islice(used, KNOWN_MAX)):
                    await self._channel.send(FROM_GATEWAY.pack(ModelsUsed(some)))
                for refused in self._state.refusals.take(monotonic_s()):
                    site, why = self._state.view.site, refused.why[:REASON_CHARS_MAX]
                    refusal = AuditRefusal(site, refused.subject, refused.who, why, refused.count)
                    await self._channel.send(FROM_GATEWAY.pack(refusal))

    async def keep_reporting_history(self) -> None:
        """Send the requests for the site's history, until cancelled."""
        self._state.history.on_new_label = self.report_history
        self._state.history.on_first_request = self._report_history_soon
        while True:
            await sleep_until_tick(MODELS_EVERY_S)
            self.report_history()

    def _report_history_soon(self) -> None:
        self._history_timer = self._loop.call_later(BUSY_HISTORY_S, self.report_history)

    def report_history(self) -> None:
        """Report the requests since the last report.

        If a report is lost, the time that it covers is lost with it, so rates stay correct.
        """
        if self._history_timer is not None:
            self._history_timer.cancel()
        with contextlib.suppress(Busy, Unreachable):
            self._channel.post(FROM_GATEWAY.pack(self._state.history.take(monotonic_s())))

    def _counts_since_report(self) -> Iterator[Counted]:
        for key, counts in tuple(self._state.version_counts.items()):
            if (found := counts.take()).all:
                yield Counted(key, found.requests, found.errors, found.times, found.invalid)

    def _counts_for_rollouts(self) -> Iterator[Counted]:
        if not self._state.has_view:
            return
        for model in self._state.view.local.values():
            counts = self._state.version_counts.get(model.key)
            if model.is_counted and counts is not None:
                times = tuple(counts.times.counts)
                yield Counted(
                    model.key,
                    counts.requests,
                    counts.errors,
                    times,
                    counts.invalid,
                    counts.asked,
                    counts.missed,
                    counts.shared_errors,
                )

    def _traffic(self) -> Traffic:
        state = self._state
        metrics = state.metrics
        now_s = monotonic_s()
        return Traffic(
            requests=metrics.requests,
            errors=metrics.errors,
            forwarded=metrics.forwarded,
            received=metrics.received,
            in_flight=state.admission.in_flight,
            slots=state.slots,
            service=tuple(state.answer_us.items()),
            wait_us=round(state.admission.wait_s(state.runners) * 1e6),
            peers=state.peers_known(now_s),
            pairs=state.site_latency.pairs_known(now_s),
            in_flight_code=state.code.in_flight,
            own_queues=tuple(state.code.own_pools),
            counted=tuple(self._counts_for_rollouts())[:KNOWN_MAX],
            token_times=tuple((key, *times) for key, times in state.token_times.items()),
            texts=tuple(state.texts.values()),
            loads=state.site_latency.loads_known(now_s),
            own_waits=state.own_waits_us,
            demand=state.take_demand(),
            failing=state.health.failing(now_s),
            crashing=state.quarantine.list_crashing(now_s),
        )


def _sockets(descriptors: list[int]) -> list[socket.socket]:
    sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
    for sock in sockets:
        sock.setblocking(False)
    return sockets


async def _no_calls(_: Call) -> InferenceResponse:
    raise site_starting()


def _answer(waiter: "asyncio.Future[T] | None", answer: T) -> None:
    """Set the result, unless the caller has gone."""
    if waiter is not None and not waiter.done():
        waiter.set_result(answer)


def _refuse(written: "asyncio.Future[None]", what: str, why: str) -> None:
    written.set_exception(Busy(f"{what} may not leave without an audit entry", why=why))
    written.exception()  # the request may end for another reason before it waits for its entry
