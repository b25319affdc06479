"""No sample is given out without a record, and trainers do not keep rows that were forgotten."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from agent.config.sections.datasets import DatasetSection
from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.daemon.api.requester import Requester
from agent.daemon.audit.access_log import AccessLog
from agent.features.learning.daemon import admin_samples
from agent.features.learning.daemon.admin_samples import AdminSamples
from agent.features.learning.workers.sample_routes import SampleRoutes
from agent.foundation.errors import Busy, StoreFault, UsageError
from tests.unit.features.learning.workers.test_forgetting import visit
from tests.unit.features.learning.workers.test_pending_feedback import Site

FULL = StoreFault("the disk is full")
NOTES = Mock(publish=AsyncMock(return_value=""))


def found():
    return {"forgotten": 1, "affects_jobs": {}}


def served(folder, answers, writes=None):
    settings = SiteSettings(site=SiteSection(state_dir=folder), datasets={"door": DatasetSection(collect="people")})
    core = MagicMock(settings=settings, trainers=AsyncMock(), forget_readings=AsyncMock(), notes=NOTES)
    worker = Mock(
        abandoned=(),
        journal=AsyncMock(),
        call=AsyncMock(side_effect=answers),
        training=lambda: {"job": "door", "other": "yard"},
    )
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
    assert [call.args[0] for call in core.trainers.erase_rows.await_args_list] == restarted


async def test_a_full_disk_prevents_viewing_but_not_forgetting(tmp_path):
    listed = {"samples": [{"cells": {"patient": "P7"}}]}
    client, _ = served(tmp_path, [listed, found(), found(), listed], [FULL, FULL, None, None])
    async with client:
        assert "P7" not in await (await client.get("/1/samples/door")).text()
        assert (await client.post("/1/samples/door/forget", json={"all": True})).ok
        assert "P7" in await (await client.get("/1/samples/door")).text()


async def test_forgetting_erases_logs_except_those_of_jobs_on_other_data(tmp_path):
    names = ("restoring/samples/door", "jobs/.logs/job.log", "jobs/.logs/unknown.log", "jobs/.logs/other.log")
    for file in map(tmp_path.joinpath, names):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("P7")
    (tmp_path / "replaced-1").mkdir()
    client, _ = served(tmp_path, [found(), {"forgotten": 1, "affects_jobs": {"door": True}}])
    async with client:
        assert "replaced-1" in await (await client.post("/1/samples/door/forget", json={"person": "P7"})).text()
    assert [file.name for file in tmp_path.rglob("*") if file.is_file() and file.read_text()] == ["other.log"]


@asynccontextmanager
async def served_with_rows(folder):
    """Yield a client, the worker's data set with one visit of the patient Secret, and the audit log's ``write``."""
    site, write = Site(folder / "samples/d", person="patient", samples_per_day=1_000_000), AsyncMock()
    await visit(site, "visit-of-Secret", {"patient": "Secret", "age": 61}, is_labelled=False)
    settings = SiteSettings(
        site=SiteSection(state_dir=folder), datasets={"d": DatasetSection(collect="m", person="patient")}
    )
    core, inner, outer = (
        MagicMock(settings=settings, trainers=AsyncMock(), forget_readings=AsyncMock(), notes=NOTES),
        web.Application(),
        web.Application(),
    )

    async def call(method, path, body=None):
        return await (await worker.request(method, path, json=body)).json()

    async def exchange(method, path, _):
        return await (await worker.request(method, path)).read(), "application/json"

    supervisor = Mock(abandoned=(), journal=AsyncMock(), call=call, exchange=exchange, training=dict)
    inner.add_routes(SampleRoutes({"d": site.collector}, site.recent).routes())
    outer.add_routes(AdminSamples(core, supervisor, AccessLog(core.site, Mock(write=write))).routes())
    async with TestClient(TestServer(inner)) as worker, TestClient(TestServer(outer), raise_for_status=True) as client:
        yield client, site, write


async def test_entries_have_counts_and_kinds_of_conditions_but_no_values(tmp_path):
    async with served_with_rows(tmp_path) as (client, _, write):
        ((_, _, *address),) = (await (await client.get("/1/samples/d/keys")).json())["rows"][:1]
        await client.post("/1/samples/d/feedback", json={"labels": [[*address, 1, "no"]]})
        await client.post("/1/samples/d/forget", json={"where": ["age", ["61"]], "is_trial": True})
        await client.post("/1/samples/d/forget", json={"person": "Secret", "request": "visit-of-Secret"})
    assert [call.args[0].subject.removeprefix("samples of d: ") for call in write.await_args_list] == [
        "viewed",
        "labelled: 1 labels",
        "searched: 1 by where",
        "forgot: 1 by person, request",
    ]


async def test_an_erasure_that_fails_is_on_record_as_incomplete(tmp_path):
    subjects, log = [], tmp_path / "model-logs/risk.log"
    log.parent.mkdir()
    log.write_text("P7")
    answers = [found(), {"forgotten": 1, "affects_jobs": {"door": False}}]
    client, core = served(tmp_path, answers, lambda decision, _: subjects.append(decision.subject))
    core.trainers.erase_rows.side_effect = Busy("the launcher's copy stays")
    async with client:
        assert not (await client.post("/1/samples/door/forget", json={"person": "P7"})).ok
    assert ("NOT COMPLETE" in subjects[-1], log.read_text()) == (True, "")


async def test_views_share_an_entry_for_a_minute(tmp_path, virtual_clock):
    async with served_with_rows(tmp_path) as (client, _, write):
        for entries in (1, 1, 2):
            await client.get("/1/samples/d")
            assert write.await_count == entries
            virtual_clock.advance(31)


async def test_no_label_changes_without_an_entry(tmp_path):
    async with served_with_rows(tmp_path) as (client, site, write):
        (sample,) = site.store.samples()
        for fault, label in ((FULL, None), (None, "no")):
            write.side_effect = fault
            await client.post("/1/samples/d/labels", json={"labels": {sample.id: "no"}}, raise_for_status=False)
            assert site.store.sample(sample.id).label == label


async def test_logs_are_emptied_even_if_nothing_matches(tmp_path):
    (log := tmp_path / "model-logs/other.log").parent.mkdir()
    log.write_text("Stranger")
    async with served_with_rows(tmp_path) as (client, _, _):
        done = await (await client.post("/1/samples/d/forget", json={"person": "Stranger"})).json()
    assert (done["forgotten"], log.read_text()) == (0, "")


@pytest.mark.parametrize("is_admin", [False, True])
async def test_a_labeller_sees_neither_keys_nor_request_ids(tmp_path, monkeypatch, is_admin):
    requester = Requester(name="anna", is_admin=is_admin)
    monkeypatch.setattr(admin_samples, "requester_of", AsyncMock(return_value=requester))
    async with served_with_rows(tmp_path) as (client, _, _):
        listed = await (await client.get("/1/samples/d")).text()
    assert ('"age"' in listed, "Secret" in listed) == (True, is_admin)


async def test_a_second_try_completes_an_erasure_that_failed_after_deleting_the_rows(tmp_path):
    subjects, answers = [], [found(), FULL, found() | {"forgotten": 0}, found() | {"forgotten": 0}]
    client, _ = served(tmp_path, answers, lambda decision, _: subjects.append(decision.subject))
    async with client:
        await client.post("/1/samples/door/forget", json={"person": "P7"})
        done = await (await client.post("/1/samples/door/forget", json={"person": "P7"})).json()
    steps = [subject.rpartition(": ")[2] for subject in subjects if done["erasure"] in subject]
    assert (done["was_found"], steps) == (True, ["NOT COMPLETE, ended by an error", "now complete"])
