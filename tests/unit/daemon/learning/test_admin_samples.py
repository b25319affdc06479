"""No sample is given out without a record, and trainers do not keep rows that were forgotten."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.config.sections.datasets import DatasetPart
from agent.config.sections.site import SitePart
from agent.config.settings import SiteSettings
from agent.daemon.learning.access_log import AccessLog
from agent.daemon.learning.admin_samples import AdminSamples
from agent.foundation.errors import Busy, StoreFault, UsageError

FULL = StoreFault("the disk is full")


def found():
    return {"forgotten": 1, "affects_jobs": {}}


def served(folder, answers, writes=None):
    settings = SiteSettings(site=SitePart(state_dir=folder), datasets={"door": DatasetPart(collect="people")})
    core = MagicMock(settings=settings, trainers=AsyncMock())
    worker = Mock(abandoned=(), call=AsyncMock(side_effect=answers), training=lambda: {"job": "door", "other": "yard"})
    access = AccessLog(core.site, Mock(write=AsyncMock(side_effect=writes)))
    application = web.Application()
    application.add_routes(AdminSamples(core, worker, access).routes())
    return TestClient(TestServer(application)), core


@pytest.mark.parametrize(
    ("answers", "restarted"),
    [([found(), FULL], ["job"]), ([found(), Busy("the worker has ended")], ["job"]), ([UsageError("no column")], [])],
)
async def test_trainers_restart_if_forgetting_may_have_failed_halfway(answers, restarted, tmp_path):
    client, core = served(tmp_path, answers)
    async with client:
        assert not (await client.post("/1/samples/door/forget", json={"all": True})).ok
    assert [one.args[0] for one in core.trainers.release.await_args_list] == restarted


async def test_a_full_disk_prevents_viewing_but_not_forgetting(tmp_path):
    listed = {"samples": [{"cells": {"patient": "P7"}}]}
    client, _ = served(tmp_path, [listed, found(), found(), listed], [FULL, FULL, None, None])
    async with client:
        assert "P7" not in await (await client.get("/1/samples/door")).text()
        assert (await client.post("/1/samples/door/forget", json={"all": True})).ok
        assert "P7" in await (await client.get("/1/samples/door")).text()


async def test_forgetting_erases_shards_and_logs_except_those_of_jobs_on_other_data(tmp_path):
    names = ("jobs/job/work.reader/shard", "jobs/.logs/job.log", "jobs/.logs/unknown.log", "jobs/.logs/other.log")
    for file in map(tmp_path.joinpath, names):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("P7")
    (tmp_path / "replaced-1").mkdir()
    client, _ = served(tmp_path, [found(), {"affects_jobs": {"door": True}}])
    async with client:
        assert "replaced-1" in await (await client.post("/1/samples/door/forget", json={"person": "P7"})).text()
    assert [file.name for file in tmp_path.rglob("*") if file.is_file() and file.read_text()] == ["other.log"]
