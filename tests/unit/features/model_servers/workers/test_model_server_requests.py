"""The worker that asks a model server, in threads, between the gateway's own end and a small server."""

import asyncio
import json
import os
import threading
import time
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.drivers.system.linux_calls import memfd_create
from agent.features.language.logic.translation.routes import ROUTES, upstream_request
from agent.features.model_servers.drivers.model_server_client import ModelServer, ServerConnection
from agent.features.model_servers.workers import server_pool
from agent.features.model_servers.workers.model_server_proxy import ModelServerWorker
from agent.gateway.core.worker_link import WorkerLink
from agent.logic.distribution.manifest import digest_of_data
from agent.wire.worker_messages import FROM_WORKER, TO_WORKER, AttachGateway, LoadModel, ModelLoaded, ModelRefused
from agent.workers.runtime import request_state
from agent.workers.runtime.control_channel import ControlChannel
from tests.unit.drivers.small_model_server import TOO_LONG, Handler, SmallModelServer
from tests.unit.workers.fake_gateway import TURN, text_request

KEY = b"12345678"
SLOTS = 16
TOKEN = '{"choices": [{"delta": {"content": "a"}}]}'
QUESTION = {"messages": [{"role": "user", "content": "one two three"}], "tools": [{"type": "x"}]}


class Worker:
    """Plays the control process and the gateway."""

    def __init__(self, *urls, requests=1, is_public=False):
        ours, theirs = pair()
        self.channel = BlockingChannel(ours)
        self.its_channel = BlockingChannel(theirs)
        servers = [ModelServer(url, is_public=is_public) for url in urls]
        worker = ModelServerWorker(ControlChannel(self.its_channel), servers, requests)
        self.set_timeouts = worker.set_timeouts
        self.pool = worker.pool
        self.state = TemporaryDirectory()
        self.pool.cache_owner.folder = Path(self.state.name)
        self.thread = threading.Thread(target=worker.run)
        self.thread.start()
        doorbell, other = doorbell_pair()
        slots = SharedSlots.create(SLOTS, 1 << 20)
        attach = TO_WORKER.pack(AttachGateway(SLOTS, slots.slot_bytes))
        self.channel.send(attach, [other.fileno(), slots.fileno()])
        other.close()
        self.link = WorkerLink(0, doorbell, slots)

    async def load(self, upstream):
        content = upstream.encode()
        descriptor = memfd_create("model")
        os.write(descriptor, content)
        digest = digest_of_data(content)
        message = LoadModel(KEY, "llama", "1", "berlin", digest, ())
        self.channel.send(TO_WORKER.pack(message), [descriptor])
        os.close(descriptor)
        return await self.told()

    async def told(self):
        async with asyncio.timeout(5):
            data, _ = await asyncio.to_thread(self.channel.receive)
        return FROM_WORKER.unpack(data)

    def ask(self, left_s=5.0, text_until=0.0, turn=TURN, **request):
        return self.link.stream(
            text_request(request), None, KEY, time.monotonic() + left_s, turn, text_until=text_until
        )

    async def replies(self, **request):
        async with aclosing(self.ask(**request)) as replies:
            return [reply async for reply in replies]

    async def answer(self, **request):
        """Status and content of each answer."""
        async with aclosing(self.ask(**request)) as replies:
            return [(reply.status, content(reply)) async for reply in replies]


def content(reply):
    found = json.loads(reply.body)
    return json.loads(found["outputs"][0]["data"][0]) if reply.status == 200 else found


@asynccontextmanager
async def answering(small, upstream="big/llama3.2:3b", urls=(), **options):
    worker = Worker(*(urls or [small.url]), **options)
    try:
        yield worker, await worker.load(upstream)
    finally:
        worker.pool.use(())
        worker.link.close()
        worker.channel.close()
        worker.thread.join()
        worker.its_channel.close()
        worker.state.cleanup()


@pytest.fixture
def small():
    with SmallModelServer("llama3.2:3b") as found:
        yield found


