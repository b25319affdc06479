"""Sends a request to one other site, and learns from it how fast and reliable the site is.

The audit entry is on disk before the first byte leaves. ``routing.decisions`` chooses the site.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from aiohttp.hdrs import RETRY_AFTER

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.network.connection_pool import PooledConnection
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.shielding import shield
from agent.foundation.errors import AtollError, NotFound, Unreachable, UsageError
from agent.foundation.ids import SiteId
from agent.foundation.link_limits import link_limit_s
from agent.gateway.core import forwarded_answer_framing
from agent.gateway.core.code_worker_pool import CodeEnded
from agent.gateway.core.fair_slots import add_count
from agent.gateway.core.forward_recorder import Audited, ForwardRecord
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece, drop_piece
from agent.gateway.core.load_reports import note_load, note_run
from agent.gateway.core.outcome_reports import OUTCOME_HEADER, read_report
from agent.gateway.core.peer_calls import (
    ACCEPT_HEADER,
    DEPTH_HEADER,
    FAILED_HEADER,
    HOPS_HEADER,
    ID_HEADER,
    IMPATIENT_HEADER,
    LOST_HEADER,
    MODEL_BUSY_HEADER,
    PRIORITY_HEADER,
    RESIDENCY_HEADER,
    SERVED_BY_HEADER,
    TENANT_HEADER,
    THROTTLED_HEADER,
    CertificateExpired,
    NoFreeConnection,
    PeerClient,
    PeerResponse,
)
from agent.gateway.core.request_outcomes import Declined, RequestOutcome
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.text_requests import TextAnswers, load_text_answers
from agent.logic.routing.decisions.attempt_log import Attempt, Forward, Reason
from agent.logic.routing.policy_residency_labels import forwarded_label
from agent.logic.routing.site_eligibility import Eligibility
from agent.logic.routing.site_selection import expected
from agent.logic.serving.error_responses import OK, UNAVAILABLE, DeadlineExceeded, RequestLost, error_message
from agent.logic.serving.fair_queue import Priority
from agent.logic.serving.request import HEADER_NAME, header_length
from agent.logic.serving.run_times import size_class
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.serving.trace_context import Trace
from agent.wire.gateway_control_messages import RemoteSite
from agent.wire.residency_matching import spelled_for

TRY_ELSEWHERE = frozenset({403, 404, 429, 502, 503})
"""Statuses of a site that may not answer, has lost the model or has no room."""
RETRY_DIGITS_MAX = 6
BUSY = frozenset({429, 503})
METADATA_TIMEOUT_S = 5.0
TRIALS_MAX = 4
"""Trial copies (``routing.remote_run_times``) that are under way at once; each keeps a body in memory."""


class ForwardDeclined(Declined):
    """The other site answered that it does not take the request."""

    def __init__(self, name: str, response: InferenceResponse, *, is_from_server: bool = False) -> None:
        """``name``: the site's name."""
        why = error_message(response.body)[:300]
        super().__init__(f"site {name} did not take the request", why=why, response=response)
        self.is_from_server = is_from_server
        """The response is a model server's own word that it is overloaded, which its client should get unchanged."""


class VersionGone(NotFound):
    """The site that was asked for a version's metadata does not have it any more."""


class SilentSite(DeadlineExceeded):
    """The site that was asked for a version's metadata has not answered in time, but another one still could."""


class _AuditBarrier:
    """Keeps a request here until its audit entry is on disk, and notes when it leaves."""

    def __init__(self, audited: Audited | None, on_open: Callable[[float], None], *, may_be_relayed: bool) -> None:
        """``on_open`` is called with the monotonic time.

        ``may_be_relayed``: the entry names the relay, so it must wait for the connection. Else it is begun at once.
        """
        self._audited, self._on_open, self._may_be_relayed = audited, on_open, may_be_relayed
        self.opened_at: float | None = None
        """Monotonic seconds; None while the request is here."""
        if audited is not None and not may_be_relayed:
            audited(None)

    async def await_entry(self, connection: PooledConnection | None) -> None:
        """See ``connection_pool.BEFORE_SENDING``; called again if a stale connection has to be replaced."""
        if self._audited is not None and (connection is not None or not self._may_be_relayed):
            # without the shield, it would be cancelled with the request, and its outcome not recorded
            await shield(self._audited(None if connection is None else connection.relay))
        if self.opened_at is None:
            self.opened_at = monotonic_s()
            self._on_open(self.opened_at)


