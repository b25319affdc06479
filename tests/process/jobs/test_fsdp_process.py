"""Models that are sharded among a site's processes (FSDP2 over gloo) train as in one plain PyTorch process."""

from dataclasses import replace

import numpy as np
import pytest
import pytest_asyncio
from single_site_jobs import JOB, bundled

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId
from agent.logic.training.trainer_messages import LocalData
from agent.workers.aggregation.parameter_files import Parameters, parse, write

pytestmark = [pytest.mark.process, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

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
AS_UNDER_TORCHRUN = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

def sharded(model):
    mesh = init_device_mesh("cpu", MESH, mesh_dim_names=("replicate", "shard")[-len(MESH):])
    for part in (model.blocks[0], model.blocks[1], model):
        fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=torch.float32))
    return model

def train(model, data):
    distributed.init_process_group("gloo")
    steps(sharded(model), make_optimizer(model), distributed.get_rank(), distributed.get_world_size())
    destroy_process_group()
"""
KEEPING_THE_FIRST_MODEL = """
kept = []

def train(model, data):
    distributed.init_process_group("gloo")
    if not kept:
        kept.append(sharded(model))
    steps(kept[0], make_optimizer(kept[0]), distributed.get_rank(), distributed.get_world_size())
"""
SHARE = ("embedding.*", "head.*", "*.down.*", "*.up.weight", "blocks.2.*")
"""The biases of ``up`` are trained, but stay at the site."""
SHRINK = 0.9
"""Stands for the mean over other sites, so that each round begins from other parameters than the site has."""


class Site:
    def __init__(self, folder):
        (folder / "rows.csv").write_text("x\n" + "1\n" * 20)
        self.folder, self.data = folder, LocalData(str(folder / "rows.csv"))
        self.trainers = Trainers(jobs_dir=folder / "jobs", code_limits=replace(LIMITS, processes=4), kept_warm_s=600.0)
        self.jobs = 0

    async def train(self, source, processes, **keys):
        """Return the update and the loss at the start of each round, and the log."""
        self.jobs += 1
        job = replace(JOB, id=JobId(f"line-{self.jobs:08}"), **keys)
        code = bundled(self.folder, MODEL + source, processes=processes, share=SHARE)
        base, rounds = await self.trainers.initialise(job, self.data, code), []
        for number in range(1, JOB.rounds + 1):
            result = await self.trainers.train(job, self.data, number, base, 1, code=code)
            update = parse(result.update.read_bytes())
            rounds.append((update.tensors, dict(result.metrics)["loss"]))
            base = self.folder / f"mean-{self.jobs}-{number}"
            with base.open("wb") as file:
                write(Parameters(update.label, {name: SHRINK * value for name, value in update.tensors.items()}), file)
        final = await self.trainers.evaluate(job, self.data, base, code)
        log = self.trainers.logs.read(job.id)
        await self.trainers.release(job.id)
        return rounds, final, log


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    yield site
    await site.trainers.close()


def check_against_plain_pytorch(trained, *, keeps_optimizer, norm_max=None, proximal=0.0):
    rounds, final, _ = trained
    code = {}
    exec(MODEL, code)
    model = code["Model"]()
    optimizer = code["make_optimizer"](model)
    for update, loss in rounds:
        assert loss == pytest.approx(code["evaluate"](model, None)["loss"], rel=1e-4)
        starts = [(parameter, parameter.detach().clone()) for parameter in model.parameters()]

        def term(starts=starts):
            return proximal / 2 * sum((parameter - start).square().sum() for parameter, start in starts)

        optimizer = optimizer if keeps_optimizer else code["make_optimizer"](model)
        code["steps"](model, optimizer, term=term, norm_max=norm_max)
        shared = {name: value for name, value in model.named_parameters() if name in update}
        assert len(shared) == 9
        for name, value in shared.items():
            np.testing.assert_allclose(update[name], value.detach(), atol=1e-4, err_msg=name)
            value.detach().mul_(SHRINK)
    assert dict(final.metrics)["loss"] == pytest.approx(code["evaluate"](model, None)["loss"], rel=1e-4)


@pytest.mark.parametrize(
    ("processes", "shard", "evaluation"),
    [(1, True, ""), (2, True, ""), (3, True, EVALUATING_WITH_RUN), (2, False, EVALUATING_WITH_RUN)],
    ids=["alone", "sharded", "sharded by evaluate", "replicated"],
)
async def test_one_code_with_a_kept_optimizer_works_with_any_number_of_processes(site, processes, shard, evaluation):
    trained = await site.train(f"SHARD, NORM_MAX = {shard}, 0.5{WITH_RUN}{evaluation}", processes)
    check_against_plain_pytorch(trained, keeps_optimizer=True, norm_max=0.5)
    assert trained[2].count("runs uncompiled, because torch.compile needs [training.code] compile") == processes


async def test_shards_get_the_proximal_term(site):
    trained = await site.train(f"SHARD, NORM_MAX = True, None{WITH_RUN}", 2, proximal=1.0)
    check_against_plain_pytorch(trained, keeps_optimizer=True, proximal=1.0)


@pytest.mark.parametrize("mesh", [(2,), pytest.param((2, 2), marks=pytest.mark.prove)])
async def test_code_for_torchrun_shards_a_new_model_in_each_round(site, mesh):
    trained = await site.train(f"MESH = {mesh}{AS_UNDER_TORCHRUN}", int(np.prod(mesh)))
    check_against_plain_pytorch(trained, keeps_optimizer=False)


async def test_code_that_holds_on_to_its_first_sharded_model_still_learns(site):
    trained = await site.train(f"MESH = (2,){AS_UNDER_TORCHRUN}{KEEPING_THE_FIRST_MODEL}", 2)
    check_against_plain_pytorch(trained, keeps_optimizer=False)
