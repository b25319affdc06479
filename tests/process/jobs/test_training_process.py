"""Real trainer processes in their sandbox: start, training, mean, export, death and restart."""

import asyncio
import os
import signal
import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import pytest_asyncio
from preloaded import preloaded

from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.aggregation_process import WeightedUpdate
from agent.drivers.training.processes import TrainerProcess, Trainers
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import AttemptFailed, LocalData, TrainingTooLong
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Parameters, parse, write
from agent.workers.sandbox.sandbox import landlock_abi

pytestmark = pytest.mark.process

JOB = Job(
    JobId("bars-00000001"),
    recipe="mnist-2nn",
    dataset="bars",
    committee=(),
    rounds=3,
    epochs=4,
    batch=16,
    learning_rate=0.2,
    seed=7,
    sites_min=1,
    round_timeout_s=60.0,
    publish="",
    residency=(),
)


def bars(folder: Path, count: int, seed: int, side: int = 8) -> Path:
    """IDX files of square images whose bright row is their label."""
    folder.mkdir()
    random = np.random.default_rng(seed)
    labels = random.integers(0, 8, count).astype(np.uint8)
    images = random.integers(0, 80, (count, side, side)).astype(np.uint8)
    images[np.arange(count), labels] = 255
    (folder / "train-images-idx3-ubyte").write_bytes(struct.pack(">4I", 0x803, count, side, side) + images.tobytes())
    (folder / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, count) + labels.tobytes())
    return folder


def local(folder: Path) -> LocalData:
    return LocalData(str(folder))


@pytest_asyncio.fixture
async def trainers(tmp_path: Path, forks: None) -> AsyncIterator[Trainers]:  # noqa: ARG001
    made = Trainers(jobs_dir=tmp_path / "jobs")
    yield made
    await made.close()


def trainer_of(trainers: Trainers) -> TrainerProcess | None:
    """The job's, if it runs."""
    return next((process for process in trainers.processes() if process.job == JOB.id), None)


@pytest.mark.timeout(240)  # the export loads PyTorch's compiler: 6 s on an idle core
async def test_rounds_learn_and_the_result_is_served_as_pytorch_computes_it(tmp_path: Path) -> None:
    """The programs are really started here."""
    folders = [bars(tmp_path / f"data-{site}", 600, site) for site in range(2)]
    sites = [Trainers(jobs_dir=tmp_path / f"jobs-{site}") for site in range(2)]
    trainers = sites[0]
    base = await trainers.initialise(JOB, local(folders[0]))
    accuracies = []
    for round_ in range(1, 4):
        attempts = [
            await site.train(JOB, local(folder), round_, base, seed)
            for seed, (site, folder) in enumerate(zip(sites, folders, strict=True))
        ]
        accuracies.append(dict(attempts[0].metrics)["accuracy"])
        assert dict(attempts[0].metrics)["holdout"] == 60
        updates = [WeightedUpdate(attempt.update, attempt.samples) for attempt in attempts]
        assert [update.weight for update in updates] == [540, 540]
        base = (await trainers.aggregation.aggregate(JOB, round_, updates, base=base)).parameters
    assert accuracies[0] < 0.5
    assert accuracies[-1] > 0.9

    exported = await trainers.export(JOB, base)
    assert exported.error_max <= 1e-4
    session = onnxruntime.InferenceSession(exported.path, providers=["CPUExecutionProvider"])
    images = np.full((3, 8, 8), 40, np.float32)
    for label in range(3):
        images[label, label] = 255
    (logits,) = session.run(["logits"], {"image": images.reshape(3, 64) / 255})
    assert logits.argmax(1).tolist() == [0, 1, 2]
    content = exported.path.read_bytes()
    assert str(Path(__file__).parents[3]).encode() not in content, "no local paths leave a site"
    assert b"site-packages" not in content
    again, script = tmp_path / "again.onnx", Path(__file__).parents[1] / "exported_again.py"
    words = [str(script), str(base), str(again)]
    done = await asyncio.to_thread(preloaded(for_sites=True).run, words, "", "", 120)
    assert done.returncode == 0, done.stderr
    assert again.read_bytes() == content, "as another process makes it"

    trainer = trainer_of(trainers)
    assert trainer is not None
    assert trainer.sandbox == f"landlock {landlock_abi()}, seccomp"
    for site in sites:
        await site.close()


