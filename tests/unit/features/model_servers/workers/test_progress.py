"""Slow servers keep their requests, hung ones lose them, and no answer is generated twice."""

import asyncio
import json
import threading
from contextlib import aclosing, asynccontextmanager, suppress
from queue import SimpleQueue

import pytest

from agent.features.model_servers.workers import request_watch, server_pool
from agent.wire.worker_settings import ServerTimeouts
from agent.workers.runtime.request_state import Work
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import TOKEN, answering, content
from tests.unit.features.model_servers.workers.test_server_pool import MODEL, told
from tests.unit.virtual_time import until

ROLE = '{"choices": [{"delta": {"role": "assistant", "content": ""}}]}'
THOUGHT = '{"choices": [{"delta": {"reasoning_content": "hm"}}]}'
END = '{"choices": [{"delta": {}, "finish_reason": "stop"}]}'
HOUR_S = 3600


def chat(text="slow", **more):
    return {"messages": [{"role": "user", "content": text}], "left_s": HOUR_S, **more}


class SlowServer(SmallModelServer):
    """Requests that begin with "slow" get the events that the test sends. Others are answered unless it hangs."""

    def __init__(self):
        super().__init__(MODEL)
        self.slow = []
        self.hangs = False
        self.over = threading.Event()
        self.routes["/v1/chat/completions"] = self.answer

    def answer(self, handler):
        body = handler.body
        with suppress(ConnectionError):
            if body["messages"][-1]["content"].startswith("slow"):
                self.answer_slowly(handler, body)
            elif self.hangs:
                self.over.wait()
            else:
                (handler.stream if body.get("stream") else handler.whole)(body, ["yes"])

    def answer_slowly(self, handler, body):
        events = SimpleQueue()
        self.slow.append(events)
        if not body.get("stream"):
            events.get()
            handler.whole(body, ["done"])
            return
        handler.begin_stream()
        while (event := events.get()) is not None:
            handler.event(event)

    def send(self, *events):
        for event in events:
            self.slow[0].put(event)

    def __exit__(self, *_):
        self.over.set()
        for events in self.slow:
            events.put(None)
        super().__exit__()


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(request_watch, "CHECK_EVERY_S", 0.002)
    with SlowServer() as found:
        yield found


@pytest.fixture
def wait(virtual_clock):
    async def let_pass(*steps_s):
        """Let the worker's threads see each step."""
        for seconds in (0, *steps_s):
            virtual_clock.advance(seconds)
            await asyncio.sleep(0.04)

    return let_pass


@asynccontextmanager
async def running(server, request, *, is_warm=True, **options):
    """Yield the worker, the replies so far, and the task that collects them."""
    replies = []

    async def collect():
        async with aclosing(worker.ask(**request)) as coming:
            async for reply in coming:
                replies.append(reply)  # noqa: PERF401 - the test reads them meanwhile

    async with answering(server, **options) as (worker, loaded):
        if len(options.get("urls", ())) > 1 and loaded.requests < 2 * options.get("requests", 1):
            await told(worker, lambda report: report.requests == 2 * options.get("requests", 1))
        for _ in range(is_warm * len(options.get("urls", [server]))):
            await worker.answer(**chat("hello"))
        task = asyncio.create_task(collect())
        await until(lambda: server.slow)
        try:
            yield worker, replies, task
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.parametrize(
    ("request_", "events", "is_warm", "limit_s"),
    [
        (chat(stream=True), [ROLE], True, 90),
        (chat(stream=True), [ROLE], False, 270),
        (chat("slow" * 2000, stream=True), [], True, 190),
        (chat(stream=True), [ROLE, TOKEN], True, 60),
        (chat(stream=True, tools=[{}]), [TOKEN], True, 300),
        (chat(max_tokens=30), [], True, 120),
        (chat(), [], True, 990),
    ],
)
async def test_a_silent_server_fails_the_request_at_its_limit(server, wait, request_, events, is_warm, limit_s):
    async with running(server, request_, is_warm=is_warm) as (_, replies, task):
        server.send(*events)
        await wait(limit_s - 3)
        if request_.get("stream"):
            server.send('{"type": "ping"}', ROLE)
        await wait()
        assert not task.done()
        await wait(4)
        await until(task.done)
    last = replies[-1]
    assert (last.status, last.ran.error_status, "hangs" in content(last)["error"]) == (503, 502, True)
    assert {reply.ran.answer_tokens for reply in replies} == {int(TOKEN in events)}


