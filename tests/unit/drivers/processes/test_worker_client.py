"""Calls to a learning worker that is not there yet."""

import asyncio
import time

import pytest
from aiohttp import web

from agent.daemon.api.http_server import AdminServer
from agent.drivers.processes.worker_client import START_S, WorkerClient
from agent.foundation.errors import Unreachable


async def test_a_call_waits_for_a_worker_that_is_starting(tmp_path):
    async def echo(request):
        return web.json_response(await request.json())

    client = WorkerClient(path := tmp_path / "socket", "learning worker")
    call = asyncio.create_task(client.call("POST", "/", [1]))
    await asyncio.sleep(START_S / 2)
    server = await AdminServer.start(path, [web.post("/", echo)])
    assert await call == [1]
    await client.close()
    await server.close()


async def test_only_the_first_call_waits_for_a_worker_that_stays_away(tmp_path):
    client, begun = WorkerClient(tmp_path / "socket", "learning worker"), time.monotonic()
    for _ in range(3):
        with pytest.raises(Unreachable):
            await client.call("GET", "/")
    assert time.monotonic() - begun == pytest.approx(START_S, abs=1)
    await client.close()


async def test_a_call_that_waits_for_the_worker_ends_as_unreachable_when_the_site_stops(tmp_path):
    client = WorkerClient(tmp_path / "socket", "learning worker")
    call = asyncio.create_task(client.call("POST", "/"))
    await asyncio.sleep(START_S / 3)
    await client.close()
    with pytest.raises(Unreachable, match="stopping"):
        await call
