"""Requests for more vectors than one answer holds, with models that a real site of this release does not have."""

import asyncio
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.features.language.gateway.openai.many_embeddings import ManyEmbeddings
from agent.features.language.logic.encoder_request import ONLY_FIRST
from agent.foundation.errors import AtollError, Busy
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import TooLarge
from agent.logic.serving.language_interface import language_signature
from agent.wire.gateway_control_messages import KnownModel, model_key

LIMIT = 64 << 10
WIDTH = 100
MODEL = KnownModel(model_key("m", "1"), "m", "1", True, (), kind_name="language")


class Server:
    """An upstream, or a site of 0.4. Its vector for the text "7" is full of 7.123456."""

    def __init__(self, kind, *, lost=0):
        self.model = replace(MODEL, kind_name=kind)
        self.lost = lost
        self.computed = 0
        state = SimpleNamespace(limits=SimpleNamespace(request_bytes_max=LIMIT))
        self.embeddings = ManyEmbeddings(SimpleNamespace(state=state, inference=self, server_metadata=self))

    async def tensors(self, *_):
        return language_signature("m", "1", [("dimensions", str(WIDTH))], "embedding")

    async def last_answer(self, request, _):
        await asyncio.sleep(0)
        assert request.model is self.model
        content = json.loads(json.loads(request.body)["inputs"][0]["data"][0])
        if ONLY_FIRST in content:
            return InferenceResponse(400, f"{ONLY_FIRST!r} is not supported".encode(), None, "far")
        texts = content["input"][self.lost :]
        self.computed += len(texts)
        data = [{"index": at, "embedding": [float(f"{text}.123456")] * WIDTH} for at, text in enumerate(texts)]
        answer = json.dumps({"data": data, "usage": {"total_tokens": len(texts)}})
        if self.model.kind.passes_through:
            answer = json.dumps({"written": answer})
        body = json.dumps({"outputs": [{"data": [answer]}]}).encode()
        assert len(body) <= LIMIT
        return InferenceResponse(200, body, None, "far")

    async def ask(self, count):
        asked = InferenceRequest("r", RoutingRequest(self.model), None, b"", 0.0, is_default=True)
        content = {"model": "m", "input": [*map(str, range(count))]}
        response = await self.embeddings.answer(content, SimpleNamespace(headers={}), asked, RequestOutcome())
        return json.loads(response.body)


@pytest.mark.parametrize("kind", ["language", "upstream"])
async def test_each_vector_is_computed_once_and_keeps_its_place(kind):
    server = Server(kind)
    answer = await server.ask(301)
    assert [(item["index"], int(item["embedding"][0])) for item in answer["data"]] == [*enumerate(range(301))]
    assert answer["usage"]["total_tokens"] == server.computed == 301


@pytest.mark.parametrize(("kind", "computed"), [("language", 0), ("upstream", 1)])
async def test_an_answer_without_room_is_refused_before_the_work(kind, computed):
    server = Server(kind)
    with pytest.raises(TooLarge, match="send at most"):
        await server.ask(2048)
    assert server.computed == computed


async def test_requests_share_the_memory_and_give_it_back():
    server = Server("language")
    first, second = await asyncio.gather(server.ask(400), server.ask(400), return_exceptions=True)
    assert isinstance(second, Busy)
    assert await server.ask(400) == first


async def test_a_missing_vector_does_not_shift_the_others():
    with pytest.raises(AtollError, match="10 texts with 9 vectors"):
        await Server("language", lost=1).ask(100)
