"""A measurement on held-out rows follows the settings of its data set."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.config.read import parse
from agent.daemon.models.accuracy_check import AccuracyCheck, _request
from agent.daemon.models.worker_plan import worker_plan
from agent.drivers.datasets.labelled_residency import OUTDATED, write_marks
from agent.drivers.training.holdout_files import Holdout
from agent.logic.site.site_events_and_effects import AccuracyRequirement, LoadModel
from agent.wire.accuracy_messages import AccuracyReply
from agent.wire.catalog_documents import ModelVersion
from agent.wire.data_minimum import Minimum
from agent.wire.model_kinds import ADAPTER, FOLDER_KINDS
from tests.unit.daemon.models.fake_workers import PLAN


async def test_a_measurement_ends_when_its_data_set_is_taken_away(monkeypatch) -> None:
    began, ended, loaded = asyncio.Event(), asyncio.Event(), []

    async def measure(*_):
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(AccuracyCheck, "_measure", measure)
    plan = replace(PLAN, holdouts={"d": Holdout(Path("/d"), ("m",))})
    site = SimpleNamespace(feed=lambda _: None, spawn=asyncio.create_task)
    gate = AccuracyCheck(plan, site, None, iter(()), None)
    version = ModelVersion("m", "1", bytes(32), 1, "onnx", ())
    wanted = LoadModel(bytes(8), version, AccuracyRequirement("d", 0.9, "label"))
    gate.admit(wanted, loaded.append)
    await asyncio.wait_for(began.wait(), 60)
    gate.configure(replace(plan, unload_after_s=5.0), loaded.append)
    await asyncio.sleep(0)
    assert not ended.is_set()
    gate.configure(PLAN, loaded.append)
    await asyncio.wait_for(ended.wait(), 60)
    assert loaded == [replace(wanted, judged=None)], "as at any site without the data set"


def plan_with(keys, models='models = ["m"]'):
    hardware = SimpleNamespace(inference_threads=1, run_threads=1, gpus=(), providers=("CPU",))
    return worker_plan(parse(f'[datasets.d]\npath = "/d"\n{models}\n{keys}'), hardware, "berlin")


async def events_of_judging(plan):
    events, tasks = [], []

    def spawn(work):
        tasks.append(asyncio.create_task(work))
        return tasks[-1]

    site = SimpleNamespace(feed=events.append, spawn=spawn, files=SimpleNamespace(damaged=AsyncMock(return_value=None)))
    wanted = LoadModel(
        bytes(8), ModelVersion("m", "1", bytes(32), 1, "onnx", ()), AccuracyRequirement("d", 0.9, "label")
    )
    AccuracyCheck(plan, site, None, iter(()), None).admit(wanted, lambda _: None)
    await asyncio.gather(*tasks)
    return events


@pytest.mark.parametrize("right", [617, 917])
@pytest.mark.parametrize("keys", ["", 'residency = ["DE"]', "privacy.secure_sum = true", "privacy.rows_min = 5"])
async def test_a_residency_or_a_floor_hides_the_accuracy(keys, right, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setattr(AccuracyCheck, "_measure", AsyncMock(return_value=AccuracyReply(1000, right)))
    told = f"{await events_of_judging(plan_with(keys))} {caplog.text}"
    assert "1000 held-out rows" in told
    assert (f"is 0.{right}" in told) == (not keys)


async def test_a_data_set_judges_no_model_that_its_operator_has_not_listed():
    assert await events_of_judging(plan_with('code = "signers"', models="")) == []


async def test_a_data_set_with_a_budget_judges_no_model():
    assert await events_of_judging(plan_with("privacy.epsilon_total = 5.0")) == []


def test_a_measurement_gets_the_minimum_of_its_data_set():
    plan = plan_with('person = "id"\nprivacy = { rows_min = 9, persons_min = 4 }')
    assert _request(plan.holdouts["d"], AccuracyRequirement("d", 0.9, "label"), ()).minimum == Minimum(9, 4, "id")


async def test_no_accuracy_is_measured_on_samples_of_a_former_residency(tmp_path):
    write_marks(tmp_path / "labelled", {("DE",)})
    events = await events_of_judging(replace(PLAN, holdouts={"d": Holdout(tmp_path / "labelled", ("m",))}))
    assert OUTDATED in events[-1].reason


@pytest.mark.parametrize("kind", [ADAPTER, *FOLDER_KINDS.values()], ids=lambda kind: kind.name)
async def test_a_model_in_an_engine_is_reported_as_not_measured(kind) -> None:
    events, loaded = [], []
    gate = AccuracyCheck(plan_with(""), SimpleNamespace(feed=events.append), None, iter(()), None)
    version = ModelVersion("m", "1", bytes(32), 1, "onnx", ()).as_kind(kind)
    gate.admit(LoadModel(bytes(8), version, AccuracyRequirement("d", 0.9, "label")), loaded.append)
    await asyncio.sleep(0)
    assert [load.judged for load in loaded] == [None]
    assert "cannot be measured" in events[0].why_skipped
