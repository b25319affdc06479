"""A job whose model several processes train, and the same training in one plain PyTorch process."""

from dataclasses import dataclass, replace

import numpy as np
import pytest
from single_site_jobs import JOB, bundled

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import LocalData
from agent.workers.aggregation.parameter_files import Parameters, parse, write

MODEL = """
import os, torch
from torch import distributed, nn
from torch.distributed import destroy_process_group

TOKENS = torch.arange(60).reshape(12, 5) ** 2 % 7

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(5, 5).requires_grad_(False).bfloat16()
        self.down, self.up = nn.Linear(5, 1), nn.Linear(1, 5)  # with one row, some processes have no part

    def forward(self, hidden):
        frozen = nn.functional.linear(hidden, self.frozen.weight.float(), self.frozen.bias.float())
        return hidden + frozen + self.up(self.down(hidden))

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.embedding, self.head = nn.Embedding(7, 5), nn.Linear(5, 7, bias=False)
        self.head.weight = self.embedding.weight
        self.blocks = nn.Sequential(Block(), Block(), nn.Linear(5, 5), nn.ReLU(inplace=True))
        self.width = 5

    def forward(self, tokens):
        return self.head(self.blocks(self.embedding(tokens)))

def load(table):
    return table["x"]

def loss_of(model, tokens):
    tokens = tokens.to(next(model.parameters()).device)
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1).float(), tokens[:, 1:].flatten())

def make_optimizer(model):
    return torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1, momentum=0.9)

def steps(model, optimizer, rank=0, processes=1, term=lambda: 0, norm_max=None):
    for _ in range(3):
        (loss_of(model, TOKENS[rank::processes]) + term()).backward()
        if norm_max:
            nn.utils.clip_grad_norm_(model.parameters(), norm_max)
        optimizer.step()
        optimizer.zero_grad()

def evaluate(model, data):
    return {"loss": loss_of(model, TOKENS).item()}
"""
WITH_RUN = """
def train(model, data, run):
    model = run.parallelize(model, shard=SHARD, compile=True)
    assert model.width == 5
    held = sum(getattr(p, "to_local", lambda: p)().numel() for p in model.parameters())
    assert (held < sum(p.numel() for p in model.parameters())) == (SHARD and run.processes > 1)
    steps(model, run.keep("optimizer", lambda: make_optimizer(model)), run.rank, run.processes, norm_max=NORM_MAX)
"""
EVALUATING_WITH_RUN = """
def evaluate(model, data, run):
    return {"loss": loss_of(run.parallelize(model, shard=SHARD, compile=True), TOKENS).item()}
"""
TELLING = """
untold = train

def train(model, data, run):
    untold(model, data, run)
    backends = distributed.get_backend_config() if run.processes > 1 else ""
    is_compiled = torch._dynamo.utils.counters["stats"]["unique_graphs"] > 0
    print(f"on {next(model.parameters()).device}, NCCL {'nccl' in backends}, compiled {is_compiled}")
"""
SHARE = ("embedding.*", "head.*", "*.down.*", "*.up.weight", "blocks.2.*")
"""The biases of ``up`` are trained, but stay at the site."""
SHRINK = 0.9
"""Stands for the mean over other sites, so that each round begins from other parameters than the site has."""


@dataclass
class Trained:
    """The update of each round; the loss at the start of each round, and at the end."""

    updates: list
    losses: list
    log: str


class Site:
    def __init__(self, folder, gpu=-1):
        (folder / "rows.csv").write_text("x\n" + "1\n" * 20)
        self.folder, self.data = folder, LocalData(str(folder / "rows.csv"))
        self.limits = replace(LIMITS, processes=4)
        self.trainers = Trainers(jobs_dir=folder / "jobs", code_limits=self.limits, kept_warm_s=600.0, gpu=gpu)
        self.jobs = 0

    async def train(self, source, processes, share=SHARE, **keys):
        self.jobs += 1
        job = replace(JOB, id=JobId(f"line-{self.jobs:08}"), **keys)
        code = bundled(self.folder, MODEL + source, processes=processes, share=share)
        base, updates, losses = await self.trainers.initialise(job, self.data, code), [], []
        for number in range(1, JOB.rounds + 1):
            result = await self.trainers.train(job, self.data, number, base, 1, code=code)
            update = parse(result.update.read_bytes())
            updates.append(update.tensors)
            losses.append(dict(result.metrics)["loss"])
            base = self.folder / f"mean-{self.jobs}-{number}"
            with base.open("wb") as file:
                write(
                    Parameters(
                        update.label, {name: np.asarray(SHRINK * value) for name, value in update.tensors.items()}
                    ),
                    file,
                )
        losses.append(dict((await self.trainers.evaluate(job, self.data, base, code)).metrics)["loss"])
        log = self.trainers.logs.read(job.id)
        await self.trainers.release(job.id)
        return Trained(updates, losses, log)


def check_against_plain_pytorch(trained, *, keeps_optimizer, norm_max=None, proximal=0.0, tolerance=1e-4):
    code = {}
    exec(MODEL, code)
    model = code["Model"]()
    optimizer = code["make_optimizer"](model)
    for update, loss in zip(trained.updates, trained.losses[:-1], strict=True):
        assert loss == pytest.approx(code["evaluate"](model, None)["loss"], rel=tolerance)
        starts = [(parameter, parameter.detach().clone()) for parameter in model.parameters()]

        def term(starts=starts):
            return proximal / 2 * sum((parameter - start).square().sum() for parameter, start in starts)

        optimizer = optimizer if keeps_optimizer else code["make_optimizer"](model)
        code["steps"](model, optimizer, term=term, norm_max=norm_max)
        shared = {name: value for name, value in model.named_parameters() if name in update}
        assert len(shared) == 9
        for name, value in shared.items():
            np.testing.assert_allclose(update[name], value.detach(), atol=tolerance, err_msg=name)
            value.detach().mul_(SHRINK)
    assert trained.losses[-1] == pytest.approx(code["evaluate"](model, None)["loss"], rel=tolerance)
