"""Performs the attempts of the model versions that may answer a request: its own, a stand-in, or a fallback.

Versions may differ in their kind, inputs and classes, so each attempt converts the request anew. A caller never gets
parts of the answers of two versions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import fields
from http import HTTPStatus
from typing import Any, Final, TypeVar

from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Refused
from agent.foundation.read_only_dataclass import copy_with
from agent.gateway.core.inference_dataclasses import InferenceRequest
from agent.gateway.core.request_outcomes import Declined, RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.forwarding.forwarding import VersionGone
from agent.gateway.requests.attempt_loop import AttemptLoop
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    AttemptLog,
    Awaited,
    Expectation,
    GiveUp,
    Hold,
    ModelPlan,
    TryModel,
    Verdict,
)
from agent.logic.routing.decisions.fallback_rules import (
    RECORDING_S,
    find_overdue_at,
    list_lanes,
    model_of,
    usual_text_s,
)
from agent.logic.routing.decisions.version_rules import LOOK_S, has_choice
from agent.logic.routing.text_length import outline
from agent.logic.serving.error_responses import INTERNAL_ERROR, OK, SERVER_ERROR, DeadlineExceeded, status_of
from agent.logic.serving.fallback_fit import OTHER_SPACE
from agent.logic.serving.language_tasks import EMBED
from agent.logic.serving.request import header_length
from agent.logic.serving.request_endings import TIMED_OUT

LINE_SHARE: Final = 0.8
"""Of the time that is left after a load, a request may spend this share behind others that have waited too."""

Responder = Callable[[InferenceRequest, RequestOutcome], Awaitable[Any]]
"""Converts a request for its model version, has it answered, and passes the answers to the outcome."""

_Response = TypeVar("_Response")
_NO_FALLBACKS: Final = ModelPlan()
_log = logging.getLogger(__name__)


def try_versions(
    state: SiteState,
    request: InferenceRequest,
    outcome: RequestOutcome,
    respond: Callable[[InferenceRequest, RequestOutcome], Awaitable[_Response]],
) -> Awaitable[_Response]:
    """Call ``respond`` for the request's version, and for another of the same model if that fails."""
    if not has_choice(request, state):
        return respond(request, outcome)
    return ModelAttempts(state, request, outcome, _NO_FALLBACKS, respond).run()