@pytest.mark.parametrize("is_answering", [False, True])
async def test_a_whole_answer_leaves_a_server_at_which_a_stream_has_stalled(server, wait, is_answering):
    async with running(server, chat(stream=True), requests=4) as (worker, _, stream):
        whole = asyncio.create_task(worker.replies(**chat()))
        await until(lambda: len(server.slow) == 2)
        server.hangs = not is_answering
        server.send(TOKEN)
        await wait(*[30.5] * 17)
        await until(stream.done)
        await wait(1)
        assert whole.done() != is_answering
        server.slow[1].put("")
        assert (await whole)[-1].status == (200 if is_answering else 503)


@pytest.mark.parametrize("request_", [chat(), chat(tools=[{}], stream=True)])
@pytest.mark.parametrize("owner", ["vllm", "llamacpp"])
async def test_a_frozen_server_loses_its_requests_after_a_minute(server, wait, owner, request_):
    server.owner = owner
    async with running(server, request_) as (_, replies, task):
        server.listing.clear()
        await wait(1, 57)
        assert not task.done()
        await wait(4)
        await until(task.done)
    last = replies[-1]
    assert (last.status, last.ran.error_status, "hangs" in content(last)["error"]) == (503, 502, True)


@pytest.mark.parametrize("has_listed_meanwhile", [False, True])
async def test_an_unknown_server_is_frozen_only_if_it_has_listed_its_models_during_an_answer(
    server, wait, has_listed_meanwhile
):
    async with running(server, chat()) as (_, replies, task):
        if has_listed_meanwhile:
            await wait(1.1, 0, 0, 0, 1.1)
        server.listing.clear()
        await wait(6, 61, 0)
        if not has_listed_meanwhile:
            await wait(600)
            server.send("")
        await task
    assert replies[-1].status == (503 if has_listed_meanwhile else 200)


@pytest.mark.parametrize("answers_others", [False, True])
async def test_a_server_that_is_slow_to_list_its_models_keeps_its_long_answer(server, wait, answers_others):
    server.owner = "vllm"
    async with running(server, chat()) as (worker, replies, task):
        for _ in range(4):
            server.listing.clear()
            await wait(6, 45)
            if answers_others:
                await worker.answer(**chat("hello"))
            else:
                server.listing.set()
                await wait(0, 0)
        server.send("")
        await task
    assert (replies[-1].status, len(server.slow)) == (200, 1)


@pytest.mark.slow
async def test_one_of_several_servers_keeps_its_whole_answer_while_only_its_checks_time_out(server, wait, monkeypatch):
    monkeypatch.setattr(server_pool, "SILENT_S", 1.0)  # also a socket's timeout, in real time
    monkeypatch.setattr(server_pool, "SEVERAL_EVERY_S", 0.05)
    with SmallModelServer(MODEL) as other:
        async with running(server, chat(), urls=[server.url, other.url], requests=2) as (worker, replies, task):
            other.refusal = 429, {"error": "full"}
            async with aclosing(worker.ask(**chat(stream=True))) as stream:
                token = asyncio.ensure_future(anext(stream))
                await until(lambda: len(server.slow) == 2)
                other.refusal = None
                server.listing.clear()
                for _ in range(50):  # long enough for two checks
                    server.slow[1].put(TOKEN)
                    await (token or anext(stream))
                    token = None
                    await wait(0.1)
                assert (await told(worker, lambda report: report.servers_down)).servers_down
            server.send("")
            await task
    assert '"done"' in content(replies[-1])["written"]


async def test_the_estimate_of_a_stream_stays_within_max_tokens(server):
    long_token = '{"choices": [{"delta": {"content": "Donaudampfschifffahrt"}}]}'
    async with running(server, chat(stream=True, max_tokens=4)) as (_, replies, _):
        server.send(long_token, long_token)
        await until(lambda: "".join(content(reply)["written"] for reply in replies).count("Donau") == 2)
    assert (replies[-1].ran.answer_tokens, replies[-1].ran.is_estimate) == (4, True)


async def test_the_timeouts_are_settings(server, wait):
    async with running(server, chat(stream=True)) as (worker, _, task):
        worker.set_timeouts(ServerTimeouts(first_token_s=5))
        await wait(6)
        await until(task.done)


async def test_reasoning_is_progress(server, wait):
    async with running(server, chat(stream=True)) as (_, replies, task):
        for _ in range(4):
            server.send(THOUGHT)
            await wait(50)
        server.send(END, "[DONE]")
        await task
    assert (replies[-1].status, replies[-1].ran.answer_tokens) == (200, 4)


