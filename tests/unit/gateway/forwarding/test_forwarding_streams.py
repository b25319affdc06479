"""A request for several answers at another site: who takes over, and what a failure ends."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from test_forwarding import IN_DE, VIEW

from agent.drivers.system.clock import monotonic_s
from agent.features.language.gateway.unreported_answers import UnreportedAnswers
from agent.foundation.errors import AtollError, Unreachable
from agent.gateway.core.forwarded_answer_framing import CONTENT_TYPE
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.inference import InferenceHandler
from agent.logic.serving.error_responses import DeadlineExceeded, RequestLost
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.wire.gateway_settings import GatewayLimits
from tests.views import show

OnAnswer = Callable[[PeerResponse], Awaitable[None]]


def part(body: bytes, *, is_last: bool = False) -> PeerResponse:
    return PeerResponse(200, {"Atoll-Served-By": "there"}, body, is_cold=True, is_last=is_last)


class World:
    """``s1`` and ``s2`` answer as ``acts`` says; everybody else by one answer."""

    def __init__(self) -> None:
        self.state = SiteState(GatewayLimits(), Random(1))
        show(self.state, VIEW)
        self.audited: list[str] = []
        self.outcomes: list[tuple[int, str]] = []
        self.cancelled: list[str] = []
        self.acts: dict[str, Callable[[OnAnswer], Awaitable[PeerResponse]]] = {}
        audit = Mock(outcome=lambda *entry: self.outcomes.append(entry[-2:]), forward=self._write)
        members = SimpleNamespace(under_way={}, call=self._call)
        self.inference = InferenceHandler(self.state, members, audit)

    async def _write(self, _: object, __: object, receiver: Any, *___: object) -> None:
        self.audited.append(receiver)

    async def _call(
        self, remote: Any, *_: Any, headers: Any, before_sending: Any, on_answer: Any, **__: Any
    ) -> PeerResponse:
        await before_sending(None)
        assert headers["Accept"] == CONTENT_TYPE
        assert remote.site in self.audited
        try:
            if act := self.acts.get(remote.name):
                return await act(on_answer)
        except asyncio.CancelledError:
            self.cancelled.append(remote.name)
            raise
        return part(remote.name.encode(), is_last=True)

    async def ask(self, found: list[InferenceResponse], count: int = 100, *, wants_last_only=False, kind="") -> None:
        async def take(piece: InferenceResponse) -> None:
            found.append(piece)
            if len(found) == count:
                raise ConnectionResetError

        routing = replace(IN_DE, model=replace(IN_DE.model, kind_name=kind)) if kind else IN_DE
        request = InferenceRequest("r", routing, None, b"{}", monotonic_s() + 60, text_until=monotonic_s() + 3600)
        if wants_last_only:
            found.append(await self.inference.last_answer(request, RequestOutcome()))
        else:
            found.append(await self.inference.stream(request, RequestOutcome(), take))


@pytest.fixture
def world() -> World:
    return World()


async def gone(_: OnAnswer) -> PeerResponse:
    raise Unreachable("it is gone")


async def three(on_answer: OnAnswer) -> PeerResponse:
    await on_answer(part(b"1"))
    await on_answer(part(b"2"))
    return part(b"3", is_last=True)


async def test_answers_come_one_by_one_from_the_site_that_takes_over(world: World) -> None:
    world.acts = {"s1": gone, "s2": three}
    found: list[InferenceResponse] = []
    await world.ask(found)
    assert [(part.body, part.is_last) for part in found] == [(b"1", False), (b"2", False), (b"3", True)]
    assert {part.served_by for part in found} == {"there"}
    await asyncio.sleep(0)
    assert [text for _, text in world.outcomes] == ["it is gone", "200"]


async def test_one_answer_is_the_last(world: World) -> None:
    found: list[InferenceResponse] = []
    await world.ask(found)
    assert [(part.body, part.is_last) for part in found] == [(b"s1", True)]


@pytest.mark.parametrize("error", [Unreachable("cut"), DeadlineExceeded("late"), ValueError("odd")])
async def test_after_the_first_answer_nobody_takes_over(world: World, error: Exception) -> None:
    async def fail(on_answer: OnAnswer) -> PeerResponse:
        await on_answer(part(b"1"))
        raise error

    world.acts["s1"] = fail
    found: list[InferenceResponse] = []
    expected = RequestLost if isinstance(error, Unreachable) else type(error)
    with pytest.raises(expected):
        await world.ask(found)
    assert [response.body for response in found] == [b"1"]
    assert len(world.audited) == 1


async def test_another_site_takes_over_until_the_only_answer_that_the_caller_wants(world: World) -> None:
    async def fail(on_answer: OnAnswer) -> PeerResponse:
        await on_answer(part(b"at work"))
        raise Unreachable("cut")

    world.acts = {"s1": fail, "s2": three}
    found: list[InferenceResponse] = []
    await world.ask(found, wants_last_only=True)
    assert [(response.body, response.is_last) for response in found] == [(b"3", True)]


async def test_a_caller_who_leaves_stops_the_site(world: World) -> None:
    async def endless(on_answer: OnAnswer) -> PeerResponse:
        while True:
            await on_answer(part(b"1"))

    world.acts["s1"] = endless
    found: list[InferenceResponse] = []
    with pytest.raises(ConnectionResetError):
        await world.ask(found, count=3)
    await asyncio.sleep(0)
    assert (len(found), [text for _, text in world.outcomes]) == (3, ["given up"])
    assert +world.state.metrics.routing == {}


async def test_a_site_that_is_late_with_its_first_answer_gets_company(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.logic.routing.site_selection.HEDGE_UNKNOWN_MS", 20.0)

    async def never(_: OnAnswer) -> PeerResponse:
        await asyncio.Event().wait()
        raise AssertionError

    world.acts = {"s1": never, "s2": three}
    found: list[InferenceResponse] = []
    await world.ask(found)
    assert [part.body for part in found] == [b"1", b"2", b"3"]
    assert world.cancelled == ["s1"]


async def test_without_a_site_the_error_says_why(world: World) -> None:
    show(world.state, replace(VIEW, sites=()))
    with pytest.raises(AtollError, match="no site"):
        await world.ask([])


def text(site: str, tokens: int, *, is_last: bool = False, error_status: int = 0) -> PeerResponse:
    report = f"1;5;0;{tokens};0;{error_status};rack"
    return PeerResponse(200, {"Atoll-Served-By": site, "Atoll-Outcome": report}, b"{}", True, is_last)


async def healthy(on_answer: OnAnswer) -> PeerResponse:
    await on_answer(text("s2", 0))
    await on_answer(text("s2", 1))
    return text("s2", 2, is_last=True)


@pytest.mark.parametrize("fault", ["hang", "error", "cut"])
async def test_a_stream_fails_over_until_it_has_content(world: World, fault: str) -> None:
    async def stall(on_answer: OnAnswer) -> PeerResponse:
        await on_answer(text("s1", 0))
        if fault == "cut":
            raise Unreachable("cut")
        while True:
            await on_answer(text("s1", 0, error_status=500 * (fault == "error")))
            await asyncio.sleep(5)

    world.acts = {"s1": stall, "s2": healthy}
    await world.ask(found := [], kind="upstream")
    assert [(piece.served_by, piece.work.answer_tokens) for piece in found] == [("s2", 0), ("s2", 1), ("s2", 2)]


@pytest.mark.parametrize("wants_last_only", [False, True])
async def test_a_slow_text_that_makes_progress_goes_to_no_second_site(world: World, wants_last_only) -> None:
    async def slow(on_answer: OnAnswer) -> PeerResponse:
        for tokens in range(1, 10):
            await on_answer(text("s1", tokens))
            await asyncio.sleep(20)
        return text("s1", 10, is_last=True)

    world.acts = {"s1": slow, "s2": healthy}
    await world.ask(found := [], kind="upstream", wants_last_only=wants_last_only)
    assert ({piece.served_by for piece in found}, len(world.audited)) == ({"s1"}, 1)


async def test_of_two_sites_that_have_a_text_only_the_first_to_make_progress_goes_on(world: World) -> None:
    async def wake_late(on_answer: OnAnswer) -> PeerResponse:
        await asyncio.sleep(15)
        await on_answer(text("s1", 1))
        await asyncio.sleep(1)
        assert world.cancelled == ["s2"]
        return text("s1", 10, is_last=True)

    world.acts = {"s1": wake_late, "s2": lambda _: asyncio.sleep(600)}
    await world.ask(found := [], kind="upstream", wants_last_only=True)
    assert found[0].served_by == "s1"


def events(*contents: Any) -> dict[str, str]:
    return {"written": "".join(f"data: {json.dumps(content)}\n\n" for content in contents)}


def chunk(reason: str | None = None, **delta: str) -> dict[str, Any]:
    return {"choices": [{"delta": delta, "finish_reason": reason}]}


def wrap(key: str, content: Any, *, is_binary: bool) -> tuple[bytes, int | None]:
    if is_binary:
        return b"{}" + bytes(4) + json.dumps(content).encode(), 2
    return json.dumps({key: [{"data": [json.dumps(content)]}]}).encode(), None


ROLE = events(chunk(role="assistant", content=""))
USAGE = {"prompt_tokens": 9, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 2}}
MESSAGE_START = {"type": "message_start", "message": {"usage": {"input_tokens": 9, "output_tokens": 1}}}
NO_TOKENS = (0, 0, False, 0)


@pytest.mark.parametrize("is_binary", [False, True])
@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        ([{"text": ""}, {"text": "a"}, {"text": "", "usage": USAGE}], [NO_TOKENS, (10, 1, True, 0), (7, 5, False, 0)]),
        ([{"data": [], "usage": {"prompt_tokens": 3}}], [(3, 0, False, 0)]),
        ([{"written": json.dumps({"choices": [], "usage": USAGE}, indent=1)}], [(7, 5, False, 0)]),
        ([ROLE, events(chunk(content="a"), chunk("stop", content="b"))], [NO_TOKENS, (10, 2, True, 0)]),
        ([events(MESSAGE_START), events({"type": "error", "error": {}})], [NO_TOKENS, (0, 0, False, 500)]),
        ([ROLE, {"written": ""}], [NO_TOKENS, (0, 0, False, 502)]),
        (["no object"], [NO_TOKENS]),
    ],
)
def test_the_figures_that_an_older_site_does_not_report_are_read_from_its_answers(
    pieces: list[Any], expected: list[tuple[int, int, bool, int]], *, is_binary: bool
) -> None:
    body, json_bytes = wrap("inputs", {"prompt": "four" * 10}, is_binary=is_binary)
    unreported = UnreportedAnswers(InferenceRequest("r", IN_DE, json_bytes and str(json_bytes), body, 0.0))
    found = []
    for piece in pieces:
        answer = InferenceResponse(
            200, *wrap("outputs", piece, is_binary=is_binary), "old", is_last=piece is pieces[-1]
        )
        work = unreported.complete(answer).work
        found.append((work.prompt_tokens, work.answer_tokens, work.is_estimate, work.error_status))
        reported = replace(answer, ran_elsewhere=RunStats(compute_us=1))
        assert unreported.complete(reported) is reported
    assert found == expected
