"""Lets a model and its fallbacks try one request. The answer that begins first wins, and the others are stopped.

Each model has a *lane*, in which ``version_rules`` chooses its attempts. A late model goes on while the next one tries,
because that one may refuse or hang. If no model answers, the caller gets the first one's error.
"""

from typing import Final

from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.read_only_dataclass import copy_with
from agent.foundation.state_machine_interface import NEVER
from agent.logic.routing.decisions.attempt_log import (
    Attempt,
    AttemptLog,
    Deliver,
    GiveUp,
    Hold,
    ModelPlan,
    Start,
    Step,
    TryModel,
    Verdict,
    Wait,
)
from agent.logic.routing.decisions.replicas import is_ready
from agent.logic.routing.decisions.routing_context import HELD_BACK_S_MAX, Request, RoutingContext, extended_deadline
from agent.logic.routing.decisions.version_rules import LOOK_S, begin_lane, continue_lane, find_stand_in
from agent.logic.routing.text_length import TOKEN_BYTES, TextOutline
from agent.logic.serving.error_responses import CALL_LIMITED, KeyReused
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.logic.serving.request_endings import FAULTS, Ending, ending_of

TEXT_S: Final = 10.0
PROMPT_TOKEN_S: Final = 0.01
ANSWER_TOKEN_S: Final = 0.2
ANSWER_TOKENS_MAX: Final = 600
"""Without ``after_s``, a language model gets the time that one on a CPU needs, unless it shows progress."""
RECORDING_S: Final = 600.0
"""The same for a transcription."""
DEADLINE_SHARE: Final = 0.5
"""The same for other models, as a share of the time until the deadline."""
DEADLINE_SHARE_MAX: Final = 0.75
"""The rest of a fixed deadline is kept for the fallback."""


def choose_model(request: Request, log: AttemptLog, plan: ModelPlan, situation: RoutingContext, now: float) -> Step:
    """As ``choose``, for a log of model versions."""
    attempts = log.attempts
    if not attempts:
        step = begin_lane(request, TryModel(request.routing, request.deadline), situation, now)
        return copy_with(step, look_at=now) if plan.fallbacks else step
    for attempt in attempts:
        if attempt.verdict is Verdict.ANSWERED or (attempt.is_offering and attempt.has_content and not attempt.verdict):
            return Deliver(attempt)
    return _continue_lanes(request, list_lanes(attempts), plan, situation, now)


def _continue_lanes(
    request: Request, lanes: list[list[Attempt]], plan: ModelPlan, situation: RoutingContext, now: float
) -> Step:
    running, look_at = [], NEVER
    for lane in lanes:
        lane_step = continue_lane(request, lane, situation, now)
        if isinstance(lane_step, Start):
            return copy_with(lane_step, look_at=now) if plan.fallbacks else lane_step
        if lane_step is not None:
            running.append(lane)
            look_at = min(look_at, lane_step.look_at)
        elif lane is lanes[0] and _is_final(request, lane[-1]):
            return Deliver(lane[-1])
    if len(lanes) <= len(plan.fallbacks):
        return _fall_back(request, plan, lanes, running, situation, now, look_at)
    if not running:
        limited = (lane[-1] for lane in lanes if lane[-1].status == CALL_LIMITED)
        return Deliver(next(limited, lanes[0][-1]))  # its tokens are billed
    if running == lanes[:1] and lanes[0][-1].is_offering and not _is_held_back(lanes[0][-1], situation, now):
        return Deliver(lanes[0][-1])
    return Wait(look_at)


def list_lanes(attempts: list[Attempt]) -> list[list[Attempt]]:
    """Return the attempts of the requested model, and of each fallback that was started."""
    lanes: list[list[Attempt]] = []
    for attempt in attempts:
        lane = model_of(attempt).lane
        if lane == len(lanes):
            lanes.append([])
        lanes[lane].append(attempt)
    return lanes


def model_of(attempt: Attempt) -> TryModel:
    """Return the model version for which an attempt runs, waits or gives up."""
    target = attempt.target
    model = target.resumes if isinstance(target, Hold) else target.model if isinstance(target, GiveUp) else target
    assert isinstance(model, TryModel)
    return model