async def test_requests_and_answers_pass_through_whole(small) -> None:
    async with answering(small) as (worker, loaded):
        assert isinstance(loaded, ModelLoaded)
        assert loaded.providers == ("big",)
        ((status, found),) = await worker.answer(**QUESTION, stream=False, task=None)
        assert status == 200
        written = json.loads(found["written"])
        assert written["choices"][0]["message"]["content"] == "three two one"
        assert written["system_fingerprint"] == "fp_ollama"
        assert small.asked[0][0] == "/v1/chat/completions"
        assert small.asked[0][2] == {**QUESTION, "stream": False, "model": "llama3.2:3b"}
        ((_, found),) = await worker.answer(task="embedding", input="a b")
        assert json.loads(found["written"])["data"][0]["embedding"] == [0.5, -0.25]
        assert small.asked[1][2] == {"input": "a b", "model": "llama3.2:3b"}


async def test_a_stream_comes_piece_by_piece(small) -> None:
    small.pause.clear()
    async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION, stream=True)) as replies:
        first = await anext(replies)
        assert not first.is_last
        assert '"three "' in content(first)["written"]
        assert not small.left.is_set()
    assert small.left.wait(5), "closing the request did not free the server"


@pytest.mark.parametrize("is_stream", [True, False])
async def test_the_last_answer_has_the_numbers_of_tokens(small, is_stream, monkeypatch, virtual_clock) -> None:
    answer = Handler.do_POST
    monkeypatch.setattr(Handler, "do_POST", lambda handler: (virtual_clock.advance(1.0), answer(handler)))
    async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION, stream=is_stream)) as replies:
        found = [reply async for reply in replies]
        ran = found[-1].ran
        assert (ran.prompt_tokens, ran.answer_tokens) == (26, 3)
        assert 0 < ran.prompt_us < ran.run_us
        text = "".join(content(reply)["written"] for reply in found)
        if is_stream:
            assert text.count("data: ") == 6
            assert text.endswith("\n\ndata: [DONE]\n\n")


async def test_a_long_silence_does_not_end_a_request(small, monkeypatch, virtual_clock) -> None:
    monkeypatch.setattr(request_state, "SILENCE_S", 0.2)
    small.pause.clear()
    async with answering(small) as (worker, _):
        replies = worker.ask(1.5, text_until=time.monotonic() + 60, **QUESTION, stream=True)
        async with aclosing(replies), asyncio.timeout(5):
            assert '"three "' in content(await anext(replies))["written"]
            for _ in range(8):
                virtual_clock.advance(0.2)
                assert content(await anext(replies))["written"].startswith(": ")
            assert not small.left.is_set()
            # The client leaves, and the connection ends a little later.
            monkeypatch.setattr(request_state, "SILENCE_S", 0.0)
            tries, end = iter(range(3)), ServerConnection.end

            def late(connection):
                if next(tries, None) is None:
                    end(connection)

            monkeypatch.setattr(ServerConnection, "end", late)
        assert await asyncio.to_thread(small.left.wait, 5)
        small.pause.set()
        monkeypatch.setattr(request_state, "SILENCE_S", 0.2)
        assert [status for status, _ in await worker.answer(**QUESTION)] == [200]


async def test_a_late_answer_is_ended_at_the_server(small) -> None:
    small.pause.clear()
    async with answering(small) as (worker, _):
        ((status, found),) = await worker.answer(left_s=0.2, **QUESTION)
        assert (status, "deadline" in found["error"]) == (504, True)
        assert small.left.wait(5)


@pytest.mark.parametrize(
    ("status", "told", "text", "has_run"),
    [
        (400, 400, TOO_LONG, True),
        (500, 500, TOO_LONG, True),
        (404, 404, TOO_LONG, False),
        (429, 429, TOO_LONG, False),
        (401, 502, f"the model server refuses this site: {TOO_LONG}", False),
        (307, 502, "the model server answers with status 307", True),
    ],
)
async def test_its_errors_keep_status_and_text(small, status, told, text, has_run) -> None:
    """Without a run time, other sites are asked too."""
    small.refusal = status, {"error": {"message": TOO_LONG, "type": "x", "code": "a_code"}}
    async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION)) as replies:
        reply = await anext(replies)
        fields = {"server_fields": {"type": "x"}} if status == told else {}
        assert (reply.status, json.loads(reply.body)) == (told, {"error": text, "code": "a_code", **fields})
        assert bool(reply.ran.run_us) == has_run