@pytest.mark.parametrize(("events", "rounds"), [([], 20), ([TOKEN], 6)])
async def test_a_stream_waits_longer_at_a_server_that_answers_others(server, wait, events, rounds):
    async with running(server, chat(stream=True)) as (worker, _, task):
        server.send(*events)
        for _ in range(rounds):
            assert not task.done()
            await worker.answer(**chat("hello"))
            await wait(50.5)
        await until(task.done)


async def test_a_client_that_does_not_read_is_no_hang_of_the_server(server, wait):
    async with answering(server) as (worker, _), aclosing(worker.ask(**chat(stream=True))) as replies:
        first = asyncio.ensure_future(anext(replies))
        await until(lambda: server.slow)
        server.send(TOKEN)
        await first
        server.send(END, "[DONE]")
        await wait(100, 100)
        assert {reply.status async for reply in replies} == {200}


async def test_a_stream_that_times_out_before_its_first_token_moves_to_another_server(server, wait, monkeypatch):
    monkeypatch.setattr(request_watch, "hedge_if_late", lambda *_: None)
    with SmallModelServer(MODEL) as other:
        async with running(server, chat(stream=True), urls=[server.url, other.url]) as (worker, replies, task):
            server.send(ROLE)
            await wait(91)
            await task
            assert "hangs" in (await told(worker, lambda report: report.servers_down)).servers_down[0][1]
    text = "".join(content(reply)["written"] for reply in replies)
    assert (text.count('"role"'), '"slow "' in text) == (1, True)


@pytest.mark.parametrize("is_ollama", [False, True])
async def test_a_long_whole_answer_reports_progress_once_and_is_not_hedged(server, wait, is_ollama):
    server.tags = [] if is_ollama else None
    with SmallModelServer(MODEL) as other:
        async with running(server, chat(), urls=[server.url, other.url], requests=2) as (_, replies, task):
            if is_ollama:
                server.send(ROLE, TOKEN)
            await wait(0.5)
            assert not replies
            await wait(0.5, 0, 4, 4, 4, 4)
            assert [reply.ran.answer_tokens for reply in replies] == [1]
            server.send(TOKEN, END, "[DONE]")
            await task
        assert "slow" not in str(other.asked)
    answer = json.loads(content(replies[-1])["written"])
    assert answer["choices"][0]["message"]["content"] == ("aa" if is_ollama else "done")
    probes = [body for _, _, body in server.asked if body.get("max_tokens") == 1]
    assert bool(probes) != is_ollama


async def test_a_whole_answer_at_a_hung_server_reports_no_progress(server, wait):
    async with running(server, chat(), requests=2) as (_, replies, _):
        server.hangs = True
        await wait(1, 10, 10)
        assert {reply.ran.answer_tokens for reply in replies} == {0}


async def test_a_server_gets_no_probe_beyond_its_places(server, wait):
    async with running(server, chat(), is_warm=False):
        await wait(2, 10)
        assert len(server.asked) == 1


async def test_a_hedge_is_stopped_when_the_first_server_makes_progress(server, wait):
    with SmallModelServer(MODEL) as other:
        server.tags = []
        async with running(server, chat(), urls=[server.url, other.url]) as _:
            other.pause.clear()
            await wait(30)
            await until(lambda: "slow" in str(other.asked))
            server.send(TOKEN)
            await until(other.left.is_set)


@pytest.mark.parametrize(("is_stream", "is_ollama", "tokens"), [(True, False, 2), (False, True, 2), (False, False, 0)])
async def test_a_request_that_reaches_its_deadline_reports_its_work(server, wait, is_stream, is_ollama, tokens):
    server.tags = [] if is_ollama else None
    async with answering(server) as (worker, _):
        ran = []
        worker_answer = Work.answer

        def note(work, *arguments, **options):
            ran.append(arguments[3])
            worker_answer(work, *arguments, **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Work, "answer", note)
            task = asyncio.create_task(worker.replies(**chat("slow" * 100, stream=is_stream, left_s=0.9)))
            await until(lambda: server.slow)
            if tokens:
                server.send(TOKEN, TOKEN)
            await wait(0.9)
            await asyncio.wait([task])
            task.exception()
    assert (ran[-1].prompt_tokens, ran[-1].answer_tokens, ran[-1].is_estimate) == (104, tokens, True)
    assert ran[-1].run_us > 0