async def test_a_killed_trainer_fails_its_attempt_and_the_next_gives_the_same_update(
    trainers: Trainers, tmp_path: Path
) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    assert await trainers.warm(JOB, local(folder)) == 540
    base = await trainers.initialise(JOB, local(folder))
    first = (await trainers.train(JOB, local(folder), 1, base, 5)).update.read_bytes()

    trainer = trainer_of(trainers)
    assert trainer is not None
    os.kill(trainer.pid, signal.SIGSTOP)
    call = asyncio.create_task(trainers.train(JOB, local(folder), 1, base, 5))
    await asyncio.sleep(0)
    os.kill(trainer.pid, signal.SIGKILL)
    with pytest.raises(AttemptFailed, match="trainer was killed by SIGKILL"):
        await call
    again = await trainers.train(JOB, local(folder), 1, base, 5)
    assert again.update.read_bytes() == first
    assert parse(first).label == "mnist-2nn/8"


async def test_a_site_that_stops_blames_no_memory(trainers: Trainers, tmp_path: Path) -> None:
    folder, begun = bars(tmp_path / "data", 600, 1), asyncio.Event()
    base = await trainers.initialise(JOB, local(folder))
    endless = replace(JOB, epochs=1000, batch=1)
    call = asyncio.create_task(trainers.train(endless, local(folder), 1, base, 5, None, lambda _: begun.set()))
    await begun.wait()
    await trainers.close()
    with pytest.raises(AttemptFailed, match="this site is stopping"):
        await call


async def test_what_cannot_be_done_is_told_and_the_trainer_stays_warm(
    trainers: Trainers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = bars(tmp_path / "data", 600, 1)
    base = await trainers.initialise(JOB, local(folder))
    trainer = trainer_of(trainers)
    assert trainer is not None
    useless = tmp_path / "useless"
    huge = {name: t + np.float32(9e14) for name, t in parse(base.read_bytes()).tensors.items()}
    with useless.open("wb") as file:
        write(Parameters("mnist-2nn/8", huge), file)
    with pytest.raises(AttemptFailed, match="no finite loss"):
        await trainers.train(JOB, local(folder), 1, useless, 1)
    with pytest.raises(AttemptFailed, match="no recipe 'resnet'"):
        await trainers.warm(replace(JOB, recipe="resnet"), local(folder))
    with pytest.raises(AttemptFailed, match="parameters of 'mnist-2nn/8'"):
        await trainers.train(replace(JOB, recipe="mnist-cnn"), local(folder), 1, base, 1)
    torn = tmp_path / "torn"
    torn.write_bytes(base.read_bytes()[:-4])
    with pytest.raises(AttemptFailed, match="cut off"):
        await trainers.train(JOB, local(folder), 1, torn, 1)
    await trainers.train(JOB, local(folder), 1, base, 1)
    assert trainer_of(trainers) == trainer

    # One that gets on is waited for, whatever the round's time; one that falls silent is ended.
    monkeypatch.setattr("agent.drivers.training.round_requests.SILENCE_S_MIN", 3.0)
    endless = replace(JOB, epochs=1000, batch=1, round_timeout_s=1.0)
    begun = monotonic_s()

    def stop_it(_: object) -> None:
        if monotonic_s() - begun > 4.0:
            os.kill(trainer.pid, signal.SIGSTOP)

    with pytest.raises(AttemptFailed, match="no response within 3 s"):
        await trainers.train(endless, local(folder), 2, base, 1, None, stop_it)
    assert trainer_of(trainers) is None

    with pytest.raises(TrainingTooLong, match="longer than 2 s"):
        await trainers.train(replace(endless, round_s_max=2.0), local(folder), 2, base, 1)

    (folder / "train-labels-idx1-ubyte").unlink()
    with pytest.raises(AttemptFailed, match=r"cannot train on .*labels"):
        await trainers.warm(JOB, local(folder))
