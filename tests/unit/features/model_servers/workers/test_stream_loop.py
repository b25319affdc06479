"""Many streams over one connection to the gateway."""

import asyncio
import json
import threading
from contextlib import aclosing, suppress

import pytest

from agent.features.model_servers.workers import stream_loop
from agent.features.model_servers.workers.stream_loop import DELAY_S_MAX, find_round_s
from tests.unit.drivers.small_model_server import Handler, SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import answering, content

DONE = "data: [DONE]\n\n"


def event(text):
    return f"data: {json.dumps({'choices': [{'text': text}]})}\n\n"


@pytest.fixture
def small(monkeypatch):
    """Its streams count to 100. With the prompt "endless", one goes on until the site closes the connection."""

    def answer(handler):
        prompt = json.loads(handler.rfile.read(int(handler.headers["Content-Length"])))["prompt"]
        handler.close_connection = True
        handler.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n" + event(prompt).encode())
        server.may_go_on.wait(20)
        if prompt != "endless":
            handler.wfile.write((count(prompt) + DONE).encode())
            return
        handler.connection.settimeout(0.2)
        with suppress(ConnectionError):
            while True:
                try:
                    handler.wfile.write(event("x" * 50_000).encode())
                except TimeoutError:
                    server.is_slowed.set()
        server.left.set()

    monkeypatch.setattr(Handler, "do_POST", answer)
    with SmallModelServer("llama3.2:3b") as server:
        server.may_go_on = threading.Event()
        server.is_slowed = threading.Event()
        yield server


def count(prompt):
    return "".join(event(f'{prompt} "{number}"') for number in range(100))


async def test_each_stream_gets_its_first_token_alone_and_the_rest_together(small):
    async with answering(small) as (worker, _):
        streams = {prompt: worker.ask(30, prompt=prompt, stream=True) for prompt in "abcdefgh"}
        for prompt, replies in streams.items():
            assert content(await anext(replies))["written"] == event(prompt)
        small.may_go_on.set()
        for prompt, replies in reversed(streams.items()):
            rest = [reply async for reply in replies]
            assert "".join(content(reply)["written"] for reply in rest) == count(prompt) + DONE
            assert rest[-1].ran.answer_tokens == 101
            assert len(rest) < 5


async def test_the_end_of_a_stream_waits_for_no_round(small, monkeypatch):
    monkeypatch.setattr(stream_loop, "find_round_s", lambda *_: 3600)
    async with answering(small) as (worker, _), asyncio.timeout(20):
        for prompt in "abc":  # the first round is followed by that rest
            small.may_go_on.clear()
            replies = worker.ask(30, prompt=prompt, stream=True)
            await anext(replies)
            small.may_go_on.set()
            assert content(await anext(replies))["written"] == count(prompt) + DONE


@pytest.mark.parametrize("is_gateway_lost", [False, True])
async def test_a_client_that_does_not_read_slows_only_its_own_stream(small, is_gateway_lost):
    async with answering(small) as (worker, _):
        async with aclosing(worker.ask(60, prompt="endless", stream=True)) as replies:
            await anext(replies)
            small.may_go_on.set()
            assert await asyncio.to_thread(small.is_slowed.wait, 20)
            *_, (_, last) = await worker.answer(prompt="a", stream=True)
            assert last["written"].endswith(DONE)
            assert "xxx" in content(await anext(replies))["written"]
            if is_gateway_lost:
                worker.link.close()
        assert await asyncio.to_thread(small.left.wait, 20)


def test_few_streams_get_each_token_and_many_wait_a_limited_time():
    assert find_round_s(8, 8) <= 1 / 50
    assert find_round_s(1, 2000) * 2000 == pytest.approx(DELAY_S_MAX)
