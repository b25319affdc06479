"""``agent.daemon.jobs.jobs``: what a person who watches a job is told, and when."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.daemon.jobs import jobs
from agent.daemon.jobs.jobs import AdminJobs
from agent.wire.answers.jobs import JobProgress, JobRow
from agent.wire.mesh_calls import CohortReport


class Driver:
    def __init__(self) -> None:
        self.machine = SimpleNamespace(
            is_over=False,
            vacant_s=lambda _: None,
            value=None,
            aggregation=None,
            job=SimpleNamespace(id="job", is_paused=False),
            participant=SimpleNamespace(progress=None),
        )
        self.site = SimpleNamespace(site_jobs=SimpleNamespace(find=lambda _: self.machine, region=lambda _: None))

    def watch(self, changed: Callable[[], None]) -> Callable[[], None]:
        self.changed = changed
        return lambda: None


async def test_a_watcher_is_told_of_each_round_and_of_a_wait_that_lasts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "underway", lambda *_: JobProgress(trained=None))
    monkeypatch.setattr(jobs, "observe", AsyncMock())
    driver, now = Driver(), {"round": 0, "reason": "", "activity": ""}
    operations = AdminJobs(driver.site, driver, None, None, None, None, dict, None)  # type: ignore[arg-type]
    operations.figures = Mock(of_job=AsyncMock())
    monkeypatch.setattr(operations, "_watched_state", lambda *_: dict(now))

    async def run() -> list[Any]:
        changes = operations.watch_job("job")
        told = [await anext(changes)]
        coming = asyncio.ensure_future(anext(changes))
        for round_, reason in ((0, "1 more"), (1, ""), (1, "2 more"), (1, "1 more")):
            now.update(round=round_, reason=reason)
            driver.changed()
            for _ in range(20):
                await asyncio.sleep(0)
        told.append(await coming)
        driver.machine.is_over = True
        now["round"] = 2
        driver.changed()
        return [*told, *[change async for change in changes]]

    told = await run()
    assert [(row["round"], row["reason"]) for row in told] == [(0, ""), (1, "1 more"), (2, "1 more")]


@pytest.mark.parametrize(
    ("reply", "withheld", "reason"),
    [
        (CohortReport((), "5 new rows"), "", "waiting for 5 new rows"),
        (CohortReport((), "5 new rows"), "outside the residency", ""),
        (None, "", "its aggregator does not respond"),
    ],
)
async def test_the_list_asks_the_aggregator_why_a_job_rests(reply, withheld, reason):
    site, machine = Mock(), Mock(aggregation=None, is_over=False, job=Mock(is_paused=False))
    site.site_jobs.machines = {"job": machine}
    site.swim.members.return_value = {machine.value.aggregator: Mock(state="alive")}
    admin = AdminJobs(site, None, None, None, Mock(call=AsyncMock(return_value=(None, reply))), None, dict, None)
    admin.jobs = AsyncMock(
        return_value=[JobRow.read({"id": "job", "state": "resting", "reason": "", "withheld": withheld})]
    )
    (application := web.Application()).add_routes(admin.routes())
    async with TestClient(TestServer(application)) as client:
        assert (await (await client.get("/1/jobs?reasons=1")).json())["jobs"][0]["reason"] == reason
