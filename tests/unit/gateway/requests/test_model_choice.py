"""Which model answers a request that has fallbacks, which ones are stopped, and what is counted."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.model_choice import ModelChoice
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import CALL_LIMITED
from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.gateway_control_messages import KnownModel, LocalModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits


class Models:
    """A chain of three language models at one site. Each gives the answers that the test puts into its queue."""

    def __init__(self, after_s=0.001):
        known = tuple(
            KnownModel(model_key(name, "1"), name, "1", True, (), kind_name="upstream", fallback="next")
            for name in "abc"
        )
        local = tuple(LocalModel(model.key, model.name, "1", True, "", (), "{}", 1000) for model in known)
        self.state = SiteState(GatewayLimits())
        self.state.apply(ViewChange(bytes(32), "home", "DE", False, known=known, local=local))
        self.state.code.pools = {model.key: Mock(is_up=True, is_stream=True, meter=None) for model in known}
        self.answers = {name: asyncio.Queue() for name in "abc"}
        self.asked = asyncio.Queue()
        self.stopped = set()
        self.failures = []
        self.rescues = self.state.metrics.fallbacks
        self.inference = InferenceHandler(self.state, Mock(under_way={}), Mock())
        self.inference.runs.run = self._generate
        recorder = Mock(note_failed_model=lambda _, outcome, status: self.failures.append((outcome.model.name, status)))
        self.choice = ModelChoice(self.state, recorder, Mock())
        self.fall_back_after(after_s)

    def fall_back_after(self, after_s):
        known = self.state.view.known.values()
        self.routings = [RoutingRequest(replace(model, fallback_after_s=after_s)) for model in known]
        self.choice.fallbacks.list_fitting = AsyncMock(return_value=self.routings[1:])

    def give(self, name, status=200, *, is_last=True, tokens=1, error_status=0):
        ran = RunStats(prompt_tokens=1, answer_tokens=tokens, error_status=error_status)
        self.answers[name].put_nowait(InferenceResponse(status, b"{}", None, name, ran=ran, is_last=is_last))

    async def _generate(self, request, _attempt, _outcome, on_piece):
        name = request.model.name
        self.asked.put_nowait(name)
        try:
            while not (answer := await self.answers[name].get()).is_last:
                await on_piece(answer)
        except asyncio.CancelledError:
            self.stopped.add(name)
            raise
        return answer

    async def _ask(self, *, is_stream):
        request = InferenceRequest("r", self.routings[0], None, b"", monotonic_s() + 3600, is_default=True)
        self.outcome = RequestOutcome()
        pieces = []

        async def take(piece):
            pieces.append(piece)

        async def respond(asked, outcome):
            if is_stream:
                last = await self.inference.stream(asked, outcome, take)
            else:
                last = await self.inference.last_answer(asked, outcome)
            outcome.answered(last)
            return last

        last = await self.choice.respond(request, self.outcome, respond)
        return [(answer.served_by, answer.status) for answer in (*pieces, last)]

    async def begin(self, names="abc", *, is_stream=True):
        """Begin a request, and wait until these models have it."""
        task = asyncio.create_task(self._ask(is_stream=is_stream))
        assert [await self.asked.get() for _ in names] == list(names)
        return task


@pytest.mark.parametrize(("winner", "late"), [("a", "b"), ("b", "a"), ("c", "ab")])
async def test_the_answer_that_begins_first_wins_and_the_others_are_stopped(winner, late):
    models = Models()
    task = await models.begin()
    for name in "abc":
        models.give(name, is_last=False, tokens=0)
    models.give(winner, is_last=False)
    models.give(winner)
    assert await task == [(winner, 200)] * 3
    assert models.outcome.model.name == winner
    assert models.stopped == set("abc") - {winner}
    assert models.failures == [(name, 504) for name in late]
    assert models.rescues == ({} if winner == "a" else {("a", winner): 1})


async def test_of_two_answers_that_begin_in_the_same_moment_only_one_reaches_the_client():
    models = Models()
    task = await models.begin()
    for name in "ba":
        models.give(name, is_last=False)
        models.give(name)
    assert await task == [("b", 200)] * 2


@pytest.mark.parametrize(("status", "stopped"), [(400, {"b", "c"}), (500, set())])
async def test_the_client_gets_the_error_of_the_first_model_if_it_is_final_or_all_fail(status, stopped):
    models = Models()
    task = await models.begin()
    models.give("a", status)
    if not stopped:
        models.give("b", 400)
        models.give("c", 503)
    assert await task == [("a", status)]
    assert models.stopped == stopped
    assert not models.outcome.is_fallback


async def test_a_fallback_whose_calls_met_a_limit_is_billed_if_no_model_answers():
    models = Models()
    task = await models.begin()
    models.give("b", 429, error_status=CALL_LIMITED)
    models.give("a", 500)
    models.give("c", 500)
    assert await task == [("b", 429)]
    assert not models.rescues


async def test_a_client_that_leaves_stops_all_models_and_counts_for_the_first():
    models = Models()
    task = await models.begin()
    task.cancel()
    await asyncio.wait({task})
    assert models.stopped == set("abc")
    assert (models.outcome.model.name, models.failures) == ("a", [])


async def test_a_model_that_keeps_hanging_is_not_waited_for_but_can_still_answer(monkeypatch):
    monkeypatch.setattr("agent.logic.serving.hang_breaker.PAUSE_S", 3600.0)
    models = Models()
    for _ in range(FAILURES_IN_A_ROW):
        task = await models.begin()
        models.give("c")
        await task
    models.fall_back_after(3600.0)
    task = await models.begin("ab")
    models.give("a")
    assert await task == [("a", 200)]

    task = await models.begin("a")
    models.give("a")
    await task
    assert models.asked.empty(), "its answer has ended that"


@pytest.mark.parametrize(("tokens", "after_s", "winner"), [(1, 0, "a"), (0, 0, "b"), (1, 5, "b")])
async def test_a_whole_answer_that_makes_progress_goes_to_the_fallback_only_by_the_operators_word(
    tokens, after_s, winner
):
    models = Models(after_s)
    task = await models.begin("a", is_stream=False)
    models.give("a", is_last=False, tokens=tokens)
    models.give("b")
    await asyncio.sleep(200)
    models.give("a")
    assert await task == [(winner, 200)]


async def test_a_stream_that_breaks_before_its_first_token_is_replaced_by_the_fallbacks():
    models = Models(after_s=3600)
    task = await models.begin("a")
    models.give("a", is_last=False, tokens=0)
    models.give("a", is_last=False, tokens=0, error_status=500)
    models.give("b")
    assert await task == [("b", 200)]
    assert models.failures == [("a", 500)]
