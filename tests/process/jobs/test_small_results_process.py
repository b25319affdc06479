"""Quantized ranges with real trainers, gates and aggregation processes."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from test_training_process import JOB, bars, local

from agent.cli.jobs.dry_run_simulation import JobDryRun
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.training.aggregation_process import Aggregated, WeightedUpdate
from agent.drivers.training.privacy_filter_process import find_parts
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("forks")]

SHORT = replace(JOB, rounds=2, epochs=1, learning_rate=0.05)
SMALL = replace(SHORT, update_bits=4, result_bits=4, ranges=3, outer="nesterov", outer_rate=0.7)


async def test_a_trial_gets_the_parameters_of_sites_that_share_the_ranges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Training in more threads than below would round differently.
    monkeypatch.setattr("agent.cli.jobs.dry_run_simulation.usable_cores", lambda _: 1)
    data = local(bars(tmp_path / "data", 300, 1, side=28))  # the parameters then have four chunks
    (tmp_path / "trial").mkdir()
    trial = JobDryRun(SMALL, None, None, tmp_path / "trial", data, 1, tmp_path / "trial")
    try:
        losses = [dict(tried.metrics)["loss"] async for tried in trial.rounds()]
    finally:
        await trial.close()
    assert losses[1] < losses[0]

    trainers, blobs = Trainers(jobs_dir=tmp_path / "jobs"), BlobStore(tmp_path / "blobs", reserve_bytes=0)
    job, aggregation = replace(SMALL, id=JobId("site-1")), trainers.aggregation

    async def moved(path: Path) -> Path:
        inode = (await asyncio.to_thread(path.stat)).st_ino
        stored = blobs.path(await blobs.move_file(path))
        assert stored.stat().st_ino == inode, "the aggregation process has let go of the file, so it is not copied"
        return stored

    try:
        now = Aggregated(await trainers.initialise(job, data), None)
        for round_ in (1, 2):
            trained = await trainers.train(job, data, round_, now.parameters, 0)
            trainers.gate.carry_rounding_error(job, round_)
            ranges = []
            for number, place in enumerate(find_parts(trained.update)):
                part = WeightedUpdate(blobs.path(await blobs.put_part(trained.update, place)), trained.samples)
                made = await aggregation.aggregate_range(job, round_, [part], now.parameters, (number, 3))
                ranges.append(await moved(made))
            applied = await aggregation.apply_result(job, round_, ranges, now.parameters, now.carried)
            assert applied.carried is not None
            now = Aggregated(await moved(applied.parameters), await moved(applied.carried))
    finally:
        await trainers.close()
    assert now.parameters.read_bytes() == trial.files["final.safetensors"].read_bytes()