class ModelAttempts(AttemptLoop):
    """Has a version of the requested model answer, or one of the plan's fallbacks."""

    def __init__(
        self, state: SiteState, request: InferenceRequest, outcome: RequestOutcome, plan: ModelPlan, respond: Responder
    ) -> None:
        """When ``run`` ends, ``outcome`` is that of the model that has answered, so that the request counts once."""
        super().__init__(state, request, AttemptLog(plan))
        self.plan = plan
        self._outcome = outcome
        self._respond = respond
        self.outcomes: dict[int, RequestOutcome] = {}
        """By lane. Models that may run at the same time have copies of their own."""
        self.late: set[int] = set()
        """The lanes that have lost by their delay."""

    async def perform(self, attempt: Attempt) -> Any:
        """Return what the responder makes of the request for the attempt's version."""
        target = attempt.target
        if isinstance(target, GiveUp):
            if isinstance(target.result, Exception):
                raise target.result
            return target.result
        assert isinstance(target, TryModel)
        request = self._convert(target)
        outcome = self._outcome_of(target)
        outcome.model_attempt = watch = _Watch(self, attempt)
        try:
            if not target.has_waited:
                return await self._respond(request, outcome)
            async with self.state.demand.take_turn(request.model.name, LINE_SHARE * (target.deadline - monotonic_s())):
                return await self._respond(request, outcome)
        finally:
            if outcome.model_attempt is watch:
                outcome.model_attempt = None

    def _convert(self, target: TryModel) -> InferenceRequest:
        request = self.request
        if target.routing is request.routing and target.deadline == request.deadline:
            return request
        if not target.lane:
            return copy_with(request, routing=target.routing, deadline=target.deadline)
        return copy_with(
            request,
            routing=target.routing,
            deadline=target.deadline,
            is_fallback=True,
            # Two answers must not share memory; one that does not fit gets new memory.
            answer_to=None if request.answer_to is None else memoryview(bytearray()),
            # The first attempt holds the tokens of the text already.
            permit=None if target.routing.model.kind.takes_text else request.permit,
        )

    def _outcome_of(self, target: TryModel) -> RequestOutcome:
        outcome = self._outcome
        if self.plan.fallbacks:
            if target.lane not in self.outcomes:
                self.outcomes[target.lane] = copy_with(outcome, stopped_attempts=[], is_fallback=target.lane > 0)
            outcome = self.outcomes[target.lane]
        outcome.routing, outcome.model, outcome.deadline = target.routing, target.routing.model, target.deadline
        return outcome

    def judge(self, attempt: Attempt, result: Any) -> Verdict:
        """Say what the response or error means for the request."""
        model = model_of(attempt)
        outcome = self._outcome_of(model)
        if self.plan.fallbacks:
            outcome.took_s = monotonic_s() - outcome.begun_s
        if not isinstance(result, Exception):
            attempt.status = outcome.status or OK
            return Verdict.ANSWERED if attempt.status == OK else Verdict.FAILED
        is_defect = not isinstance(result, AtollError)
        attempt.status = status_of(result) if isinstance(result, AtollError) else SERVER_ERROR
        if self.plan.fallbacks:
            outcome.error = INTERNAL_ERROR if is_defect else str(result)
        if is_defect and model.lane and attempt is not self.winner:
            _log.error("the fallback %s has failed", model.routing.model.name, exc_info=result)
        if isinstance(result, Declined):
            return Verdict.GONE if result.response.status == HTTPStatus.NOT_FOUND else Verdict.DECLINED
        return Verdict.GONE if isinstance(result, VersionGone) else Verdict.FAILED

    def stopping(self, attempt: Attempt) -> None:
        """A model that loses after it was overdue has timed out."""
        if self.winner is None or not self.plan.fallbacks:
            return
        model = model_of(attempt)
        if self.is_overdue(model.lane):
            self.late.add(model.lane)
            attempt.status = TIMED_OUT
            outcome = self._outcome_of(model)
            outcome.error, outcome.took_s = str(_late_error(model)), monotonic_s() - outcome.begun_s

    def is_overdue(self, lane: int) -> bool:
        """Whether a model has not begun to answer in time, and the next one has got the request."""
        lanes = list_lanes(self.log.attempts)
        return lane + 1 < len(lanes) and find_overdue_at(lanes[lane]) <= monotonic_s()

    async def wait_until_stopped(self, hold: Hold) -> None:
        """Tell the control process what the request waits for."""
        assert hold.resumes is not None
        demand = self.state.demand
        flow = demand.flow_of(hold.resumes.routing)
        if hold.awaited is Awaited.REPLICA:
            demand.begin_waiting(flow)
            try:
                await super().wait_until_stopped(hold)
            finally:
                demand.end_waiting(flow)
        while hold.awaited is Awaited.LOSS_OF_REPLICA and hold.cause and hold.cause.verdict is Verdict.GONE:
            demand.note_miss(flow)
            await asyncio.sleep(LOOK_S)
        await super().wait_until_stopped(hold)

    def adopt(self) -> int:
        """Make the request's outcome that of the model that has answered or still had the request; return its lane."""
        running = (attempt for attempt in self.log.attempts if attempt.verdict is None)
        kept = self.winner or next(running, None)
        lane = 0 if kept is None else model_of(kept).lane
        if (outcome := self.outcomes.get(lane)) is not None:
            for field in fields(RequestOutcome):
                setattr(self._outcome, field.name, getattr(outcome, field.name))
        return lane


class _Watch:
    """The ``ModelAttempt`` through which the attempts at sites report to that of their model version."""

    __slots__ = ("_attempt", "_loop")

    def __init__(self, loop: ModelAttempts, attempt: Attempt) -> None:
        self._loop = loop
        self._attempt = attempt

    @property
    def is_late(self) -> bool:
        return bool(self._loop.late) and model_of(self._attempt).lane in self._loop.late

    @property
    def has_alternative(self) -> bool:
        return bool(self._loop.plan.fallbacks)

    def expect(self, request: InferenceRequest) -> None:
        loop, attempt = self._loop, self._attempt
        usual_s, is_embedding = 0.0, False
        if not loop.plan.fallbacks:
            if request.text_until:
                attempt.expectation = Expectation(0.0, 0.0, request.text_until)
            return
        if request.model.kind.takes_text:
            text = outline(request.body, header_length(request.header, len(request.body)))
            is_embedding = text.task == EMBED
            if is_embedding and request.is_fallback and request.model.weights_id != loop.request.model.weights_id:
                raise Refused(OTHER_SPACE)
            usual_s = usual_text_s(text, is_stream=request.is_stream)
        elif request.text_until and not request.is_stream:
            usual_s = RECORDING_S
        attempt.expectation = Expectation(monotonic_s(), usual_s, request.text_until, is_embedding)
        loop.advance()

    def note_start(self) -> None:
        self._attempt.has_reached_site = True

    def note_piece(self, *, has_content: bool) -> None:
        self._attempt.piece_at = monotonic_s()
        self._attempt.has_content |= has_content

    def offer(self, *, has_content: bool) -> bool:
        attempt = self._attempt
        attempt.is_offering = True
        attempt.has_content |= has_content
        self._loop.advance()
        attempt.has_sent = self._loop.winner is attempt
        return attempt.has_sent

    def late_error(self) -> AtollError:
        return _late_error(model_of(self._attempt))


def _late_error(model: TryModel) -> DeadlineExceeded:
    return DeadlineExceeded(f"model {model.routing.model.name!r} has not begun to answer in time")
