import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.cli.shared.client import _checked
from agent.daemon.api import response_keepalive
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.response_keepalive import answer_slowly
from agent.foundation.errors import Busy


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_keepalive, "ALIVE_S", 0.01)


async def asked(result: Json | Busy, after_s: float) -> tuple[int, bytes]:
    async def work() -> Json:
        await asyncio.sleep(after_s)
        if isinstance(result, Busy):
            raise result
        return result

    async def handler(request: web.Request) -> web.StreamResponse:
        return await answer_slowly(request, work())

    application = web.Application()
    application.router.add_get("/", handler)
    async with TestClient(TestServer(application)) as client:
        response = await client.get("/")
        return response.status, await response.read()


async def test_blanks_show_that_a_long_answer_is_on_its_way() -> None:
    assert await asked({"a": 1}, 0) == (200, b'{"a":1}')
    status, body = await asked({"a": 1}, 0.05)
    assert body.startswith(b"  ")
    assert _checked(status, body) == {"a": 1}


async def test_what_fails_after_the_answer_has_begun_is_an_error_to_the_command_line() -> None:
    status, body = await asked(Busy("the disk is busy", mend="try again"), 0.05)
    assert status == 200
    with pytest.raises(Busy, match="the disk is busy"):
        _checked(status, body)
