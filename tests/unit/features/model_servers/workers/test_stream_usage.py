"""The worker learns the tokens of streams, and the client receives what it would from the server itself."""

import json
import threading
from contextlib import aclosing
from dataclasses import replace

import pytest

from agent.features.language.logic.token_estimates import estimate_prompt
from agent.features.model_servers.workers import model_server_answers, stream_usage
from tests.unit.drivers.small_model_server import Handler, SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import QUESTION, answering, content
from tests.unit.workers.fake_gateway import TURN

WORD = {"choices": [{"delta": {"content": ', "usage": null'}, "finish_reason": None}]}
FINISH = {"choices": [{"delta": {}, "finish_reason": "stop"}]}
USAGE = {"choices": [], "usage": {"prompt_tokens": 26, "completion_tokens": 2}}
TIMINGS = {"timings": {"prompt_n": 26, "predicted_n": 2}}
PLAIN = [WORD, FINISH]
WITH_NULL = [event | {"usage": None} for event in PLAIN]


async def stream_from(monkeypatch, unasked, asked, count, turn=TURN):
    """Return the replies of each stream, and which requests have asked for usage. ``asked``: events, or a status."""

    def stream(handler, body, _words):
        events = asked if "stream_options" in body else unasked
        if isinstance(events, int):
            handler.answer(events, {"error": "unknown field"})
            return
        handler.send_response(200)
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        for event in events:
            handler.event(json.dumps(event))
        handler.wfile.write(b"0\r\n\r\n")

    monkeypatch.setattr(Handler, "stream", stream)
    streams = []
    with SmallModelServer("llama3.2:3b") as small:
        async with answering(small) as (worker, _):
            for _ in range(count):
                async with aclosing(worker.ask(**QUESTION, stream=True, turn=turn)) as replies:
                    streams.append([reply async for reply in replies])
    return streams, ["stream_options" in body for *_, body in small.asked]


@pytest.mark.parametrize(
    ("unasked", "asked", "questions", "estimates"),
    [
        (PLAIN, [*PLAIN, USAGE], [0, 1, 1], [1, 0, 0]),
        (PLAIN, [*WITH_NULL, USAGE], [0, 1, 1], [1, 0, 0]),
        (WITH_NULL, [*WITH_NULL, USAGE], [0, 1, 1], [1, 0, 0]),
        (PLAIN, [*PLAIN, USAGE | {"choices": [{"delta": {}}]}], [0, 1, 1], [1, 0, 0]),
        ([*PLAIN, USAGE], [*PLAIN, USAGE], [0, 0, 0], [0, 0, 0]),
        ([WORD, FINISH | TIMINGS], [*PLAIN, USAGE | TIMINGS], [0, 0, 0], [0, 0, 0]),
        (PLAIN, PLAIN, [0, 1, 1], [1, 1, 1]),
        (PLAIN, 422, [0, 1, 0, 0], [1, 1, 1]),
        (PLAIN, 500, [0, 1, 0, 0], [1, 1, 1]),
    ],
)
async def test_tokens_are_counted_and_the_stream_is_unchanged(monkeypatch, unasked, asked, questions, estimates):
    streams, has_asked = await stream_from(monkeypatch, unasked, asked, 3)
    assert has_asked == questions
    for replies, is_estimate in zip(streams, estimates, strict=True):
        received = "".join(content(reply)["written"] for reply in replies)
        assert received == "".join(f"data: {json.dumps(event)}\n\n" for event in unasked)
        ran = replies[-1].ran
        assert (ran.is_estimate, ran.error_status) == (is_estimate, 0)
        assert (ran.prompt_tokens, ran.answer_tokens) == ((11, 1) if is_estimate else (26, 2))


async def test_a_stream_without_its_end_fails_and_keeps_its_tokens(monkeypatch):
    (replies,), _ = await stream_from(monkeypatch, [WORD, WORD], [], 1)
    last = replies[-1]
    assert (last.status, last.ran.error_status, last.ran.answer_tokens) == (503, 502, 2)


@pytest.mark.parametrize("unasked", [PLAIN, WITH_NULL, [*PLAIN, USAGE], [WORD, FINISH | TIMINGS]])
async def test_an_applications_first_stream_is_exact_and_unchanged(monkeypatch, unasked):
    monkeypatch.setattr(stream_usage, "PROBE_WAIT_S", 5)
    turn = replace(TURN, cache_salt=b"s" * 16)
    streams, requests = await stream_from(monkeypatch, unasked, [*WITH_NULL, USAGE], 2, turn)
    assert len(requests) == 3
    for replies in streams:
        received = "".join(content(reply)["written"] for reply in replies)
        assert received == "".join(f"data: {json.dumps(event)}\n\n" for event in unasked)
        assert (replies[-1].ran.prompt_tokens, replies[-1].ran.is_estimate) == (26, False)


@pytest.mark.parametrize(("wait_s", "gap_s", "is_last"), [(5, 0.1, True), (0.01, 5, False)])
async def test_the_finish_reason_waits_for_the_usage_but_not_for_long(monkeypatch, wait_s, gap_s, is_last):
    has_left = threading.Event()
    send = Handler.event

    def send_usage_late(handler, text):
        if "usage" in text:
            has_left.wait(gap_s)
        send(handler, text)

    monkeypatch.setattr(Handler, "event", send_usage_late)
    monkeypatch.setattr(model_server_answers, "USAGE_WAIT_S", wait_s)
    with SmallModelServer("llama3.2:3b") as small:
        async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION, stream=True)) as replies:
            reply = await anext(replies)
            while '"stop"' not in content(reply)["written"]:
                reply = await anext(replies)
            has_left.set()
    assert (reply.is_last, reply.ran.is_estimate) == (is_last, not is_last)


@pytest.mark.parametrize("kind", ["image_url", "input_image", "image"])
def test_an_estimate_includes_pictures(kind):
    assert estimate_prompt({"messages": [{"content": [{"type": kind}, {"text": "four"}]}]}) == 512 + 1 + 4
