"""A shop has version 1 and still downloads version 2, which only the hub serves."""

import asyncio
import json
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.foundation.errors import Unreachable
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.gateway.features import add_routes
from agent.gateway.requests.authorization import Authorizer
from agent.gateway.requests.bodies import BodyReader
from agent.gateway.requests.headers import read_routing
from agent.gateway.requests.inference import InferenceHandler
from agent.gateway.requests.internal_calls import InternalCallServer
from agent.gateway.requests.metadata import ServerMetadata
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import Endpoints
from agent.gateway.rest.routes import Ports, served_at
from agent.logic.serving.error_responses import RequestLost
from agent.logic.serving.token_authentication import Application
from agent.wire.gateway_control_messages import BEING_LOADED, KnownModel
from agent.wire.gateway_settings import GatewayLimits, GatewaySettings
from agent.wire.internal.calls import Caller, InternalCall
from agent.wire.membership_records import Served
from tests.unit.gateway.asking import ask
from tests.unit.gateway.requests.test_inference import KEY, NEXT, REMOTE, VIEW, peers_that
from tests.views import show

HUB = replace(REMOTE, serving=(Served(NEXT, 1000),))
OLD = replace(VIEW.local[0], is_stand_in=True, metadata='{"name":"m","versions":["1"],"inputs":[],"outputs":[]}')
USAGE = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2, "prompt_tokens_details": {"cached_tokens": 0}}
TEXT = {"text": "old", "finish_reason": "stop", "usage": USAGE, "data": []}
CHAT = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 5}


class Shop:
    def __init__(self, hub, **kind):
        self.state = SiteState(GatewayLimits())
        self.state.is_up = lambda _: True
        known = KnownModel(KEY, "m", "1", False, ()), KnownModel(NEXT, "m", "2", True, (), **kind)
        self.view = replace(VIEW, local=(OLD,), known=known, sites=(HUB,))
        self.show()
        self.peers = peers_that(side_effect=hub)
        self.inference = InferenceHandler(self.state, self.peers, Mock(forward=AsyncMock()))
        body = json.dumps({"outputs": [{"data": [json.dumps(TEXT)]}]}).encode()
        self.inference.runs.run = self.run = AsyncMock(return_value=InferenceResponse(200, body, None, "home"))
        self.metadata = ServerMetadata(self.state, self.inference.forwarding)

    def show(self, after_s=0, **changes):
        if after_s:
            asyncio.get_running_loop().call_later(after_s, lambda: self.show(**changes))
        else:
            show(self.state, replace(self.view, **changes))

    def request(self):
        routing = read_routing(self.state, "m", None, {}, None)
        return InferenceRequest("r", routing, None, b"{}", time.monotonic() + 4, is_default=True)

    async def streamed_by(self):
        await ask(self.inference, self.request(), pieces=(pieces := []))
        return [answer.served_by for answer in pieces]

    def client(self):
        state, bodies, authorizer = self.state, BodyReader(1 << 20), Authorizer(self.state)
        authorizer.authenticate = lambda *_: Application("till")
        endpoints = Endpoints(state, self.inference, bodies, self.metadata, Mock(), Mock())
        parts = state, Mock(), authorizer, Mock(), bodies, self.inference, self.metadata, endpoints
        add_routes(gateway := Gateway(GatewaySettings("", ""), *parts))
        app = web.Application()
        app.add_routes(served_at(Ports.APPLICATIONS, gateway.routes, authorizer))
        return TestClient(TestServer(app))


async def broken(*_, **__):
    await asyncio.sleep(0)
    raise Unreachable("the connection broke")


async def frozen(*_, **__):
    await asyncio.Event().wait()


async def slow(*_, on_answer, **__):
    await on_answer(PeerResponse(200, {}, b"", is_last=False))
    await asyncio.sleep(3.9)
    return PeerResponse(200, {}, b"")


async def broken_later(*_, on_answer, **__):
    await on_answer(PeerResponse(200, {}, b"", is_last=False))
    await broken()


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("chat/completions", CHAT),
        ("chat/completions", CHAT | {"stream": True}),
        ("completions", {"prompt": ["hello", "hello again"]}),
        ("messages", CHAT),
        ("responses", {"input": "hello", "stream": True}),
        ("embeddings", {"input": "hello"}),
    ],
)
async def test_openai_routes_give_the_whole_request_to_the_old_version(path, content):
    shop = Shop(broken, kind_name="language")
    async with shop.client() as client:
        response = await client.post(f"/v1/{path}", json={"model": "m"} | content)
        assert (response.status, response.headers.get("Atoll-Served-By")) == (200, "home"), await response.text()
        assert (await client.post(f"/v1/{path}", json={"model": "m:2"} | content)).status == 503
    assert shop.peers.answer.called
    assert b"hello" in shop.run.await_args.args[0].body


@pytest.mark.parametrize("hub", [broken, frozen])
async def test_the_old_version_streams_if_the_hub_fails_before_its_first_answer(hub):
    assert await Shop(hub).streamed_by() == ["home"]


async def test_an_answer_that_has_begun_gets_all_its_time():
    shop = Shop(slow)
    assert await shop.streamed_by() == ["other", "other"]
    assert (await ask(shop.inference, shop.request(), wants_last_only=True)).served_by == "other"


async def test_the_old_version_takes_over_a_broken_answer_only_if_the_caller_has_seen_none_of_it():
    with pytest.raises(RequestLost):
        await Shop(broken_later).streamed_by()
    shop = Shop(broken_later)
    assert (await ask(shop.inference, shop.request(), wants_last_only=True)).served_by == "home"


async def test_a_request_stops_waiting_when_the_hub_is_suspected():
    shop = Shop(frozen)
    shop.show(0.5, sites=(replace(HUB, status="suspect"),))
    shop.show(1.0, local=())
    assert await asyncio.wait_for(shop.streamed_by(), 10) == ["home"]


async def test_a_version_that_is_retired_during_the_request_does_not_answer():
    async def hub(*_, **__):
        shop.show(local=(replace(OLD, is_stand_in=False),))
        await broken()

    shop = Shop(hub)
    with pytest.raises(Unreachable):
        await shop.streamed_by()


@pytest.mark.parametrize("loading", [{"is_ready": False, "reason": BEING_LOADED}, {"awaits_code": True}])
async def test_a_request_waits_while_the_old_version_loads(loading):
    shop = Shop(broken)
    shop.show(local=(replace(OLD, **loading),), sites=())
    answer = asyncio.create_task(shop.streamed_by())
    await asyncio.sleep(1)
    assert not answer.done()
    shop.show(sites=())
    assert await answer == ["home"]


async def test_a_stream_gets_answer_and_signature_from_the_old_version():
    async def busy(_remote, method, *_, **__):
        await asyncio.sleep(0)
        return PeerResponse(200 if method == "GET" else 503, {}, OLD.metadata.replace("1", "2").encode())

    async def version(route):
        reply, _ = await server._answer(InternalCall(route, "m", Caller("door", residency=("DE",))), b"{}", 1000)
        return reply.version

    shop = Shop(busy)
    server = InternalCallServer(shop.state, shop.inference, shop.metadata)
    assert [await version(route) for route in ("metadata", "infer", "metadata", "infer")] == ["2", "1", "1", "1"]
    await asyncio.sleep(11)
    assert await version("metadata") == "2"