def find_overdue_at(lane: list[Attempt]) -> float:
    """Return when a model's answer should have begun. One that is generating is overdue only by the operator's word."""
    model = model_of(lane[0])
    if lane[-1].has_content and not model.routing.model.fallback_after_s:
        return NEVER
    begun_at, text_until = lane[0].started_at, 0.0
    usual_s = DEADLINE_SHARE * (model.deadline - begun_at)
    if (expected := lane[-1].expectation) is not None and expected.usual_s:
        begun_at, usual_s, text_until = expected.at, expected.usual_s, expected.text_until
    left_s = max(model.deadline, text_until) - begun_at
    return begun_at + min(model.routing.model.fallback_after_s or usual_s, DEADLINE_SHARE_MAX * left_s)


def usual_text_s(text: TextOutline, *, is_stream: bool) -> float:
    """Return the time after which a language model's answer is overdue, if the catalog names none."""
    usual_s = TEXT_S + PROMPT_TOKEN_S * len(text.prompt) / TOKEN_BYTES
    if (is_stream and text.is_stream) or text.task in (EMBED, RERANK):
        return usual_s
    answer_max = text.answer_max if text.is_generated else None
    return usual_s + ANSWER_TOKEN_S * min(answer_max or ANSWER_TOKENS_MAX, ANSWER_TOKENS_MAX)


def _is_final(request: Request, failed: Attempt) -> bool:
    """Whether the caller gets the requested model's error, whatever other models might say."""
    if isinstance(failed.result, Exception) and not isinstance(failed.result, AtollError):
        return True
    if request.idempotency_key is not None:  # no model has run it, or a fallback has, and keeps its answer
        return not isinstance(failed.result, Busy | Unreachable | KeyReused)
    return ending_of(failed.status) not in (*FAULTS, Ending.OVERLOADED)


def _fall_back(
    request: Request,
    plan: ModelPlan,
    lanes: list[list[Attempt]],
    running: list[list[Attempt]],
    situation: RoutingContext,
    now: float,
    look_at: float,
) -> Step:
    """Start the next fallback if all models so far have failed or are overdue."""
    awaited = [lane for lane in running if plan.waits_for_first or lane is not lanes[0]]
    due_at = max((find_overdue_at(lane) for lane in awaited), default=now)
    if awaited and request.idempotency_key is not None:
        due_at = NEVER
    elif awaited and due_at <= now and not _can_take_over(request, plan, lanes, situation, now):
        due_at = now + LOOK_S
    if due_at > now:
        first = lanes[0][-1]
        if len(lanes) == 1 and first.is_offering and now >= first.started_at + HELD_BACK_S_MAX:
            return Deliver(first)
        return Wait(min(look_at, due_at))
    expected = lanes[0][-1].expectation
    deadline = extended_deadline(request.deadline, request.text_until if expected is None else expected.text_until, now)
    step = begin_lane(request, TryModel(plan.fallbacks[len(lanes) - 1], deadline, len(lanes)), situation, now)
    return copy_with(step, look_at=now)


def _can_take_over(
    request: Request, plan: ModelPlan, lanes: list[list[Attempt]], situation: RoutingContext, now: float
) -> bool:
    """A slow answer is overdue only if a model is ready that gives the same kind of answer."""
    ready = [routing.model for routing in plan.fallbacks[len(lanes) - 1 :] if is_ready(situation, routing, now)]
    expected = lanes[-1][-1].expectation
    if expected is not None and expected.is_embedding:
        return any(model.weights_id == request.routing.model.weights_id for model in ready)
    return bool(ready)


def _is_held_back(attempt: Attempt, situation: RoutingContext, now: float) -> bool:
    """Whether the stand-in could still take over a stream that has had no content."""
    model = model_of(attempt)
    if not model.has_stand_in or now >= attempt.started_at + HELD_BACK_S_MAX:
        return False
    return find_stand_in(model.routing, situation) is not None
