"""The trainer's answers, without its sandbox."""

import os
import struct
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import (
    InitialiseRequest,
    LoadReply,
    LoadRequest,
    LocalData,
    PrepareRequest,
    TrainProgress,
    TrainReply,
    TrainRequest,
    Written,
)
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import parse
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.trainer import Trainer, _explain_classes
from tests.unit.workers import recipes_bench

JOB = replace(recipes_bench.JOB, id=JobId("noise-00000001"), dataset="noise", epochs=1)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder = tmp_path / "data"
    folder.mkdir()
    random = np.random.default_rng(1)
    images, labels = random.integers(0, 256, 40 * 64), random.integers(0, 10, 40)
    (folder / "train-images-idx3-ubyte").write_bytes(
        struct.pack(">4I", 0x803, 40, 8, 8) + images.astype(np.uint8).tobytes()
    )
    (folder / "train-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 0x801, 40) + labels.astype(np.uint8).tobytes())
    return folder


def loaded(folder: Path, data: Path | None, job: Job = JOB, tell=lambda _: None) -> Trainer:
    """A trainer that can handle requests for the job."""
    trainer = Trainer(folder, tell)
    trainer.answer(PrepareRequest(job, None if data is None else LocalData(str(data))), [])
    assert replace(trainer.answer(LoadRequest(), []), size=LoadReply().size) == LoadReply()
    return trainer


@pytest.fixture
def base(data: Path, tmp_path: Path) -> Iterator[int]:
    trainer = loaded(tmp_path, data)
    assert trainer.answer(InitialiseRequest("initial"), []) == Written()
    descriptor = os.open(tmp_path / "initial", os.O_RDONLY)
    yield descriptor
    os.close(descriptor)


def test_an_attempt_leaves_an_update_and_tells_of_the_hold_out(data: Path, base: int, tmp_path: Path) -> None:
    trainer = Trainer(tmp_path)
    prepared = trainer.answer(PrepareRequest(JOB, LocalData(str(data))), [])
    assert (prepared.samples, prepared.holdout) == (36, 4)
    trainer.answer(LoadRequest(), [])
    reply = trainer.answer(TrainRequest(1, 5, "update-1"), [base])
    assert isinstance(reply, TrainReply)
    assert [name for name, _ in reply.metrics] == ["accuracy", "loss", "chance"]
    update, initial = ((tmp_path / name).read_bytes() for name in ("update-1", "initial"))
    assert parse(update).outline() == parse(initial).outline()
    assert update != initial


def test_an_attempt_says_how_far_it_is(data: Path, base: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.workers.training.trainer.PROGRESS_EVERY_S", 0.0)
    told: list[TrainProgress] = []
    trainer = loaded(tmp_path, data, replace(JOB, epochs=2), told.append)
    trainer.answer(TrainRequest(1, 5, "update-1"), [base])
    assert told == [TrainProgress(step / 6, 36) for step in range(1, 7)], "36 samples are 3 batches of 16"


def test_without_data_a_trainer_initialises_for_mnist_and_does_not_train(base: int, tmp_path: Path) -> None:
    trainer = loaded(tmp_path, None)
    trainer.answer(InitialiseRequest("bare"), [])
    assert parse((tmp_path / "bare").read_bytes()).label == "mnist-2nn/28"
    with pytest.raises(UsageError, match="no data"):
        trainer.answer(TrainRequest(1, 5, "update-1"), [base])


def test_nothing_is_done_before_a_job_is_prepared(base: int, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no job"):
        Trainer(tmp_path).answer(TrainRequest(1, 5, "update-1"), [base])


def test_a_file_outside_the_jobs_folder_is_a_broken_invariant(data: Path, tmp_path: Path) -> None:
    trainer = loaded(tmp_path, data)
    with pytest.raises(AssertionError, match="one directory"):
        trainer.answer(InitialiseRequest("../escaped"), [])


def test_the_log_says_which_columns_classes_should_have_named(capsys):
    table = ColumnTable({"Grape": ["a", "b"]}, 2)
    assert table["grape"] == ["a", "b"]
    _explain_classes(table, ["Grapes"])
    missing, text = capsys.readouterr().out.splitlines()
    assert missing.endswith("this site lacks: Grapes")
    assert text.endswith("does not name it: grape")
