"""Each route is served at the ports and with the scope that it declares."""

from collections import defaultdict

import pytest
from aiohttp import FormData, web
from aiohttp.test_utils import TestClient, TestServer

from agent.gateway.requests.authorization import ANYONE, MEMBERS, RUN_MODEL, Scope
from agent.gateway.rest.open_inference_http import errors_as_json, json_response
from agent.gateway.rest.openapi import COUNT, Component, as_json, operation
from agent.gateway.rest.routes import Ports, Route, Undocumented, served_at
from agent.logic.serving.token_authentication import TokenAuthenticator, mint
from agent.wire.gateway_control_messages import ApplicationToken, ViewChange
from tests.gateway_routes import gateway_without_site

TOKEN, HASH = mint(b"s" * 32)
BEARER = {"Authorization": f"Bearer {TOKEN}"}


def client_of(gateway, port, *scopes):
    gateway.state.access = TokenAuthenticator(is_required=True, tokens=[ApplicationToken("shop", HASH, scopes, 0.0)])
    application = web.Application(middlewares=[errors_as_json])
    application.add_routes(served_at(port, gateway.routes, gateway.authorizer))
    return TestClient(TestServer(application))


def body_for(path):
    if "/audio/" not in path:
        return {"json": {"model": "m", "messages" if "chat" in path else "prompt": "a"}}
    form = FormData({"model": "m"})
    form.add_field("file", b"sound", filename="a.wav")
    return {"data": form}


async def count(_):
    return json_response(7)


async def test_every_route_refuses_a_missing_token_and_one_without_its_scope():
    gateway, names, admitted = gateway_without_site(), defaultdict(lambda: "m"), []
    gateway.state.apply(ViewChange(bytes(32), "berlin", "DE", False))
    async with client_of(gateway, Ports.APPLICATIONS, "infer:other") as client:
        for route in gateway.routes:
            if Ports.APPLICATIONS not in route.ports or route.scope is ANYONE:
                continue
            method, path = route.method.replace("*", "GET"), route.template.format_map(names)
            assert (await client.request(method, path)).status == 401, path
            response = await client.request(method, path, headers=BEARER, **body_for(path))
            if response.status == 403:
                assert f"lacks the scope {' or '.join(route.scope.needs(names))}" in await response.text()
            else:
                admitted.append(route.template)
    assert admitted == ["/v1/models", "/v1/{path}", "/v2/usage", "/v2/limits", "/v2/addresses"], (
        "these show only the token's own"
    )


async def test_a_site_that_is_starting_asks_clients_to_list_its_models_later():
    async with client_of(gateway_without_site(), Ports.APPLICATIONS, "read") as client:
        assert (await client.get("/v1/models", headers=BEARER)).status == 503


async def test_other_sites_can_neither_read_events_nor_give_feedback():
    async with client_of(gateway_without_site(), Ports.SITES) as client:
        assert (await client.get("/v2/streams/flow/events")).status == 403
        assert (await client.post("/v2/models/m/feedback")).status == 403


async def test_a_new_route_is_guarded_documented_and_only_for_applications():
    gateway, path = gateway_without_site(), "/v2/cameras/{camera}/count"
    entry = operation("People in view", as_json(Component("People", COUNT)))
    gateway.routes.append(Route("GET", path, count, Scope("events:{camera}"), entry))
    async with client_of(gateway, Ports.APPLICATIONS, "events:door", "read") as client:
        assert await (await client.get("/v2/cameras/door/count", headers=BEARER)).json() == 7
        assert (await client.get("/v2/cameras/till/count", headers=BEARER)).status == 403
        document = await (await client.get("/v2/openapi.json", headers=BEARER)).json()
    described = document["paths"][path]["get"]
    assert described["security"] == [{"token": ["events:{camera}"]}]
    assert [parameter["name"] for parameter in described["parameters"]] == ["camera"]
    assert document["components"]["schemas"]["People"] == COUNT
    for port in (Ports.SITES, Ports.METRICS):
        assert path not in {route.path for route in served_at(port, gateway.routes, gateway.authorizer)}


@pytest.mark.parametrize("scope", [Scope(), Scope("raed"), RUN_MODEL, MEMBERS])
def test_a_scope_that_no_token_can_have_is_refused(scope):
    with pytest.raises(ValueError, match="GET /v2/count needs scopes"):
        Route("GET", "/v2/count", count, scope, Undocumented("a test"))


def test_other_sites_get_no_counters():
    counters = [route for route in gateway_without_site().routes if route.path.endswith(("/stats", "/metrics"))]
    assert {Ports.SITES in route.ports for route in counters} == {False}
