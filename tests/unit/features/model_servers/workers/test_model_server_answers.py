"""What the gateway gets of a server's errors, binary answers and cloud models."""

import base64
import json

import pytest

from agent.features.model_servers.workers import server_pool
from agent.wire.worker_messages import ModelLoaded, ModelRefused
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import QUESTION, TOKEN, answering, content
from tests.unit.features.model_servers.workers.test_server_pool import MODEL, statuses, two, with_both  # noqa: F401 - a fixture

CHAT = "/v1/chat/completions"
ROLE = '{"choices": [{"delta": {"role": "assistant", "content": ""}}]}'
BUSY = {"error": {"message": "server busy, please try again.", "type": "api_error"}}
CLOUD = {"name": MODEL, "remote_host": "https://cloud.test"}


@pytest.fixture
def server():
    with SmallModelServer(MODEL, "acme-merger") as found:
        yield found


def stream(server, *events):
    def answer(handler):
        handler.begin_stream()
        for event in (*events, "[DONE]"):
            handler.event(event if isinstance(event, str) else json.dumps(event))

    server.routes[CHAT] = answer


@pytest.mark.parametrize(
    ("message", "status"),
    [("Input validation error: no", 422), ("Model is overloaded", 429), ("Request failed during generation", 500)],
)
async def test_an_error_before_the_first_token_gets_a_status_of_its_own(server, message, status):
    stream(server, ROLE, {"error": {"message": message, "http_status_code": 422}})
    async with answering(server) as (worker, _):
        assert await worker.answer(**QUESTION, stream=True) == [(status, {"error": message})]


@pytest.mark.parametrize(
    ("header", "seconds"), [("7", 7), ("0.2", 1), ("Mon, 01 Jan 2001 00:00:00 GMT", 1), ("x", None)]
)
async def test_retry_after_is_passed_on(server, header, seconds):
    server.refusal = 429, {"error": "slow down"}, [("Retry-After", header)]
    async with answering(server) as (worker, _):
        assert (await worker.answer(**QUESTION))[0][1].get("retry_after") == seconds


@pytest.mark.parametrize(
    "refusal",
    [(503, BUSY), (503, b"wait", [("Retry-After", "1")]), (500, {"error": {"message": "Failed to parse tools: x"}})],
)
async def test_overload_and_mistakes_set_no_server_aside(two, refusal):  # noqa: F811
    async with with_both(two[0].url, two[1].url) as worker:
        two[0].refusal = two[1].refusal = refusal
        assert await statuses(worker, 8) == {503 if refusal[0] == 503 else 400}
        assert not worker.pool._choice.health.troubled


async def test_no_error_shows_the_address_or_another_model(server, capsys):
    text = f"the runner at 127.0.0.1:{server.port} has only acme-merger"
    async with answering(server) as (worker, _):
        server.refusal = 500, {"error": text}
        replies = await worker.replies(**QUESTION)
        server.refusal = None
        stream(server, TOKEN, {"error": {"message": text}})
        replies += await worker.replies(**QUESTION, stream=True)
        server.stop()
        replies += await worker.replies(**QUESTION)
        server.start()
    bodies = b"".join(reply.body for reply in replies)
    assert (bodies.count(b"the runner at (hidden) has only (hidden)"), b"Connection refused" in bodies) == (2, True)
    assert b"127.0.0.1" not in bodies
    assert server.url in capsys.readouterr().err


async def test_binary_vectors_pass_only_to_a_gateway_that_takes_them(server):
    metadata = json.dumps({"usage": {"prompt_tokens": 3}})
    headers = {"content-type": "application/octet-stream", "metadata": metadata}
    server.refusal = 200, b"\x00\xff", [("Content-Type", headers["content-type"]), ("metadata", metadata), ("Via", "x")]
    request = {"task": "embedding", "input": "a", "encoding_format": "bytes"}
    async with answering(server) as (worker, _):
        (reply,) = await worker.replies(**request, atoll_takes_binary=True)
        assert content(reply) == {"binary": base64.b64encode(b"\x00\xff").decode(), "headers": headers}
        assert (reply.ran.prompt_tokens, reply.ran.is_estimate, reply.ran.error_status) == (3, False, 0)
        assert "atoll_takes_binary" not in server.asked[0][2]
        (reply,) = await worker.replies(**request)
        assert (reply.status, b"encoding_format" in reply.body, reply.ran.error_status) == (400, True, 0)


@pytest.mark.parametrize(("model", "tags"), [(MODEL, [CLOUD]), ("big:120b-cloud", None), ("big:cloud", None)])
async def test_a_cloud_model_is_served_only_by_a_public_upstream(server, model, tags):
    server.models, server.tags = (model,), tags
    async with answering(server, f"big/{model}") as (worker, refused):
        assert isinstance(refused, ModelRefused)
        assert "public = true" in refused.reason
        assert (await worker.answer(**QUESTION))[0][0] == 503
        assert not server.asked
    async with answering(server, f"big/{model}", is_public=True) as (worker, loaded):
        assert isinstance(loaded, ModelLoaded)
        assert (await worker.answer(**QUESTION))[0][0] == 200


async def test_a_model_that_becomes_remote_gets_no_further_request(server, monkeypatch):
    monkeypatch.setattr(server_pool, "RETRY_EVERY_S", 0.02)
    server.tags = [{"name": MODEL}, {**CLOUD, "name": "other"}]
    async with answering(server) as (worker, loaded):
        assert (await worker.answer(**QUESTION))[0][0] == 200
        server.tags = [CLOUD]
        assert (await worker.answer(**QUESTION))[0][0] == 503
        assert "cloud service" in (await worker.told()).reason
        assert (await worker.answer(**QUESTION))[0][0] == 503
        assert len(server.asked) == 1
        server.tags = [{"name": MODEL}]
        assert await worker.told() == loaded
