"""Training that is interrupted, and goes on from its last checkpoint."""

import random
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from agent.foundation.errors import Unreachable
from agent.workers.training import checkpoints
from agent.workers.training.checkpoints import Checkpoints, path_for, removed_after
from agent.workers.training.default_loop import train_locally
from agent.workers.training.seeding import seed_everything
from tests.unit.workers.recipes_bench import JOB

DATA = torch.arange(600.0).reshape(200, 3) / 600, torch.arange(200) % 3
MIB = 1 << 20


class Model(nn.Module):
    """It draws random numbers of each kind, has buffers, and a part in half precision."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.fixed = nn.Linear(3, 8).requires_grad_(False)
        self.norm, self.dropout = nn.BatchNorm1d(8), nn.Dropout(0.3)
        self.last = nn.Linear(8, 3).bfloat16()

    def forward(self, rows):
        noise = random.random() + np.random.random()  # noqa: NPY002, TID251 - as other code may
        return self.last(self.dropout(self.norm(self.fixed(rows) * noise)).bfloat16()).float()


@pytest.fixture(autouse=True)
def _always(monkeypatch):
    monkeypatch.setattr(checkpoints, "EVERY_S", 0.0)


def train(place, until=1.0, room=MIB, data=DATA):
    """The model after training, which ends early after a share ``until``; and its steps."""
    model = Model().train()
    seed = seed_everything("round")

    def advanced(share):
        if share > until:
            raise KeyboardInterrupt

    kept = Checkpoints(place, model, room)
    steps = train_locally(model, data, replace(JOB, epochs=3), seed, (), advanced, kept)
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}, steps


def test_the_result_is_that_of_an_undisturbed_run(tmp_path):
    wanted, steps = train(tmp_path / "undisturbed")
    for until in (0.3, 0.5, 0.9):
        with pytest.raises(KeyboardInterrupt):
            train(tmp_path / "killed", until)
        assert (tmp_path / "killed").exists()
    begun, _ = Checkpoints(tmp_path / "killed", Model(), MIB).restore()
    assert begun == 35, "of 39 batches"
    found, again = train(tmp_path / "killed")
    assert again == steps == 39
    assert all(torch.equal(tensor, found[name]) for name, tensor in wanted.items())


def test_a_damaged_checkpoint_or_that_of_another_model_counts_as_none(tmp_path):
    place = tmp_path / "one"
    train(place)
    assert Checkpoints(place, nn.Linear(1, 1), MIB).restore() == (0, 0)
    place.write_bytes(place.read_bytes()[:-9])
    assert Checkpoints(place, Model(), MIB).restore() == (0, 0)


def test_little_room_means_few_checkpoints_spread_over_the_training(tmp_path, monkeypatch):
    now, written = 0.0, []
    monkeypatch.setattr(checkpoints, "EVERY_S", 60.0)
    monkeypatch.setattr(checkpoints, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(Checkpoints, "_write", lambda _, about: written.append(int(about["done"])))
    size = sum(tensor.nbytes for name, tensor in Model().state_dict().items() if "fixed" not in name)
    few, none = (Checkpoints(tmp_path, Model(), count * (size + 1)) for count in (7, 4))
    for done in range(1, 3601):
        now += 1.0
        none.save_if_due(done, done, 3600)
        few.save_if_due(done, done, 3600)
    assert written == [60, 1240, 2420]


def test_only_the_checkpoint_of_the_same_start_stays(tmp_path):
    first = path_for(tmp_path, 1, "parameters", 7)
    first.write_text("x")
    assert path_for(tmp_path, 1, "parameters", 7) == first
    assert first.exists()
    (tmp_path / f"{path_for(tmp_path, 2, 'parameters', 7).name}").mkdir()
    assert not first.exists()
    assert path_for(tmp_path, 1, "parameters", 7) == first
    assert list(tmp_path.iterdir()) == []


def test_it_is_deleted_after_training_and_its_errors_but_not_when_the_agent_or_a_rank_ends(tmp_path):
    place = tmp_path / "one"
    lost_rank = RuntimeError("[gloo/transport/tcp/pair.cc:547] Connection closed by peer")
    for error, is_kept in ((Unreachable("the agent has ended"), True), (lost_rank, True), (ValueError(), False)):
        place.write_text("x")
        with pytest.raises(type(error)), removed_after(place):
            raise error
        assert place.exists() == is_kept
    (tmp_path / "one.part").write_text("x")
    with removed_after(place):
        pass
    assert list(tmp_path.iterdir()) == []


class Augmented(torch.utils.data.TensorDataset):
    def __getitem__(self, row):
        inputs, target = super().__getitem__(row)
        return inputs + torch.rand(3), target


def test_a_dataset_goes_on_with_the_random_numbers_of_an_undisturbed_run(tmp_path):
    wanted, _ = train(tmp_path / "undisturbed", data=Augmented(*DATA))
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path / "interrupted", 0.5, data=Augmented(*DATA))
    found, _ = train(tmp_path / "interrupted", data=Augmented(*DATA))
    assert all(torch.equal(found[name], tensor) for name, tensor in wanted.items())
