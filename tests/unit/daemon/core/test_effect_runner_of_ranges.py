"""Updates that are split into ranges, and the means of ranges, on their way to the disk."""

# ruff: noqa: F811 - fixtures are named twice

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

from test_effect_runner import Rig, rig  # noqa: F401 - a fixture

from agent.drivers.training.processes import TrainingResult
from agent.foundation.errors import StoreFault
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state import events as job
from agent.logic.site.site_events_and_effects import JobEventReceived
from agent.logic.training.quantized_range_header import RangeHeader
from agent.wire.limits import CHUNK_BYTES
from agent.wire.mesh_calls import Summand
from tests.unit.daemon.sites_for_outside import JOB

CUT = replace(JOB, ranges=4)


async def base_of(rig: Rig) -> Digest:
    return await rig.blobs.put_bytes(b"base")


async def test_an_update_whose_file_is_gone_ends_the_attempt_all_the_same(rig: Rig, tmp_path: Path) -> None:
    """Every effect that promises an event gives exactly one, whatever goes wrong."""

    async def train(*_: object, **__: object) -> TrainingResult:
        return TrainingResult(tmp_path / "released meanwhile", 5, ())

    rig.trainers.train = train  # type: ignore[method-assign,assignment]
    base = await base_of(rig)
    for the_job in (JOB, CUT):
        rig.events.clear()
        rig.effect_runner.perform(job.Train(replace(the_job, dataset="d"), 1, base))
        await asyncio.gather(*rig.tasks, return_exceptions=True)
        assert [type(event.event) for event in rig.events if isinstance(event, JobEventReceived)] == [
            job.AttemptEnded
        ], the_job.ranges
        rig.tasks.clear()


async def test_parts_of_an_update_that_could_not_be_stored_whole_go(rig: Rig, tmp_path: Path) -> None:
    path = tmp_path / "update"
    path.write_bytes(bytes(CHUNK_BYTES) + b"\1" * CHUNK_BYTES + b"\2" * CHUNK_BYTES + b"\3" * CHUNK_BYTES)

    async def train(*_: object, **__: object) -> TrainingResult:
        return TrainingResult(path, 5, ())

    rig.trainers.train = train  # type: ignore[method-assign,assignment]
    base = await base_of(rig)
    put, count = rig.blobs.put_file, 0

    async def put_file(*args: Any) -> Digest:
        nonlocal count
        count += 1
        if count == 4:
            raise StoreFault("the disk is full")
        return await put(*args)

    rig.blobs.put_file = put_file  # type: ignore[method-assign,assignment]
    rig.effect_runner.perform(job.Train(replace(CUT, dataset="d"), 1, base))
    await rig.settled()
    assert [type(event.event) for event in rig.events if isinstance(event, JobEventReceived)] == [job.AttemptEnded]
    assert set(rig.blobs.list()) == {base}


async def test_a_mean_that_is_stored_leaves_no_file_behind(rig: Rig, tmp_path: Path) -> None:
    """Nobody else removes them where the site does not train."""

    async def aggregate_range(*_: object) -> Path:
        path = tmp_path / "mean-1-7.range"
        path.write_bytes(b"mean")
        return path

    rig.trainers.aggregation.aggregate_range = aggregate_range  # type: ignore[attr-defined]
    base, part = await base_of(rig), await rig.blobs.put_bytes(b"a")
    rig.effect_runner.perform(job.AggregateRange(1, CUT, 1, base, (Summand(part, SiteId(bytes(32)), 1, None),), (0, 2)))
    await rig.settled()
    (done,) = [event.event for event in rig.events if isinstance(event, JobEventReceived)]
    assert isinstance(done, job.WorkDone)
    assert rig.blobs.path(done.digest).read_bytes() == b"mean"
    assert not (tmp_path / "mean-1-7.range").exists()


async def test_a_quantized_update_is_stored_as_the_parts_that_the_gate_has_written(rig: Rig, tmp_path: Path) -> None:
    sizes = (0, CHUNK_BYTES + 4, 12)
    parts = [RangeHeader(4, 1, bytes(8), at, at + 1, size).packed() + bytes(size) for at, size in enumerate(sizes)]
    (tmp_path / "update").write_bytes(b"".join(parts))

    async def train(*_: object, **__: object) -> TrainingResult:
        return TrainingResult(tmp_path / "update", 5, ())

    rig.trainers.train = train  # type: ignore[method-assign,assignment]
    rig.effect_runner.perform(job.Train(replace(CUT, dataset="d", update_bits=4), 1, await base_of(rig)))
    await rig.settled()
    (trained,) = [event.event for event in rig.events if isinstance(event, JobEventReceived)]
    assert isinstance(trained, job.Trained)
    assert [rig.blobs.path(part).read_bytes() for part in trained.parts] == parts
