"""Trying a model on the page: the request goes to the gateway with the page's token, and is answered in pieces."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from agent.daemon.api.error_responses import failure
from agent.daemon.models.gateway_proxy import Gateway
from agent.features.web_ui.daemon.page import model_playground
from agent.foundation.errors import AtollError
from tests.process.certificates import certificate

HOST = "127.0.0.1"
BINARY = "Inference-Header-Content-Length"


@web.middleware
async def errors(request: web.Request, handler: Any) -> web.StreamResponse:
    try:
        return await handler(request)
    except AtollError as error:
        return failure(error)


async def opened(routes: Any, *middlewares: Any) -> tuple[web.AppRunner, str]:
    application = web.Application(middlewares=middlewares)
    application.add_routes(routes)
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, HOST, 0)
    await site.start()
    return runner, f"http://{HOST}:{runner.addresses[0][1]}"


@pytest.fixture
async def page() -> AsyncIterator[tuple[aiohttp.ClientSession, list[Any]]]:
    """A browser at the page, and what the gateway behind it was asked."""
    asked: list[Any] = []

    async def describe(request: web.Request) -> web.Response:
        if request.match_info["model"] != "a/b":
            return web.json_response({"error": "unknown model"}, status=404)
        return web.json_response({"name": "a/b", "inputs": []})

    async def answer(request: web.Request) -> web.StreamResponse:
        headers = request.headers
        asked.append((request.path, headers["Authorization"], headers.get("Atoll-Residency")))
        asked.append(await request.read())
        response = web.StreamResponse(headers={"Atoll-Served-By": "paris", "Secret": "x"})
        await response.prepare(request)
        for piece in (b"data: 1\n\n", b"data: 2\n\n"):
            await response.write(piece)
        return response

    async def token() -> str:
        return "atoll_secret"

    gateway, url = await opened(
        [
            web.get("/v2/models/{model:[^/]+}", describe),
            web.post("/v2/models/m/versions/2/ask", answer),
            web.post("/v2/models/m/infer", answer),
        ]
    )
    runner, address = await opened(model_playground.routes(Gateway(url, None), token), errors)
    async with aiohttp.ClientSession(address) as browser:
        yield browser, asked
    await runner.cleanup()
    await gateway.cleanup()


async def test_a_request_is_passed_on_as_it_is(page: Any) -> None:
    browser, asked = page
    headers = {"Atoll-Residency": "DE", "Authorization": "Bearer mine"}
    path = "/data/model/ask?name=m&version=2"
    async with browser.post(path, data=b"x" * 100_000, headers=headers) as response:
        assert await response.read() == b"data: 1\n\ndata: 2\n\n"
        assert response.headers["Atoll-Served-By"] == "paris"
        assert "Secret" not in response.headers
    path, body = asked
    assert path == ("/v2/models/m/versions/2/ask", "Bearer atoll_secret", "DE")
    assert body == b"x" * 100_000


async def test_binary_tensors_go_to_infer(page: Any) -> None:
    browser, asked = page
    async with browser.post("/data/model/ask?name=m", data=b"{}", headers={BINARY: "2"}) as response:
        assert response.status == 200
    assert asked[0][0] == "/v2/models/m/infer"


async def test_a_model_is_described_or_the_gateways_reason_told(page: Any) -> None:
    browser, _ = page
    async with browser.get("/data/model/inputs?name=a%2Fb") as response:
        assert (await response.json())["name"] == "a/b"
    async with browser.get("/data/model/inputs?name=x") as response:
        assert response.status == 404
        assert (await response.json())["error"]["why"] == "unknown model"


@pytest.mark.parametrize("comment", [None, "subject=O = Müller"])
async def test_a_gateway_that_is_gone_is_named(unused_tcp_port: int, tmp_path: Path, comment: str | None) -> None:
    """Also with a certificate whose file has a comment that is not ASCII, as OpenSSL writes them."""
    chain = None
    if comment:
        chain, _ = certificate(tmp_path)
        chain.write_bytes(f"{comment}\n".encode() + chain.read_bytes())

    async def token() -> str:
        return ""

    gateway = Gateway(f"http://{HOST}:{unused_tcp_port}", chain)
    runner, address = await opened(model_playground.routes(gateway, token), errors)
    async with (
        aiohttp.ClientSession(address) as browser,
        browser.post("/data/model/ask?name=m", data=b"{}") as response,
    ):
        assert response.status == 503
        assert "gateway does not respond" in (await response.json())["error"]["what"]
    await runner.cleanup()
