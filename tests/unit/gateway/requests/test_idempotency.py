"""A model runs once for each idempotency key, whoever repeats the request."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from agent.foundation.errors import AtollError, Busy, Refused, Unreachable, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import Measurement, RequestOutcome
from agent.gateway.requests import idempotency as module
from agent.gateway.requests.idempotency import IdempotencyCache
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import CALL_LIMITED, DeadlineExceeded, KeyReused, KeySpent, RequestLost
from agent.logic.serving.request_endings import Ending
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.gateway_control_messages import KnownModel, model_key

MODEL = KnownModel(model_key("m", "1"), "m", "1", True, ())
ANSWER = InferenceResponse(200, b"{}", None, "home", ran=RunStats(run_us=5))


def asked(key: str = "k", body: bytes = b"{}", application: str = "local", left_s: float = 5) -> InferenceRequest:
    return InferenceRequest(
        "r",
        RoutingRequest(MODEL, ()),
        None,
        body,
        time.monotonic() + left_s,
        application,
        idempotency_key=key,
        tenant=application,
    )


class Disk:
    """Keys that outlive the gateway."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self.fault: Unreachable | None = None

    async def claim(self, key: bytes) -> bool:
        if self.fault is not None:
            raise self.fault
        is_new = key not in self.keys
        self.keys.add(key)
        return is_new

    def release(self, key: bytes) -> None:
        self.keys.discard(key)


class World:
    """A model whose runs are counted and end when they are let go."""

    def __init__(self) -> None:
        self.disk = Disk()
        self.once = IdempotencyCache(self.disk)
        self.runs = 0
        self.begun = asyncio.Event()
        self.gate = asyncio.Event()
        self.gate.set()
        self.act: Callable[[], InferenceResponse] = lambda: ANSWER

    async def run(self) -> InferenceResponse:
        self.runs += 1
        self.begun.set()
        await self.gate.wait()
        return self.act()

    async def ask(self, request: InferenceRequest | None = None) -> InferenceResponse:
        return await self.once.answer(request or asked(), RequestOutcome(), self.run)

    def fail(self, error: AtollError) -> None:
        def act() -> InferenceResponse:
            raise error

        self.act = act


@pytest.fixture
async def world() -> World:
    return World()


async def test_a_request_whose_client_leaves_and_repeats_it_is_billed_once_with_its_usage(world: World) -> None:
    outcomes = []

    async def handle():
        with Measurement(RequestOutcome(is_entry=True), outcomes.append) as outcome:
            outcome.answered(await world.once.answer(asked(), outcome, world.run))

    world.act = lambda: replace(ANSWER, ran=RunStats(compute_us=5, prompt_tokens=7))
    world.gate.clear()
    first = asyncio.create_task(handle())
    await world.begun.wait()
    first.cancel()
    world.gate.set()
    await asyncio.wait([first])
    await handle()
    (billed,) = (outcome for outcome in outcomes if outcome.is_entry)
    assert (billed.ending, billed.compute_us, billed.usage.prompt_tokens) == (Ending.ANSWERED, 5, 7)


async def test_a_repeat_of_code_that_a_limit_has_stopped_is_told_to_use_a_new_key(world: World) -> None:
    ran = RunStats(prompt_tokens=7, error_status=CALL_LIMITED, called=(Mock(),))
    world.act = lambda: replace(ANSWER, status=429, ran=ran)
    assert (await world.ask()).status == 429
    with pytest.raises(KeySpent, match="new key"):
        await world.ask()
    assert world.runs == 1


async def test_who_asks_again_hears_the_same_and_nothing_runs(world: World) -> None:
    assert await world.ask() == ANSWER
    again = await world.ask()
    assert (again.body, again.is_replayed, again.ran.run_us) == (b"{}", True, 0)
    assert (world.runs, world.once.replayed) == (1, 1)
    await world.ask(asked("other"))
    await world.ask(asked(application="camera"))
    assert world.runs == 3, "a key belongs to one application"


async def test_who_asks_meanwhile_waits_for_the_same_run(world: World) -> None:
    world.gate.clear()
    first = asyncio.create_task(world.ask())
    await world.begun.wait()
    second = asyncio.create_task(world.ask())
    with pytest.raises(DeadlineExceeded):
        await world.ask(asked(left_s=0.01))
    world.gate.set()
    assert [(await task).is_replayed for task in (first, second)] == [False, True]
    assert world.runs == 1


