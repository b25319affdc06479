"""Performs the attempts at a request for one model version: runs at this site, and forwards to others."""

import hashlib
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import orjson

from agent.drivers.mesh.unreachable_reason import NotConnected
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.dead_peer_cancellation import PeerGone, PeerMoved
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece, ReceiverFailed
from agent.gateway.core.peer_calls import NoFreeConnection
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.worker_link import WorkerChanged, WorkerGone
from agent.gateway.forwarding.forwarding import TRY_ELSEWHERE, ForwardDeclined, Forwarding
from agent.gateway.requests.attempt_loop import AttemptLoop
from agent.gateway.requests.local_runs import LocalRuns
from agent.logic.routing.decisions.attempt_log import Attempt, AttemptLog, Forward, RunHere, Verdict
from agent.logic.routing.decisions.site_rules import attempt_deadline
from agent.logic.serving.admission import QueueTooLong
from agent.logic.serving.crash_quarantine import take_fingerprint
from agent.logic.serving.error_responses import OK, ApplicationPaused, RequestLost, has_code

HELD_PIECES_MAX: Final = 256
"""Pieces without content that are held back; with more, the answer counts as begun."""

_VERDICTS_HERE: Final = (
    (WorkerChanged, Verdict.WORKER_CHANGED),
    (WorkerGone, Verdict.WORKER_LOST),
    (QueueTooLong, Verdict.QUEUE_LONG),
    (Busy | Unreachable, Verdict.BUSY),
)
_VERDICTS_ELSEWHERE: Final = (
    (NoFreeConnection, Verdict.LINK_FULL),
    (NotConnected | PeerGone, Verdict.UNREACHED),
    (PeerMoved, Verdict.MOVED),
    (Unreachable, Verdict.BROKEN),
)
_DECLINES: Final[dict[int, Verdict]] = {HTTPStatus.FORBIDDEN: Verdict.REFUSED, HTTPStatus.NOT_FOUND: Verdict.GONE}


class _BeginsWithError(Exception):
    """A stream has had an error before any of it was sent, so the attempt ends with that piece."""

    def __init__(self, piece: InferenceResponse) -> None:
        self.response = copy_with(piece, is_last=True)