@dataclass(slots=True)
class _Pieces:
    """Passes on the answers of one site that come before its last."""

    remote: RemoteSite
    unreported: TextAnswers | None
    outcome: RequestOutcome
    on_piece: OnPiece
    has_come: bool = False

    async def put(self, answer: PeerResponse) -> None:
        """Take an answer; returns when there is room for the next."""
        self.has_come = True
        piece = _response_of(self.remote, answer)
        if self.unreported is not None:
            piece = self.unreported.complete(piece)
        self.outcome.answered(piece)
        await self.on_piece(piece)


class Forwarding:
    """Sends requests to other sites."""

    def __init__(self, state: SiteState, peers: PeerClient, recorder: RequestRecorder) -> None:
        self._state = state
        self._peers = peers
        self._observers = recorder.forward_observers
        self._site_latency = state.site_latency
        self._under_way = dict[tuple[SiteId, bytes], int]()
        """Unanswered requests by site and model."""
        self._trials: set[asyncio.Task[None]] = set()

    async def send(
        self,
        request: InferenceRequest,
        attempt: Attempt,
        whole: RequestOutcome,
        log: Sequence[Attempt] = (),
        on_piece: OnPiece | None = None,
    ) -> InferenceResponse:
        """Write the audit entry, send the request to the attempt's site, and return its last answer.

        Args:
            request: the request.
            attempt: its target is a ``Forward``.
            whole: the outcome of the request.
            log: all attempts at the request so far.
            on_piece: gets all answers but the last, if there are several; None to accept only one.

        Raises:
            ForwardDeclined: the site does not take the request.
            Unreachable: it cannot be reached, or the connection broke.
            AtollError: no other site may get the request, or its time is up.
        """
        target, model = attempt.target, request.routing.model
        assert isinstance(target, Forward)
        remote = target.site.remote
        assert remote is not None
        if target.others and on_piece is None and len(log) == 1:
            self._start_trial(request, target.site)
        label = forwarded_label(request.routing.residency, request.routing.bounds, self._state.view.groups)
        unreported = load_text_answers()(request) if model.kind.takes_text else None
        record = ForwardRecord(self._observers, request, remote.site, label, attempt, whole)
        try:
            with record as outcome:
                headers = _headers(request, attempt, remote, label, outcome.trace)
                if on_piece is not None:
                    headers[ACCEPT_HEADER] = forwarded_answer_framing.CONTENT_TYPE
                answer = await self.call(
                    target.site,
                    model.key,
                    "POST",
                    f"/v2/models/{model.name}/versions/{model.version}/infer",
                    headers=headers,
                    body=bytes(request.body),  # a copy: a model's code could change the original
                    deadline=request.deadline,
                    may_repeat=request.idempotency_key is None,
                    audited=record.write_entry,
                    pieces=None if on_piece is None else _Pieces(remote, unreported, outcome, on_piece),
                    text_until=request.text_until,
                    is_long=model.kind.streams,
                )
                response = _response_of(remote, answer)
                if unreported is not None:
                    response = unreported.complete(response)
                outcome.answered(response)
                outcome.is_lost = LOST_HEADER in answer.headers
                outcome.is_from_model = SERVED_BY_HEADER in answer.headers
        except Unreachable as error:
            if isinstance(error, NotConnected) or request.idempotency_key is None:
                raise
            raise RequestLost(
                f"site {remote.name} has not answered",
                why="it may have run the request, whose idempotency key forbids a second time",
            ) from error
        if outcome.is_lost:  # the request may crash the next site's model too
            if answer.status != UNAVAILABLE:
                raise CodeEnded(error_message(answer.body))
            raise RequestLost(f"site {remote.name}: {error_message(answer.body)}")
        if response.status in TRY_ELSEWHERE and not (response.is_call_limited or attempt.has_sent):
            is_from_server = outcome.is_from_model and model.kind.passes_through and response.status in BUSY
            raise ForwardDeclined(remote.name, response, is_from_server=is_from_server)
        return response

    async def send_copy(self, site: Eligibility, request: InferenceRequest) -> None:
        """Have one site run a copy of a request for which no client waits; errors as for ``send``."""
        attempt = Attempt(Forward(site, request.is_patient), Reason.NEXT, monotonic_s())
        has_pieces = request.is_stream or request.wants_last_only
        await self.send(request, attempt, RequestOutcome(), on_piece=drop_piece if has_pieces else None)

    async def fetch_metadata(self, request: InferenceRequest, site: Eligibility) -> PeerResponse:
        """Ask one site for the metadata of the request's model.

        Raises:
            SilentSite: it has not answered within ``METADATA_TIMEOUT_S``.
            AtollError: it cannot be reached, or the request's time is up.
        """
        assert site.remote is not None
        model = request.routing.model
        path = f"/v2/models/{model.name}/versions/{model.version}"
        headers = {ID_HEADER: request.id, HOPS_HEADER: str(request.routing.hops + 1)}
        until = min(request.deadline, monotonic_s() + link_limit_s(METADATA_TIMEOUT_S, site.remote.link_s))
        try:
            return await self.call(site, model.key, "GET", path, headers=headers, body=None, deadline=until)
        except DeadlineExceeded as error:
            if until == request.deadline:
                raise
            if model.follows_demand:  # it may get a new replica
                raise Unreachable(error.what) from error
            raise SilentSite(error.what, why=error.why, mend=error.mend) from error

    def _start_trial(self, request: InferenceRequest, chosen: Eligibility) -> None:
        """Send a copy of the request to a site whose run time may be outdated, if that is due."""

        async def measure(site: Eligibility) -> None:
            with suppress(AtollError):
                await self.send_copy(site, request)

        if request.idempotency_key is not None or len(self._trials) >= TRIALS_MAX or self._state.shutdown.is_begun:
            return
        size = size_class(len(request.body), request.header)
        if site := self._state.router.trial_site(request.routing, size, chosen, self._peers.under_way, monotonic_s()):
            self._state.metrics.routing["trial copy"] += 1
            self._trials.add(task := asyncio.create_task(measure(site)))
            task.add_done_callback(self._trials.discard)

    async def call(
        self,
        candidate: Eligibility,
        key: bytes,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str],
        body: bytes | None,
        deadline: float,
        may_repeat: bool = True,
        audited: Audited | None = None,
        pieces: _Pieces | None = None,
        text_until: float = 0.0,
        is_long: bool = False,
    ) -> PeerResponse:
        """Call a site as ``PeerClient.call`` does, and learn from it how fast and reliable the site is.

        ``may_repeat``: the request may run twice, so it is sent again if the site has moved.
        ``audited`` writes the audit entry; no byte leaves before it is on disk.
        ``pieces`` gets all answers but the last, if there are several.
        ``text_until``: see ``InferenceRequest``.
        ``is_long``: the answer may take minutes.

        Raises:
            PeerGone: the site is dead.
            PeerMoved: it has another address.
        """
        assert candidate.remote is not None
        site_latency, site = self._site_latency, candidate.site
        checks, remote = self._state.checks, candidate.remote
        own = self._under_way.get((site, key), 0)
        expectation = expected(candidate, own)
        # The time for a text depends on what the model writes, and says little about the site.
        is_text = candidate.wait_us is not None
        gate = _AuditBarrier(audited, partial(site_latency.sent, site), may_be_relayed=remote.may_be_relayed)
        self._under_way[site, key] = own + 1
        run_times = self._state.router.run_times.get(key)
        long_end = None if run_times is None else run_times.sent(candidate, monotonic_s())
        try:
            with self._state.peer_failures.watch(remote, may_repeat=may_repeat):
                answer = await self._peers.call(
                    remote,
                    method,
                    path,
                    headers=headers,
                    body=body,
                    deadline=deadline,
                    may_repeat=may_repeat,
                    before_sending=gate.await_entry,
                    on_answer=None if pieces is None else pieces.put,
                    text_until=text_until,
                    is_long=is_long,
                )
        except (CertificateExpired, NoFreeConnection):
            raise  # this site's own certificate and limits say nothing about the other site
        except Unreachable as error:
            self._note_lost_connection(remote, error)
            raise
        except (DeadlineExceeded, asyncio.CancelledError) as error:
            if gate.opened_at is None or (pieces is not None and pieces.has_come):
                raise  # the request was not sent or is being answered, so this says nothing about the site
            now_s = monotonic_s()
            if isinstance(error, DeadlineExceeded):
                checks.connect_failed(remote, now_s)
            waited_ms = 0.0 if is_text else (now_s - gate.opened_at) * 1000
            if run_times is not None:
                run_times.abandoned(candidate, waited_ms, now_s)
            site_latency.timed_out(site, key, expectation, waited_ms, now_s)
            raise
        finally:
            if run_times is not None and long_end is not None:
                run_times.ended(site, long_end)
            add_count(self._under_way, (site, key), -1)
        assert gate.opened_at is not None, "an answer to a request that was not sent"
        now_s = monotonic_s()
        self._note_response(remote, key, answer, now_s)
        run_ms = note_run(self._state, candidate, key, answer)
        if answer.status == OK and method == "POST" and not (answer.is_cold or is_text):
            site_latency.answered(site, key, expectation, (now_s - gate.opened_at) * 1000, now_s, run_ms)
        return answer

    def _note_lost_connection(self, remote: RemoteSite, error: Unreachable) -> None:
        now_s = monotonic_s()
        if isinstance(error, NotConnected):
            self._site_latency.unreachable(remote.site, now_s)
        self._state.router.connection_failed(remote, now_s)

    def _note_response(self, remote: RemoteSite, key: bytes, answer: PeerResponse, now_s: float) -> None:
        """Note that a site answers, and record its load and Retry-After."""
        site = remote.site
        self._state.checks.reached(remote, now_s)
        self._site_latency.reached(site)
        note_load(self._state, site, answer, self._peers.under_way.get(site, 0), key)
        if THROTTLED_HEADER in answer.headers:
            self._state.demand.note_throttled(site, now_s)
        elif MODEL_BUSY_HEADER in answer.headers:
            return
        if answer.status not in BUSY or _response_of(remote, answer).is_call_limited:
            return
        after = answer.headers.get(RETRY_AFTER, "")
        if after.isdecimal() and len(after) <= RETRY_DIGITS_MAX:
            self._site_latency.busy(site, int(after), now_s)


