"""Lets the right model version answer a request. Every protocol begins here, once it has admitted the request.

Only the site that the application has asked uses fallbacks, so the request is recorded once, with the model that has
answered.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, TypeVar, cast

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.fallback_chain import FallbackChain, has_fallback
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.requests.model_attempts import ModelAttempts, try_versions
from agent.logic.routing.decisions.attempt_log import ModelPlan, Verdict
from agent.logic.routing.decisions.fallback_rules import list_lanes
from agent.logic.serving.error_responses import OK, status_of
from agent.logic.serving.hang_breaker import HangBreaker
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request_endings import TIMED_OUT, Ending, ending_of
from agent.wire.gateway_control_messages import KnownModel

FALLBACK_HEADER: Final = "Atoll-Fallback"
"""In a response: ``NAME:VERSION`` of the model that has answered in place of the requested one."""

_Response = TypeVar("_Response")
_Responder = Callable[[InferenceRequest, RequestOutcome], Awaitable[_Response]]


def fallback_headers(outcome: RequestOutcome) -> dict[str, str]:
    """Return the header that names the fallback, if one answers."""
    if not outcome.is_fallback or outcome.model is None:
        return {}
    return {FALLBACK_HEADER: f"{outcome.model.name}:{outcome.model.version}"}


class ModelChoice:
    """Stands in front of all that depends on the model, such as the conversion of a body."""

    def __init__(self, state: SiteState, recorder: RequestRecorder, metadata: ServerMetadata) -> None:
        self._state = state
        self._recorder = recorder
        self._metadata = metadata
        self._breaker = HangBreaker()
        self.fallbacks = FallbackChain(state, metadata)

    def respond(
        self, request: InferenceRequest, outcome: RequestOutcome, respond: _Responder[_Response]
    ) -> Awaitable[_Response]:
        """Call ``respond`` for the model's version, and if need be for others; ``outcome`` says which has answered.

        ``respond`` must pass its answers to the outcome that it gets.
        """
        if has_fallback(request):
            return self._try_fallbacks(request, outcome, respond)
        return try_versions(self._state, request, outcome, respond)

    async def signature(self, request: InferenceRequest) -> Signature:
        """Return the model's metadata or else a fallback's, since many clients read it before they ask."""
        try:
            return await self._metadata.signature(request.routing, request.id, is_default=request.is_default)
        except AtollError as error:
            if request.is_default and ending_of(status_of(error)) is not Ending.INVALID:
                for routing in await self.fallbacks.list_fitting(request, is_data=False):
                    with suppress(AtollError):
                        return await self._metadata.signature(routing, request.id, is_default=True)
            raise

    async def _try_fallbacks(
        self, request: InferenceRequest, outcome: RequestOutcome, respond: _Responder[_Response]
    ) -> _Response:
        fallbacks = await self.fallbacks.list_fitting(request, is_data=True)
        if not fallbacks:
            return await try_versions(self._state, request, outcome, respond)
        request = copy_with(request, body=bytes(request.body))  # the answer to a model's call may overwrite it
        hang_key = request.model.key, request.tenant  # one application's short deadlines must not divert another
        waits_for_first = request.idempotency_key is not None or self._breaker.take_turn(hang_key, monotonic_s())
        attempts = ModelAttempts(self._state, request, outcome, ModelPlan(tuple(fallbacks), waits_for_first), respond)
        try:
            return cast("_Response", await attempts.run())
        finally:
            if attempts.log.attempts:
                self._note_hang(hang_key, attempts)
                self._note_others(request.id, request.model, attempts)

    def _note_hang(self, key: tuple[bytes, str], attempts: ModelAttempts) -> None:
        """A model that was stopped before it was overdue has shown nothing."""
        first = list_lanes(attempts.log.attempts)[0][-1]
        is_answered = first.has_sent or first.verdict is Verdict.ANSWERED
        if first.verdict is None:
            has_hung = not is_answered and attempts.is_overdue(0)
        else:
            has_hung = 0 in attempts.late or (not is_answered and first.status == TIMED_OUT and attempts.is_overdue(0))
        if has_hung or is_answered or first.verdict not in (None, Verdict.CANCELLED):
            self._breaker.note(key, monotonic_s(), has_hung=has_hung)

    def _note_others(self, request_id: str, requested: KnownModel, attempts: ModelAttempts) -> None:
        """Count the fallback that has answered, and each other model that has failed or has lost by its delay."""
        kept = attempts.adopt()
        winner = attempts.winner
        if kept and winner is not None and (winner.has_sent or winner.verdict is Verdict.ANSWERED):
            self._state.metrics.fallbacks[requested.name, attempts.plan.fallbacks[kept - 1].model.name] += 1
        for index, lane in enumerate(list_lanes(attempts.log.attempts)):
            if index != kept and lane[-1].status not in (0, OK):
                self._recorder.note_failed_model(request_id, attempts.outcomes[index], lane[-1].status)