class SiteAttempts(AttemptLoop):
    """Has a site answer a request that is in the form which its model takes."""

    _held_back: dict[Attempt, list[InferenceResponse]] | None = None
    """The pieces of streams that could still be replaced by another attempt's."""

    def __init__(
        self,
        state: SiteState,
        request: InferenceRequest,
        outcome: RequestOutcome,
        on_piece: OnPiece | None,
        runs: LocalRuns,
        forwarding: Forwarding,
    ) -> None:
        """``outcome``: that of the whole request, which is told of cancelled work."""
        super().__init__(state, request, AttemptLog())
        self._outcome = outcome
        self._model_attempt = outcome.model_attempt
        self._on_piece = on_piece
        self._runs = runs
        self._forwarding = forwarding

    async def perform(self, attempt: Attempt) -> InferenceResponse:
        """Return the last answer of the attempt's site."""
        request, target = self.request, attempt.target
        if self._model_attempt is not None:
            self._model_attempt.note_start()
        if not (request.is_stream or request.wants_last_only):
            if isinstance(target, RunHere):
                return await self._runs.run(request, attempt, self._outcome)
            return await self._forwarding.send(request, attempt, self._outcome, self.log.attempts)

        is_forward = isinstance(target, Forward)
        deadline = attempt_deadline(request, self.log.attempts, attempt.started_at, is_forward=is_forward)
        if deadline != request.deadline:
            request = copy_with(request, deadline=deadline)
        on_piece = partial(self._take_piece, attempt)
        try:
            if is_forward:
                return await self._forwarding.send(request, attempt, self._outcome, self.log.attempts, on_piece)
            return await self._runs.run(request, attempt, self._outcome, on_piece)
        except ReceiverFailed as stop:
            if isinstance(stop.__cause__, _BeginsWithError):
                return stop.__cause__.response
            raise
        except Unreachable as error:
            if attempt.has_sent and isinstance(target, Forward):
                text = f"site {target.site.name} has failed in the middle of its answer"
                raise RequestLost(text, mend="ask again") from error
            raise

    def judge(self, attempt: Attempt, result: Any) -> Verdict:
        """Say what the site's response or error means for the request."""
        if isinstance(result, InferenceResponse):
            if result.status == OK and not result.work.error_status:
                return Verdict.ANSWERED
            has_pieces = self.request.is_stream or self.request.wants_last_only
            if has_pieces and result.status in TRY_ELSEWHERE and not (result.ran.run_us or result.is_call_limited):
                return Verdict.BUSY  # the model did not start, for a reason that may not apply at other sites
            return Verdict.FAILED if result.is_failure else Verdict.REJECTED
        if isinstance(result, ForwardDeclined):
            return _DECLINES.get(result.response.status, Verdict.DECLINED)
        verdicts = _VERDICTS_HERE if isinstance(attempt.target, RunHere) else _VERDICTS_ELSEWHERE
        return next((verdict for kind, verdict in verdicts if isinstance(result, kind)), Verdict.FATAL)

    async def stream(self) -> InferenceResponse:
        """As ``run``, for a request whose answer comes in pieces."""
        self._check_quarantine()
        try:
            last: InferenceResponse = await self.run()
            winner = self.winner
            assert winner is not None
            if self.request.is_stream and not winner.has_sent and last.status == OK:
                await self._release(winner, last)
        except ReceiverFailed as stop:
            raise stop.__cause__ or stop from None
        if last.status != OK:
            self._note_crash(last)
        return last

    def _check_quarantine(self) -> None:
        """A forwarded request is left to the worker, whose refusal keeps the first site from asking others."""
        request = self.request
        if not request.routing.hops:
            self.state.quarantine.check(request.tenant, request.model.queue_key, self._take_fingerprint, monotonic_s())

    def _note_crash(self, last: InferenceResponse) -> None:
        tenant, key = self.request.tenant, self.request.model.queue_key
        if last.has_crashed_engine:
            self.state.quarantine.note(tenant, key, self._take_fingerprint(), monotonic_s())
        elif has_code(bytes(last.body), ApplicationPaused.code):
            self.state.quarantine.pause(tenant, key, monotonic_s())
            self._check_quarantine()  # its error says when to try again

    def _take_fingerprint(self) -> bytes:
        body = bytes(self.request.body)
        try:
            return take_fingerprint(orjson.loads(orjson.loads(body)["inputs"][0]["data"][0]))
        except (ValueError, LookupError, TypeError, AttributeError):  # a client's own binary tensor
            return hashlib.sha256(body).digest()

    async def _release(self, winner: Attempt, last: InferenceResponse) -> None:
        """Send what was held back of a stream that has ended, so that the caller can send its last answer."""
        if self._model_attempt is not None:
            if last.is_failure and self._model_attempt.has_alternative:
                raise AtollError(f"the answer of model {self.request.model.name!r} begins with an error")
            if not self._model_attempt.offer(has_content=True):
                raise self._model_attempt.late_error()
        await self._send_held_back(winner)

    async def _take_piece(self, attempt: Attempt, piece: InferenceResponse) -> None:
        try:
            if attempt.has_sent and self._on_piece is not None:
                await self._on_piece(piece)
            elif attempt.verdict is None:  # otherwise its cancellation is on its way
                await self._weigh_piece(attempt, piece)
        except Exception as error:
            raise ReceiverFailed from error

    async def _weigh_piece(self, attempt: Attempt, piece: InferenceResponse) -> None:
        """Take a piece of an answer that another attempt could still replace."""
        request, outer = self.request, self._model_attempt
        had_content = attempt.has_content
        attempt.piece_at = monotonic_s()
        if not request.is_stream:
            attempt.has_content |= piece.work.answer_tokens > 0 if request.model.kind.takes_text else bool(piece.body)
            if outer is not None:
                outer.note_piece(has_content=attempt.has_content)
            if attempt.has_content and not had_content:
                self.advance()
            if self._on_piece is not None:  # it keeps the site that has forwarded the request waiting
                await self._on_piece(piece)
            return
        if piece.is_failure and not request.routing.hops:
            raise _BeginsWithError(piece)

        if self._held_back is None:
            self._held_back = {}
        held = self._held_back.setdefault(attempt, [])
        held.append(piece)
        lacks_tokens = request.model.kind.takes_text and not (piece.work.answer_tokens or piece.work.error_status)
        attempt.has_content |= not lacks_tokens or len(held) >= HELD_PIECES_MAX
        attempt.is_offering = True
        self.advance()
        if outer is not None:
            outer.note_piece(has_content=False)
        if self.winner is attempt and (outer is None or outer.offer(has_content=attempt.has_content)):
            await self._send_held_back(attempt)

    async def _send_held_back(self, attempt: Attempt) -> None:
        assert self._on_piece is not None
        attempt.has_sent = True
        for piece in (self._held_back or {}).pop(attempt, ()):
            await self._on_piece(piece)
