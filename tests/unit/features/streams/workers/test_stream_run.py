"""A stream's states and counters, with a source that the test fills and a model that always gives one answer."""

import asyncio
import contextlib

import pytest

from agent.drivers.processes.gateway_client import Answer
from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers import stream_run
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.sources.source import Reading, Source
from agent.logic.serving.model_answers import Result
from agent.logic.serving.python_function_signature import read_signature
from agent.wire.documents.stream import Stream


def answer(readings: list) -> int:
    return len(readings)


class Model(stream_run.StreamModel):
    async def signature(self, _caller):
        return read_signature(answer, "m", "1").signature

    async def ask(self, caller, request_for):
        if b"poison" in b"".join(request_for(await self.signature(caller)).parts):
            raise ValueError("division by zero")
        return Result(value=1), Answer(b"", None, "1", "", "", 0)


@pytest.fixture
def status_after(tmp_path, monkeypatch):
    async def status(readings, tell=stream_run.StreamRun.status, **keys):
        stream, part = Stream("stream", "s", "pumps", "m", **keys), SourceSection()
        source, delivery = Source(part.spec("pumps")), Delivery(tmp_path, "site", None)
        source.is_queued = True
        monkeypatch.setattr(stream_run, "open_source", lambda *_: contextlib.nullcontext(source))
        monkeypatch.setattr(stream_run, "StreamModel", Model)
        run = stream_run.StreamRun(stream, part, source.spec, None, delivery)
        run.configure(stream, part, 1.0)
        for topic, values in readings:
            source.put(Reading(values, topic, 0, monotonic_s()))
        async with asyncio.TaskGroup() as group:
            tasks = group.create_task(run.run()), group.create_task(delivery.run())
            await source.drained()
            for topic, _ in readings:
                source.heard(topic)
            for task in tasks:
                task.cancel()
            return tell(run)

    return status


@pytest.mark.parametrize(
    ("is_collected", "zones", "is_scaled"), [(False, {}, True), (True, {}, False), (False, {"a": [[0, 0]]}, False)]
)
def test_frames_keep_their_size_for_samples_and_for_the_zones_of_a_classifier(is_collected, zones, is_scaled):
    stream, part = Stream("stream", "s", "door", "m"), SourceSection(zones=zones)
    run = stream_run.StreamRun(stream, part, part.spec("door"), None, None)
    run.source, run.is_collected, run._model.fit = Source(run.spec), is_collected, SizeRequirement("cover", 224, 224)
    run.configure(stream, part, 1.0)
    assert run.source.fit.mode == ("cover" if is_scaled else "whole")


async def test_a_stream_that_waits_for_its_first_file_or_reading_is_running(status_after):
    assert (await status_after([])).state == "running"


async def test_a_message_without_the_fields_spoils_no_window(status_after):
    readings = [("a", {"pump": {"bar": 4}}), ("a", {"battery": 80})] * 5
    status = await status_after(readings, window=3, fields=("pump.bar",))
    assert (status.analysed, status.failed) == (3, 5)


@pytest.mark.parametrize(("window", "codes"), [(1, []), (1000, ["stream-limit"])])
async def test_sensors_that_push_each_other_out_before_a_window_is_full_are_reported(status_after, window, codes):
    status = await status_after([(str(n), {"samples": "0" * 60_000}) for n in range(300)], window=window)
    assert [problem.code for problem in status.problems] == codes


async def test_healthy_devices_do_not_hide_one_on_which_the_model_keeps_failing(status_after):
    readings = [("b", {"poison": 1}), ("a", {"bar": 4})] * 3
    told = (await status_after(readings, tell=stream_run.StreamRun.source_status)).content
    assert (told["state"], told["counting"]) == ("failing", False)
    assert told["devices"] == [{"device": "b", "alive": True, "failing": True}, {"device": "a", "alive": True}]
    assert (await status_after([*readings, ("b", {"bar": 4})])).state == "running"
