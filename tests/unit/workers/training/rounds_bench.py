"""One site that trains a job's own code round after round, without its sandbox."""

import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.trainer_messages import (
    InitialiseRequest,
    LoadRequest,
    LocalData,
    PrepareRequest,
    TrainReply,
    TrainRequest,
)
from agent.workers.training.trainer import CODE_PREFIX, Trainer
from tests.unit.workers.recipes_bench import JOB

ROWS = 40
"""Those that are trained on."""
PROLOGUE = """
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

seen = []

def model():
    return nn.Sequential(nn.Linear(2, 4), nn.Tanh(), nn.Linear(4, 1))

def load(table):
    return torch.stack([table["a"], table["b"]], 1), table["y"][:, None]

def loss_of(model, inputs, targets):
    return nn.functional.mse_loss(model(inputs), targets)
"""


@pytest.fixture(autouse=True)
def restored_torch():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)
    torch.use_deterministic_algorithms(mode=False)


class Site:
    """Each round starts from the site's own last update, which is the mean of one."""

    def __init__(self, folder: Path, code: str, share=(), arguments="", **keys) -> None:
        self.folder, self.progress = folder, []
        self.job = replace(JOB, **{"recipe": "code", "code": bytes(32), "epochs": 1, "batch": 8, **keys})
        (folder / f"{CODE_PREFIX}{os.getpid()}").mkdir(parents=True)
        rows = (f"{n / 64},{b:.3f},{2 + n / 32 - b:.3f}" for n, b in enumerate(np.random.default_rng(1).random(50)))
        (folder / "data.csv").write_text("\n".join(["a,b,y", *rows]))
        files = (SourceFile("job.py", (PROLOGUE + code).encode()),)
        (folder / "bundle").write_bytes(
            CodeBundle("job.py", files, share=share, arguments=arguments, has_predict="def predict" in code).packed()
        )
        self.restart()
        self.trainer.answer(InitialiseRequest("0"), [])

    def restart(self) -> None:
        self.trainer = Trainer(self.folder, self.progress.append)
        data = LocalData(str(self.folder / "data.csv"), holdout=0.2)
        assert self.ask(PrepareRequest(self.job, data), "bundle").samples == ROWS
        self.trainer.answer(LoadRequest(), [])

    def ask(self, request, file: str):
        with (self.folder / file).open("rb") as opened:
            return self.trainer.answer(request, [opened.fileno()])

    def train(self, *rounds: int, **fields) -> TrainReply:
        replies = [self.ask(TrainRequest(number, 5, str(number), **fields), str(number - 1)) for number in rounds]
        return replies[-1]

    def parameters(self, round_: int) -> dict[str, torch.Tensor]:
        return load_file(self.folder / str(round_))

    def variable(self, name: str):
        return self.trainer._loaded_code()._module.names[name]

    @property
    def seen(self) -> list:
        return self.variable("seen")

    @property
    def data(self):
        return self.trainer._loaded[0]

    def plain_model(self) -> torch.nn.Module:
        """A model with the job's first parameters, which Atoll has never had."""
        model = self.variable("model")()
        model.load_state_dict(self.parameters(0))
        return model


def assert_same(parameters, model) -> None:
    torch.testing.assert_close(parameters, dict(model.state_dict()), rtol=0, atol=0)