def _response_of(remote: RemoteSite, answer: PeerResponse) -> InferenceResponse:
    """Return a site's answer as a response.

    Raises:
        Unreachable: it is not valid.
    """
    try:
        json_bytes = header_length(answer.headers.get(HEADER_NAME), len(answer.body))
    except UsageError as error:
        raise Unreachable(f"site {remote.name} sent an invalid answer", why=str(error)) from None
    return InferenceResponse(
        status=answer.status,
        body=answer.body,
        json_bytes=json_bytes,
        served_by=answer.headers.get(SERVED_BY_HEADER, remote.name),
        retry_after=answer.headers.get(RETRY_AFTER),
        is_last=answer.is_last,
        ran_elsewhere=read_report(answer.headers.get(OUTCOME_HEADER)),
    )


def _headers(
    request: InferenceRequest, attempt: Attempt, remote: RemoteSite, label: tuple[str, ...], trace: Trace | None
) -> dict[str, str]:
    """Headers of a forwarded request; the ``label`` is spelled so that older receivers understand it.

    ``trace``: that of the forward.
    """
    headers = {
        ID_HEADER: request.id,
        HOPS_HEADER: str(request.routing.hops + 1),
        "Content-Type": "application/octet-stream" if request.header else "application/json",
    }
    if request.header is not None:
        headers[HEADER_NAME] = request.header
    if trace is not None:
        headers |= trace.headers()
    if request.priority is not Priority.NORMAL:
        headers[PRIORITY_HEADER] = str(int(request.priority))
    if isinstance(attempt.target, Forward) and not attempt.target.may_queue:
        headers[IMPATIENT_HEADER] = "true"
    if attempt.earlier and any(former.is_lone_failure and former.is_over for former in attempt.earlier):
        headers[FAILED_HEADER] = "true"
    if request.tenant != LOCAL:
        headers[TENANT_HEADER] = request.tenant
    if request.depth:
        headers[DEPTH_HEADER] = str(request.depth)
    if label:
        headers[RESIDENCY_HEADER] = ",".join(spelled_for(label, remote.jurisdiction))
    return headers
