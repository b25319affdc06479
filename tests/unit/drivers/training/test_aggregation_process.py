"""Means of hostile updates, of wrong sample counts, and of several ranges of one round."""

from collections.abc import AsyncIterator
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import pytest_asyncio
from test_processes import JOB

from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import Trainers
from agent.logic.training.trainer_messages import AttemptFailed, UpdatesRejected
from agent.logic.training.update_ranges import cut
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Parameters, parse, write

pytestmark = pytest.mark.process


@pytest_asyncio.fixture
async def trainers(tmp_path: Path, forks: None) -> AsyncIterator[Trainers]:  # noqa: ARG001
    made = Trainers(jobs_dir=tmp_path / "jobs")
    yield made
    await made.close()


def file(folder: Path, name: str, values) -> Path:  # type: ignore[no-untyped-def]
    path = folder / name
    with path.open("wb") as out:
        write(Parameters("mnist-2nn/8", {"w": np.array(values, np.float32)}), out)
    return path


async def test_a_model_of_one_chunk_is_summed_in_its_one_range(trainers: Trainers, tmp_path: Path) -> None:
    """mnist-2nn at 8 x 8 has 220 KiB, less than a chunk, so it has only one range whatever the job asks for."""
    job = replace(JOB, ranges=4)
    base = file(tmp_path, "base", [0.0, 0.0])
    updates = [WeightedUpdate(file(tmp_path, f"u{n}", [n, n]), n + 1) for n in range(2)]
    assert len(cut(base.stat().st_size, job.ranges)) == 1
    made = await trainers.aggregation.aggregate_range(job, 1, updates, base, (0, 1))
    joined = await trainers.aggregation.join(job, 1, [made], base)
    whole = await trainers.aggregation.aggregate(job, 2, updates, base)
    assert joined.parameters.read_bytes() == whole.parameters.read_bytes()


async def test_two_lists_of_one_range_do_not_take_each_others_file(trainers: Trainers, tmp_path: Path) -> None:
    """Two aggregators of one round may ask for the same range of different updates."""
    job = replace(JOB, ranges=3)
    random = np.random.default_rng(5)
    base = file(tmp_path, "base", random.standard_normal(200_000))
    whole = [file(tmp_path, f"u{n}", random.standard_normal(200_000)) for n in range(3)]
    chunks = cut(base.stat().st_size, 3)[1]
    parts = []
    for source in whole:
        path = tmp_path / f"{source.name}-1"
        path.write_bytes(source.read_bytes()[chunks.start * CHUNK_BYTES : chunks.stop * CHUNK_BYTES])
        parts.append(WeightedUpdate(path, 1))
    first = await trainers.aggregation.aggregate_range(job, 1, parts, base, (1, 3))
    content = first.read_bytes()
    await trainers.aggregation.aggregate_range(job, 1, parts[:2], base, (1, 3))
    assert first.read_bytes() == content


@pytest.mark.parametrize("first", ["a-liar", "z-liar"])
async def test_one_that_claims_too_many_samples_is_blamed_itself(
    trainers: Trainers, tmp_path: Path, first: str
) -> None:
    base = file(tmp_path, "base", [0.0, 0.0])
    honest = [WeightedUpdate(file(tmp_path, f"u{n}", [n, n]), 1000) for n in range(3)]
    liar = WeightedUpdate(file(tmp_path, first, [9.0, 9.0]), 2**36 - 1)
    with pytest.raises(UpdatesRejected) as raised:
        await trainers.aggregation.aggregate(JOB, 1, [*honest, liar], base)
    assert [index for index, _ in raised.value.rejected] == [3]


