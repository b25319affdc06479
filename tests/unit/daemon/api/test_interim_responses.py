"""A command waits for an agent that works, and not for one that is silent."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from aiohttp import web

from agent.cli.shared.client import AdminClient
from agent.daemon.api import interim_responses
from agent.foundation.errors import OutcomeUnknown


async def test_interim_responses_outlast_the_time_limit_of_the_client(monkeypatch):
    async def work(request):
        async with interim_responses.keeping_client_waiting(request):
            await asyncio.sleep(0.8)
        return web.json_response({"is_done": True})

    application = web.Application()
    application.router.add_post("/work", work)
    runner = web.AppRunner(application, shutdown_timeout=0.01)
    await runner.setup()
    with tempfile.TemporaryDirectory() as folder:
        await web.UnixSite(runner, Path(folder, "socket")).start()
        client = AdminClient(Path(folder, "socket"))
        try:
            with pytest.raises(OutcomeUnknown):
                await asyncio.to_thread(client.post, "/work", timeout_s=0.05)
            monkeypatch.setattr(interim_responses, "INTERIM_S", 0.02)
            assert await asyncio.to_thread(client.post, "/work", timeout_s=0.5) == {"is_done": True}
        finally:
            await runner.cleanup()
