"""Trainers must not keep rows that were forgotten."""

from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.daemon.learning.admin_samples import AdminSamples
from agent.foundation.errors import Busy, StoreFault, UsageError


@pytest.mark.parametrize(
    ("error", "restarted"),
    [(StoreFault("the disk is full"), ["job"]), (Busy("the worker has ended"), ["job"]), (UsageError("no column"), [])],
)
async def test_trainers_restart_if_forgetting_may_have_failed_halfway(error, restarted):
    core = Mock(settings=Mock(datasets={"door": Mock(collect="people")}), trainers=AsyncMock())
    worker = Mock(abandoned=(), call=AsyncMock(side_effect=error), training=lambda: {"job": "door", "other": "yard"})
    application = web.Application()
    application.add_routes(AdminSamples(core, worker, AsyncMock()).routes())
    async with TestClient(TestServer(application)) as client:
        assert not (await client.post("/1/samples/door/forget", json={"all": True})).ok
    assert [one.args[0] for one in core.trainers.release.await_args_list] == restarted
