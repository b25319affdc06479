"""The gate as a real process, between a real trainer and the aggregation."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from test_training_process import JOB, bars, local

from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import Trainers

pytestmark = pytest.mark.process


@pytest.mark.usefixtures("forks")
async def test_only_the_gates_file_leaves_and_only_counted_remainders_are_carried(tmp_path: Path) -> None:
    trainers, data = Trainers(jobs_dir=tmp_path / "jobs"), local(bars(tmp_path / "data", 600, 1))
    job, folder = replace(JOB, update_bits=4), tmp_path / "jobs" / JOB.id
    try:
        async with trainers.gate.process(job) as gate:
            assert re.fullmatch(r"landlock \d+, seccomp", gate.sandbox)
        assert not gate.is_alive
        base = await trainers.initialise(job, data)

        async def update(round_: int) -> bytes:
            made = (await trainers.train(job, data, round_, base, 5)).update
            assert made.parent == folder, "the job's code may write only to work/"
            assert not list(folder.glob("work/update-*"))
            return made.read_bytes()

        alone = await update(2)
        assert len(alone) < 0.15 * base.stat().st_size
        await update(1)
        assert await update(2) == alone, "the first round has missed its update"
        trainers.gate.carry_rounding_error(job, 1)
        assert await update(2) != alone
        for round_ in (3, 4):
            await update(round_)
        kept = sorted(path.name for path in folder.glob("remainder*"))
        assert kept == ["remainder", "remainder-3", "remainder-4"]
        updates = [WeightedUpdate(folder / "released", 1)]
        mean = await trainers.aggregation.aggregate(job, 4, updates, base)
        found = await trainers.evaluate(job, data, mean.parameters)
        before = await trainers.evaluate(job, data, base)
        assert dict(found.metrics)["loss"] < dict(before.metrics)["loss"]
    finally:
        await trainers.close()