async def test_a_run_goes_on_when_its_caller_is_gone(world: World) -> None:
    world.gate.clear()
    first = asyncio.create_task(world.ask())
    await world.begun.wait()
    first.cancel()
    again = asyncio.create_task(world.ask())
    for _ in range(5):
        await asyncio.sleep(0)
    assert not first.done(), "it holds the memory of its body until the end"
    world.gate.set()
    assert (await again).is_replayed
    with pytest.raises(asyncio.CancelledError):
        await first
    assert world.runs == 1


async def test_a_key_is_for_one_request(world: World) -> None:
    await world.ask()
    for other in (asked(body=b"[]"), replace(asked(), header="2")):
        with pytest.raises(KeyReused, match="used for another request"):
            await world.ask(other)
    assert world.runs == 1


@pytest.mark.parametrize("error", [Busy("full"), Unreachable("no worker"), Refused("not here"), UsageError("wrong")])
async def test_what_did_not_run_may_be_asked_again(world: World, error: AtollError) -> None:
    world.fail(error)
    with pytest.raises(type(error)):
        await world.ask()
    world.act = lambda: replace(ANSWER, status=400)
    assert (await world.ask()).status == 400, "the worker refused it"
    world.act = lambda: ANSWER
    assert await world.ask() == ANSWER
    assert len(world.disk.keys) == 1


@pytest.mark.parametrize("error", [RequestLost("stopped"), DeadlineExceeded("late")])
async def test_what_may_have_run_is_never_run_again(world: World, error: AtollError) -> None:
    world.fail(error)
    with pytest.raises(type(error)):
        await world.ask()
    world.act = lambda: ANSWER
    with pytest.raises(KeySpent, match="or may have been"):
        await world.ask()
    world.once = IdempotencyCache(world.disk)
    with pytest.raises(KeySpent):
        await world.ask()
    with pytest.raises(KeySpent):
        await world.ask()
    assert world.runs == 1, "also after a restart"


async def test_nothing_runs_for_a_key_that_is_not_on_disk(world: World) -> None:
    world.disk.fault = Unreachable("the disk is full")
    with pytest.raises(Unreachable, match="the disk is full"):
        await world.ask()
    world.disk.fault = None
    assert await world.ask() == ANSWER
    assert world.runs == 1


@pytest.mark.parametrize(("bound", "value"), [("ANSWERS_BYTES_MAX", 3), ("ANSWER_LIFE_S", 0.0), ("ONCE_KEYS_MAX", 1)])
async def test_an_answer_that_is_not_kept_is_not_made_again(
    world: World, monkeypatch: pytest.MonkeyPatch, bound: str, value: Any
) -> None:
    monkeypatch.setattr(module, bound, value)
    await world.ask()
    await world.ask(asked("other"))
    with pytest.raises(KeySpent):
        await world.ask()
    assert world.runs == 2


async def test_requests_with_keys_are_bounded(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RUNNING_MAX", 1)
    world.gate.clear()
    first = asyncio.create_task(world.ask())
    await asyncio.sleep(0)
    with pytest.raises(Busy, match="the limit is 1"):
        await world.ask(asked("other"))
    world.gate.set()
    await first
    assert (await world.ask(asked("other"))).status == 200


async def test_each_answer_leaves_the_memory_after_ten_minutes_without_another_request():
    world = World()
    for key in ("first", "second"):
        await world.ask(asked(key))
        await asyncio.sleep(299)
    for kept in (2, 1, 0):  # after 598, 749 and 900 seconds
        assert sum(record.answer is not None for record in world.once._known.values()) == kept
        await asyncio.sleep(151)
    with pytest.raises(KeySpent):
        await world.ask(asked("second"))


@pytest.mark.parametrize("limit", ["ONCE_KEYS_MAX", "ANSWERS_BYTES_MAX"])
async def test_many_keys_of_one_application_do_not_push_out_those_of_another(monkeypatch, limit):
    monkeypatch.setattr(module, limit, 8)
    world = World()
    await world.ask(asked(application="voice"))
    for number in range(20):
        await world.ask(asked(str(number), application="batch"))
    assert (await world.ask(asked(application="voice"))).is_replayed


async def test_a_claimed_name_does_not_get_the_answer_of_a_revoked_token():
    world = World()
    await world.ask(asked(application="voice"))
    with pytest.raises(KeyReused):
        await world.ask(replace(asked(application="voice"), tenant="~voice"))
