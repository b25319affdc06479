"""A measurement on held-out rows follows the settings of its data set."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from agent.daemon.models.accuracy_gate import AccuracyGate
from agent.drivers.training.holdout_files import Holdout
from agent.site.site_events_and_effects import Judged, LoadModel
from agent.wire.catalog_documents import ModelVersion
from tests.unit.daemon.models.fake_workers import PLAN


async def test_a_measurement_ends_when_its_data_set_is_taken_away(monkeypatch) -> None:
    began, ended, loaded = asyncio.Event(), asyncio.Event(), []

    async def measure(*_):
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    monkeypatch.setattr(AccuracyGate, "_measure", measure)
    plan = replace(PLAN, holdouts={"d": Holdout(Path("/d"), ("m",))})
    site = SimpleNamespace(feed=lambda _: None, spawn=asyncio.create_task)
    gate = AccuracyGate(plan, site, None, iter(()), None)
    version = ModelVersion("m", "1", bytes(32), 1, "onnx", ())
    wanted = LoadModel(bytes(8), version, Judged("d", 0.9, "label"))
    gate.admit(wanted, loaded.append)
    await asyncio.wait_for(began.wait(), 60)
    gate.configure(replace(plan, unload_after_s=5.0), loaded.append)
    await asyncio.sleep(0)
    assert not ended.is_set()
    gate.configure(PLAN, loaded.append)
    await asyncio.wait_for(ended.wait(), 60)
    assert loaded == [replace(wanted, judged=None)], "as at any site without the data set"