async def test_a_server_that_goes_away_is_told_and_asked_until_it_is_back(small, monkeypatch) -> None:
    monkeypatch.setattr(server_pool, "RETRY_EVERY_S", 0.02)
    async with answering(small) as (worker, loaded):
        small.stop()
        ((status, found),) = await worker.answer(**QUESTION)
        assert (status, "Connection refused" in found["error"]) == (503, True)
        refused = await worker.told()
        assert isinstance(refused, ModelRefused)
        assert refused.is_temporary
        assert "Connection refused" in refused.reason
        small.start()
        assert await worker.told() == loaded


async def test_a_model_that_the_server_lacks_is_named_with_those_it_has(small) -> None:
    async with answering(small, "big/llama3.2:1b") as (_, refused):
        assert isinstance(refused, ModelRefused)
        assert "no model 'llama3.2:1b'; it has llama3.2:3b" in refused.reason


async def test_an_answer_that_is_cut_off_is_an_error(small) -> None:
    small.refusal = 200, b'{"choices": ['
    async with answering(small) as (worker, _):
        ((status, found),) = await worker.answer(**QUESTION)
        assert (status, "cut off" in found["error"]) == (503, True)


@pytest.mark.parametrize("is_chunked", [True, False])
async def test_a_stream_that_is_cut_off_ends_with_an_error(small, monkeypatch, is_chunked) -> None:
    def stream(handler, *_):
        handler.send_response(200)
        handler.send_header(*(("Transfer-Encoding", "chunked") if is_chunked else ("Connection", "close")))
        handler.end_headers()
        if is_chunked:
            handler.event(TOKEN)
        else:
            handler.wfile.write(f"data: {TOKEN}\n\n".encode())

    monkeypatch.setattr(Handler, "stream", stream)
    async with answering(small) as (worker, _):
        first, (status, found) = await worker.answer(**QUESTION, stream=True)
        assert first == (200, {"written": f"data: {TOKEN}\n\n"})
        assert status == 503
        assert "closed the connection before the end of its answer" in found["error"]


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
async def test_events_are_whole_wherever_the_stream_is_cut(small, monkeypatch, line_end) -> None:
    def stream(handler, *_):
        handler.begin_stream()
        for byte in f"data: {TOKEN}\n\ndata: {TOKEN}\n\ndata: [DONE]\n\n".replace("\n", line_end).encode():
            handler.wfile.write(b"1\r\n%c\r\n" % byte)

    monkeypatch.setattr(Handler, "stream", stream)
    monkeypatch.setattr("agent.features.model_servers.drivers.http_response_reader.READ_BYTES", 1)
    async with answering(small) as (worker, _):
        pieces = [piece["written"] for _, piece in await worker.answer(**QUESTION, stream=True)]
        assert "".join(pieces) == f"data: {TOKEN}\n\n" * 2 + "data: [DONE]\n\n"
        assert all(piece.endswith("\n\n") for piece in pieces)


async def test_a_stream_that_has_its_announced_length_needs_no_end_mark(small, monkeypatch) -> None:
    def stream(handler, *_):
        handler.send_response(200)
        handler.send_header("Content-Length", "10")
        handler.end_headers()
        handler.wfile.write(b"data: {}\n\n")

    monkeypatch.setattr(Handler, "stream", stream)
    async with answering(small) as (worker, _):
        statuses, pieces = zip(*await worker.answer(**QUESTION, stream=True), strict=True)
        assert set(statuses) == {200}
        assert {"written": "data: {}\n\n"} in pieces


async def test_status_404_is_the_servers_failure_unless_the_client_wants_another_task(small):
    async def read_failure(**request):
        small.refusal = 404, {"error": "no route"}
        async with aclosing(worker.ask(**request)) as replies:
            return (await anext(replies)).ran.error_status

    async with answering(small) as (worker, _):
        assert await read_failure(**QUESTION) == 502
        small.refusal = None
        await worker.answer(**QUESTION)
        assert await read_failure(task="embedding", input="a") == 0
        assert await read_failure(**QUESTION) == 502


