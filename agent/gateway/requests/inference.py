"""Answers a request that is in the form which its model version takes, at this site or the best other one.

The stages before it are authorization, the application's limits and the choice of the version (``model_choice``).
``site_attempts`` tries the sites, and ``request_recorder`` and the trials observe what happens.
"""

from collections.abc import Awaitable

from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.control_channel import ControlChannel
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse, OnPiece
from agent.gateway.core.peer_calls import PeerClient
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work_observer import StoppedWorkObserver
from agent.gateway.forwarding.forwarding import Forwarding
from agent.gateway.forwarding.text_requests import TextRouting
from agent.gateway.requests.health_probes import HealthProbes
from agent.gateway.requests.idempotency import IdempotencyCache
from agent.gateway.requests.local_runs import LocalRuns
from agent.gateway.requests.request_tap import RequestTap
from agent.gateway.requests.site_attempts import SiteAttempts
from agent.gateway.requests.tensor_guard import TensorGuard
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OK


class InferenceHandler:
    """Answers requests by the site's own workers and by other sites.

    ``outcome`` is always that of the whole request. Its caller passes it the answers.
    """

    def __init__(
        self, state: SiteState, peers: PeerClient, control: ControlChannel, tap: RequestTap | None = None
    ) -> None:
        self.tap = tap or RequestTap()
        self.guard: TensorGuard | None = None
        """Set afterwards, because it reads metadata through ``forwarding``."""
        self._state = state
        state.under_way = peers.under_way
        self._idempotency = IdempotencyCache(control)
        self._texts: TextRouting | None = None
        """Loaded by the first request to a language model."""
        self.late_usage = load_part(StoppedWorkObserver)(state, peers)
        self.recorder = RequestRecorder(state, control, lambda copy: self.runs.run_copy(copy), self.late_usage)  # noqa: PLW0108 - made next
        self.runs: LocalRuns = LocalRuns(state, self.recorder, self.tap)
        self.forwarding = Forwarding(state, peers, self.recorder)
        self._trials = HealthProbes(state, self.forwarding, self.runs.run_copy)

    def answer(self, request: InferenceRequest, outcome: RequestOutcome) -> Awaitable[InferenceResponse]:
        """Return the one response of this site or another.

        Raises:
            AtollError: no site may or can answer; the error's type determines the status.
        """
        if outcome.model_attempt is not None:
            outcome.model_attempt.expect(request)
        if request.idempotency_key is None and not self.tap.models:
            return self._ask_sites(request, outcome)
        return self._answer_and_keep(request, outcome)

    def last_answer(
        self, request: InferenceRequest, outcome: RequestOutcome, on_progress: OnPiece | None = None
    ) -> Awaitable[InferenceResponse]:
        """As ``answer``, for a model that may take long. ``on_progress`` gets the pieces that show it at work."""
        return self._answer_in_pieces(copy_with(request, wants_last_only=True), outcome, on_progress)

    def stream(
        self, request: InferenceRequest, outcome: RequestOutcome, on_piece: OnPiece
    ) -> Awaitable[InferenceResponse]:
        """Return the last answer of a model that gives several, and the only one of any other model.

        ``on_piece`` gets all answers before the last, which may be without outputs. The model makes the next one when
        it returns, and stops if it raises. All are from one site: until a text has content, its pieces are held back.

        Raises:
            AtollError: as ``answer``; also after some answers.
        """
        return self._answer_in_pieces(copy_with(request, is_stream=True), outcome, on_piece)

    def is_here(self, routing: RoutingRequest) -> bool:
        """Whether this site may and can answer."""
        return not self._state.eligibility(routing).removed

    async def _answer_and_keep(self, request: InferenceRequest, outcome: RequestOutcome) -> InferenceResponse:
        """Keep the response for a repetition with the same idempotency key, and for a data set that collects."""
        if is_tapped := self.tap.wants(request):
            request = copy_with(request, body=bytes(request.body))  # the answer to a model's call may overwrite it
        if request.idempotency_key is None:
            response = await self._ask_sites(request, outcome)
        else:
            response = await self._idempotency.answer(request, outcome, lambda: self._ask_sites(request, outcome))
            self._state.metrics.replayed += response.is_replayed
        if is_tapped:
            self.tap.offer(request, response)
        return response

    async def _ask_sites(self, request: InferenceRequest, outcome: RequestOutcome) -> InferenceResponse:
        attempts = SiteAttempts(self._state, request, outcome, None, self.runs, self.forwarding)
        response: InferenceResponse = await attempts.run()
        if self._state.health.detection.troubled:
            self._trials.offer(request, attempts.log, response)
        if request.is_guarded and self.guard is not None and not self.guard.has_passed(request):
            await self.guard.check(request, response)
        return response

    async def _answer_in_pieces(
        self, request: InferenceRequest, outcome: RequestOutcome, on_piece: OnPiece | None
    ) -> InferenceResponse:
        outcome.text_until = request.text_until
        text = None
        if request.model.kind.takes_text:
            self._texts = self._texts or load_part(TextRouting)(self._state)
            text = self._texts.read(request)
        if text is not None:
            request = copy_with(request, routing=copy_with(request.routing, text=text.length))
        if self._has_one_answer(request):
            return await self.answer(copy_with(request, is_stream=False, wants_last_only=False), outcome)
        if request.idempotency_key is not None:
            raise takes_no_key(request.model.name)
        if outcome.model_attempt is not None:
            outcome.model_attempt.expect(request)
        guard = self.guard if request.is_guarded and self.guard and not self.guard.has_passed(request) else None
        if guard is not None and on_piece is not None:
            on_piece = guard.before_first(request, on_piece)

        attempts = SiteAttempts(self._state, request, outcome, on_piece, self.runs, self.forwarding)
        last = await attempts.stream()
        if guard is not None and not (attempts.winner and attempts.winner.piece_at and on_piece):
            await guard.check(request, last)
        if text is not None and self._texts is not None and last.status == OK:
            self._texts.answered(text, last.served_by)
        if self._state.health.detection.troubled:
            self._trials.offer(request, attempts.log, last)
        return last

    def _has_one_answer(self, request: InferenceRequest) -> bool:
        has_key = request.idempotency_key is not None
        if not self.is_here(request.routing):  # with an idempotency key, another site is asked for one answer
            return has_key and not request.model.kind.needs_upstream
        pool = self._state.code.pools.get(request.model.key)
        # Before its only answer, a model may say that it is at work.
        return pool is None or not (pool.is_stream or (request.wants_last_only and not has_key))


def takes_no_key(model: str) -> UsageError:
    """Return the error for an idempotency key in a request to a model that gives several answers."""
    return UsageError(
        f"model {model!r} takes no idempotency key",
        why="its answer may come in pieces",
        mend="send the request without Idempotency-Key",
    )