async def test_float_means_in_ranges_have_the_same_bits(trainers: Trainers, tmp_path: Path) -> None:
    job = replace(JOB, ranges=3, is_float_mean=True)
    random = np.random.default_rng(5)
    base = file(tmp_path, "base", random.standard_normal(200_000))
    whole = [file(tmp_path, f"u{n}", random.standard_normal(200_000)) for n in range(5)]
    wanted = await trainers.aggregation.aggregate(
        job, 1, [WeightedUpdate(source, n + 1) for n, source in enumerate(whole)], base
    )
    expected = wanted.parameters.read_bytes()
    ranges = []
    for number, chunks in enumerate(cut(base.stat().st_size, 3)):
        parts = []
        for n, source in enumerate(whole):
            data = source.read_bytes()[chunks.start * CHUNK_BYTES : chunks.stop * CHUNK_BYTES]
            path = tmp_path / sha256(data).hexdigest()  # blobs are named so
            path.write_bytes(data)
            parts.append(WeightedUpdate(path, n + 1))
        ranges.append(await trainers.aggregation.aggregate_range(job, 1, parts, base, (number, 3)))
    joined = await trainers.aggregation.join(job, 1, ranges, base)
    assert joined.parameters.read_bytes() == expected


async def test_an_outer_step_that_one_update_spoils_names_it(trainers: Trainers, tmp_path: Path) -> None:
    job = replace(JOB, outer="nesterov")
    base = file(tmp_path, "base", [0.0, 0.0])
    honest = [WeightedUpdate(file(tmp_path, f"u{n}", [n, n]), 1000) for n in range(3)]
    bad = WeightedUpdate(file(tmp_path, "bad", [1e18, 1e18]), 1000_000)
    with pytest.raises(AttemptFailed) as raised:
        await trainers.aggregation.aggregate(job, 1, [*honest, bad], base)
    assert isinstance(raised.value, UpdatesRejected), raised.value


async def test_a_hostile_update_is_named_and_ends_no_process(trainers: Trainers, tmp_path: Path) -> None:
    """An impossible shape without bytes makes numpy raise ``ValueError``, which must not end the process."""
    base = file(tmp_path, "base", [0.0, 0.0])
    honest = [WeightedUpdate(file(tmp_path, f"u{n}", [n, n]), 1000) for n in range(3)]
    body = b'{"a":{"dtype":"F32","shape":[0,8589934592,8589934592,8589934592],"data_offsets":[0,0]}}'
    evil = tmp_path / "evil"
    evil.write_bytes(len(body).to_bytes(8, "little") + body)
    with pytest.raises(AttemptFailed) as raised:
        await trainers.aggregation.aggregate(JOB, 1, [*honest, WeightedUpdate(evil, 5)], base)
    assert isinstance(raised.value, UpdatesRejected), raised.value
    assert [index for index, _ in raised.value.rejected] == [3]


@pytest.mark.parametrize("is_float_mean", [False, True])
async def test_the_mean_of_groups_is_the_weighted_mean_of_all_updates(
    trainers: Trainers, tmp_path: Path, *, is_float_mean: bool
) -> None:
    job, random = replace(JOB, is_float_mean=is_float_mean), np.random.default_rng(5)
    older, start, *values = random.standard_normal((9, 100_000)).astype(np.float32)
    base, weights = file(tmp_path, "base", start), [3, 500, 1, 77, 20, 9000, 41]
    updates = [WeightedUpdate(file(tmp_path, f"u{n}", values[n]), weights[n]) for n in range(7)]
    updates[3] = replace(updates[3], started_from=file(tmp_path, "older", older))
    values[3] += start - older
    means = [
        WeightedUpdate(
            await trainers.aggregation.aggregate_range(job, 1, group, base, (0, 1)),
            sum(update.weight for update in group),
        )
        for group in (updates[:1], updates[1:4], updates[4:])
    ]
    made = await trainers.aggregation.aggregate(job, 1, means, base)
    wanted = np.average(np.array(values, np.float64), axis=0, weights=weights)
    assert np.abs(parse(made.parameters.read_bytes()).tensors["w"] - wanted).max() < 1e-6