def answer_with_chunk(monkeypatch, chunk, content_type="text/event-stream"):
    def answer(handler):
        handler.rfile.read(int(handler.headers["Content-Length"]))
        handler.send_response(200)
        handler.send_header("Content-Type", content_type)
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        handler.wfile.write(b"%x\r\n%b\r\n0\r\n\r\n" % (len(chunk), chunk))

    monkeypatch.setattr(Handler, "do_POST", answer)


@pytest.mark.parametrize(("more", "status"), [(b"", 200), (b', "finish_reason": null', 503)])
async def test_clients_of_a_server_that_never_marks_an_end_get_no_error(small, monkeypatch, more, status):
    answer_with_chunk(monkeypatch, b'data: {"choices": [{"delta": {"content": "a"}%b}]}\n\n' % more)
    async with answering(small) as (worker, _), aclosing(worker.ask(**QUESTION, stream=True)) as replies:
        *_, last = [reply async for reply in replies]
        assert (last.status, last.ran.error_status) == (status, 502)


@pytest.mark.parametrize("answer", [(b"<html>\n\nMaintenance</html>", "text/html"), (b"data: [DONE]\n\n",)])
async def test_a_stream_without_an_answer_is_an_error(small, monkeypatch, answer):
    answer_with_chunk(monkeypatch, *answer)
    async with answering(small) as (worker, _):
        ((status, found),) = await worker.answer(**QUESTION, stream=True)
        assert (status, "has no answer" in found["error"]) == (503, True)


async def test_the_number_one_asks_for_a_stream(small):
    async with answering(small) as (worker, _):
        *_, (status, found) = await worker.answer(**QUESTION, stream=1)
        assert (status, "[DONE]" in found["written"]) == (200, True)


def translated(path="/messages", **more):
    asked = {"model": "llama", "messages": QUESTION["messages"], **more}
    is_stream = more.get("stream", False)
    return upstream_request(ROUTES[path], asked, 1 << 20, is_stream=is_stream) | {"stream": is_stream}


async def test_a_server_that_has_the_client_s_api_gets_the_request_as_it_is(small) -> None:
    answer = {"type": "message", "usage": {"input_tokens": 7, "output_tokens": 2}}
    small.routes["/v1/messages"] = lambda handler: handler.answer(200, answer)
    async with answering(small) as (worker, _), aclosing(worker.ask(**translated(container="c"))) as replies:
        reply = await anext(replies)
    assert content(reply) == {"written": json.dumps(answer), "is_native": True}
    assert (reply.ran.prompt_tokens, reply.ran.answer_tokens) == (7, 2)
    ((_, _, body),) = small.asked
    assert body == {"model": "llama3.2:3b", "messages": QUESTION["messages"], "container": "c"}


async def test_a_stream_in_the_client_s_api_has_its_own_end_and_numbers(small) -> None:
    def stream(handler):
        handler.send_response(200)
        handler.send_header("Connection", "close")
        handler.end_headers()
        handler.wfile.write(
            b'data: {"message": {"usage": {"input_tokens": 7, "output_tokens": 0}}}\n\n'
            b'data: {"usage": {"output_tokens": 9}}\n\ndata: {"type": "message_stop"}\n\n'
        )

    small.routes["/v1/messages"] = stream
    async with answering(small) as (worker, _), aclosing(worker.ask(**translated(stream=True))) as replies:
        last = [reply async for reply in replies][-1]
    assert (last.status, last.ran.prompt_tokens, last.ran.answer_tokens) == (200, 7, 9)


async def test_a_server_without_the_client_s_api_gets_the_translation(small) -> None:
    async with answering(small) as (worker, _):
        ((status, found),) = await worker.answer(**translated())
        assert (status, found.keys()) == (200, {"written"})
        assert [path for path, _, _ in small.asked] == ["/v1/messages", "/v1/chat/completions"]
        assert small.asked[1][2].keys() == {"model", "messages", "stream"}
        ((status, found),) = await worker.answer(**translated(container="c"))
        assert (status, found["error"]) == (400, "'container' is not supported; leave it out")
