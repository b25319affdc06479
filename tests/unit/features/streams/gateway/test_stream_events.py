"""Who may read the events of streams, and for how long."""

import asyncio
import json
from contextlib import closing
from types import SimpleNamespace

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.features.streams.drivers.outbox import Outbox
from agent.features.streams.gateway.stream_events import READERS_MAX, StreamEvents
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.gateway.core.shutdown import Shutdown
from agent.gateway.rest.open_inference_http import errors_as_json


async def test_readers_are_limited_and_do_not_keep_a_site_from_stopping(tmp_path):
    delivery, state = Delivery(tmp_path, "berlin", None), SimpleNamespace(shutdown=Shutdown(), access=None)
    worker, gateway = web.Application(), web.Application(middlewares=[errors_as_json])
    worker.router.add_get("/streams/{name}/events", delivery.events_response)
    gateway.router.add_get("/{stream}", StreamEvents(state, str(tmp_path / "s")).respond)
    runner = web.AppRunner(worker, handler_cancellation=True)
    await runner.setup()
    await web.UnixSite(runner, tmp_path / "s").start()
    async with TestClient(TestServer(gateway)) as client:
        readers = [await client.get("/flow") for _ in range(READERS_MAX + 1)]
        assert [reader.status for reader in readers] == [200] * READERS_MAX + [503]
        state.shutdown.begin(60)
        await delivery.add("flow", "", [{"n": 1}])
        await asyncio.gather(*(reader.read() for reader in readers))
    await runner.cleanup()


async def test_a_reader_that_resumes_before_a_lost_event_is_told_once(tmp_path):
    with closing(Outbox(tmp_path)) as outbox:
        outbox.add("flow", "", (), [b'{"n":%d}' % number for number in range(4)])
        first, lost, third, last = (event.id for event in outbox.after("flow", 0))
        outbox.erase([lost])
    worker = web.Application()
    worker.router.add_get("/{name}", Delivery(tmp_path, "berlin", None).events_response)

    async def read_after(after):
        found = []
        async with client.get("/flow", headers={"Last-Event-ID": str(after)}) as response:
            while (line := await response.content.readline()) != b":\n":
                if line.startswith(b"data: "):
                    event = json.loads(line.removeprefix(b"data: "))
                    found.append(event.get("id") or (event["event"], event["after"], event["until"]))
        return found

    async with TestClient(TestServer(worker, handler_cancellation=True)) as client:
        assert await read_after(first) == [("gap", first, lost), third, last]
        assert await read_after(lost) == [third, last]
        assert await read_after(0) == [first, third, last]
