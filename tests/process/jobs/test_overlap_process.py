"""A trainer begins the next round before it has the result of the last one (``overlap``)."""

import asyncio
import itertools
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import pytest_asyncio
import torch
from single_site_jobs import JOB, bundled

from agent.drivers.processes.hang_detection import stat_fields
from agent.drivers.training import early_attempts
from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId
from agent.logic.federation.state.events import NextRound
from agent.logic.training.round_assignment import RoundAssignment
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.workers.aggregation.parameter_files import Parameters, parse, write
from agent.workers.training.local_rounds import NO_OVERLAP, NO_STEPS

pytestmark = [pytest.mark.process, pytest.mark.asyncio(loop_scope="module")]

STEPS, EARLY_STEPS = 10, 2
MODEL = """
import os, time, torch
from pathlib import Path
from torch import nn

DTYPE = torch.float32
TOKENS = torch.arange(60).reshape(12, 5) ** 2 % 7

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.embedding, self.head = nn.Embedding(7, 5), nn.Linear(5, 7, bias=False)
        self.head.weight = self.embedding.weight
        self.blocks = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5))
        self.register_buffer("steps", torch.zeros(1, dtype=torch.int64))
        self.to(DTYPE)

    def forward(self, tokens):
        self.steps += self.training
        return self.head(self.blocks(self.embedding(tokens)))

def load(table):
    return table["x"]

def loss_of(model, tokens):
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1).float(), tokens[:, 1:].flatten())

def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

def step(model, optimizer, number, rank=0, processes=1):
    loss_of(model, TOKENS[rank::processes]).backward()
    if number % 3 == 2:  # so that a gradient waits during the merge
        optimizer.step()
        optimizer.zero_grad()

def evaluate(model, data):
    torch.rand(3)
    model.zero_grad()
    return {"loss": loss_of(model, TOKENS).item()}
"""
WITH_RUN = """
def train(model, data, run):
    model = run.parallelize(model, shard=SHARD)
    optimizer = run.keep("optimizer", lambda: make_optimizer(model))
    for number, _ in enumerate(run.batches(data)):
        step(model, optimizer, number, run.rank, run.processes)
"""
TELLING = """
def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: print("new optimizer") or make_optimizer(model))
    schedule = run.keep("schedule", lambda: torch.optim.lr_scheduler.StepLR(optimizer, 5))
    for number, rows in enumerate(run.batches(data)):
        print("step", run.step, rows.tolist(), torch.rand(1).item(), flush=True)
        step(model, optimizer, number)
        schedule.step()
        MORE
"""
WITHOUT_RUN = """
def train(model, data, round):
    optimizer = torch.optim.SGD([model.blocks[0].bias], lr=1.0)
    for _ in range(4):
        earlier = loss_of(model, TOKENS)
        model.blocks[0].bias.grad = torch.ones(5)
        STEP
        print("round", round, "has", model.blocks[0].bias[0].item(), flush=True)
        earlier.backward(inputs=[model.embedding.weight])  # as in a GAN
        time.sleep(0.3 if round == 1 else 0)
"""
SHARE = ("embedding.*", "head.*", "steps", "blocks.0.*", "blocks.2.weight")
"""One bias is trained, but stays at the site."""
NUMBERS = itertools.count()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def trainers(tmp_path_factory):
    jobs_dir = tmp_path_factory.mktemp("jobs")
    trainers = Trainers(jobs_dir=jobs_dir, code_limits=replace(LIMITS, processes=2), kept_warm_s=600.0)
    yield trainers
    await trainers.close()


class Site:
    def __init__(self, trainers, folder):
        (folder / "rows.csv").write_text("x\n" + "".join(f"{number}\n" for number in range(50)))
        self.trainers, self.folder, self.data = trainers, folder, LocalData(str(folder / "rows.csv"))
        self.id = JobId(f"early-{next(NUMBERS):08}")

    async def start(self, source, processes=1, share=SHARE, **keys):
        """Train the first round, which begins the second. Its result is the update with other values."""
        keys = {"overlap": EARLY_STEPS / STEPS, "round_steps": STEPS, "batch": 4, "seed": 1, **keys}
        self.job = replace(JOB, id=self.id, **keys)
        self.code = bundled(self.folder, MODEL + source, processes=processes, share=share)
        self.first = await self.trainers.initialise(self.job, self.data, self.code)
        result = await self.train(1, self.first, NextRound())
        if not self.job.is_quantized:
            self.commit(result)
        return result

    def commit(self, result):
        update, self.base = parse(result.update.read_bytes()), self.folder / f"mean-{next(NUMBERS)}"
        self.mean = {name: values * np.float32(0.9) for name, values in update.tensors.items()}
        with self.base.open("wb") as file:
            write(Parameters(update.label, self.mean), file)

    async def train(self, round_, base, then=None, **assigned):
        assigned = RoundAssignment(**assigned)
        return await self.trainers.train(
            self.job, self.data, round_, base, 1, code=self.code, assigned=assigned, then=then
        )

    async def until_paused(self):
        await self.trainers._slots[self.id].early._has_stopped.wait()

    @property
    def pids(self):
        return [process.pid for process in self.trainers.processes() if process.job == self.id]

    @property
    def log(self):
        return self.trainers.locate_folder(self.id).joinpath("work.log").read_text()

    def lines(self, start):
        return [line for line in self.log.splitlines() if line.startswith(start)]


@pytest_asyncio.fixture(loop_scope="module")
async def site(trainers, tmp_path):
    site = Site(trainers, tmp_path)
    yield site
    await trainers.release(site.id)


def values_of(result):
    return parse(result.update.read_bytes()).tensors


def state_of(pid):
    try:
        return stat_fields(Path(f"/proc/{pid}/stat"))[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""


class PlainLoop:
    """The same rounds without Atoll."""

    def __init__(self, dtype=torch.float32):
        exec(MODEL, code := {})
        self.code, self.model = code, code["Model"]().to(dtype)
        self.optimizer = code["make_optimizer"](self.model)
        self.train(range(STEPS))

    def train(self, numbers):
        for number in numbers:
            self.code["step"](self.model, self.optimizer, number)

    def state(self):
        return {name: tensor.double().clone() for name, tensor in self.model.state_dict().items()}

    def train_with_overlap(self, mean, early_steps):
        """Return the update, and the loss of the mean."""
        start, own = self.state(), self.model.state_dict()
        mean = {name: torch.tensor(values) for name, values in mean.items() if name in own}
        rounded = {
            name: (value.round() if name == "steps" else value).to(own[name].dtype) for name, value in mean.items()
        }
        evaluated = self.code["Model"]().to(self.model.head.weight.dtype).eval()
        evaluated.load_state_dict(own | rounded)
        self.train(range(early_steps))
        now = self.state()
        self.model.load_state_dict(now | {name: rounded[name] + (now[name] - start[name]) for name in mean})
        self.train(range(early_steps, STEPS))
        end = self.state()
        update = {name: mean[name] + (end[name] - rounded[name]) for name in mean} | {"steps": end["steps"]}
        return update, self.code["evaluate"](evaluated, None)["loss"]


@pytest.mark.parametrize(
    ("processes", "shard", "dtype"),
    [(1, False, torch.float32), (1, False, torch.bfloat16), (2, False, torch.float32), (2, True, torch.float32)],
    ids=["alone", "bfloat16", "DDP", "FSDP"],
)
async def test_the_early_steps_are_added_to_the_result_as_in_a_plain_loop(site, processes, shard, dtype):
    source = WITH_RUN.replace("SHARD", str(shard)) + f"DTYPE = {dtype}\n"
    await site.start(source, processes, overlap=0.4)
    plain = PlainLoop(dtype)
    for round_ in (2, 3):
        await site.until_paused()
        result = await site.train(round_, site.base, NextRound())
        update, loss = plain.train_with_overlap(site.mean, 4)
        sent = values_of(result)
        assert sent.keys() == {*update, "steps is a buffer"}
        for name, values in update.items():
            np.testing.assert_allclose(sent[name], values, atol=1e-5, err_msg=name)
        assert dict(result.metrics)["loss"] == pytest.approx(loss, rel=1e-5)
        assert (result.work.steps, result.work.amount) == (STEPS, pytest.approx(4 * STEPS, abs=3))
        site.commit(result)
    pids = site.pids
    await site.until_paused()
    evaluated = await site.trainers.evaluate(site.job, site.data, site.base, site.code)
    assert dict(evaluated.metrics)["loss"] == pytest.approx(plain.train_with_overlap(site.mean, 0)[1], rel=1e-5)
    assert site.pids == pids, "all processes have dropped the fourth round"


async def test_a_floating_point_buffer_takes_the_result_and_a_counter_adds_its_early_steps(site):
    source = """
class Model(Model):
    def __init__(self):
        super().__init__()
        self.register_buffer("spread", torch.ones(1))

def train(model, data, run):
    for _ in run.batches(data):
        model.blocks[0].bias.data -= 1
        model.spread *= 0.5
        model.steps += 1
"""
    await site.start(source, share=(), outer="nesterov")
    site.mean["spread"] *= np.float32(0.5)  # less than the early steps take away
    with site.base.open("wb") as file:
        write(Parameters(parse(site.first.read_bytes()).label, site.mean), file)
    await site.until_paused()
    values = values_of(await site.train(2, site.base))
    assert values["spread"] == site.mean["spread"] * 0.5 ** (STEPS - EARLY_STEPS)
    assert values["steps"] == site.mean["steps"].round() + STEPS
    assert "spread is a buffer" in values
    assert not site.lines("warning: training")


async def test_a_trainer_waits_at_its_share_suspended_and_outside_every_limit(site, trainers):
    await site.start(TELLING.replace("MORE", ""))
    await site.until_paused()
    assert len(site.lines("step")) == STEPS + EARLY_STEPS
    assert await trainers.report(site.job) is not None
    trainer = trainers._slots[site.id].trainer
    trainer.limits = replace(trainer.limits, request_s=3.0)
    await asyncio.sleep(3.5)
    assert state_of(site.pids[0]) == "T"
    result = await site.train(2, site.base, evaluates=False)
    assert [int(line.split()[1]) for line in site.lines("step")] == [*range(2 * STEPS)]
    assert [name for name, _ in result.metrics] == ["train_s"]
    spent = result.work.spent
    assert max(result.work.seconds, dict(result.metrics)["train_s"], spent.other_s) < 3.5 <= spent.result_s
    assert spent.evaluating_s == 0 < spent.parameters_s


async def test_a_result_that_comes_sooner_is_merged_after_the_current_step(site):
    hold = 'while run.step == 10 and not (Path.home() / "go").exists(): time.sleep(0.01)'
    await site.start(TELLING.replace("MORE", hold).replace("LR(optimizer, 5", "LR(optimizer, 99"), overlap=0.5)
    while len(site.lines("step")) <= STEPS:  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(0.02)
    training = asyncio.create_task(site.train(2, site.base))
    await site.trainers._slots[site.id].early._is_called.wait()
    await asyncio.sleep(0.05)
    (site.trainers.locate_folder(site.id) / "work" / "go").touch()
    update, _ = PlainLoop().train_with_overlap(site.mean, 1)
    sent = values_of(await training)
    for name, values in update.items():
        np.testing.assert_allclose(sent[name], values, atol=1e-5, err_msg=name)


async def test_a_dropped_attempt_leaves_the_optimizer_and_moves_nothing(site, trainers):
    """The same request then draws the same rows and random numbers, which a merge does not disturb either."""
    await site.start(TELLING.replace("MORE", ""))
    pids = site.pids
    await site.until_paused()
    evaluated = await trainers.evaluate(site.job, site.data, site.base, site.code)
    result = await site.train(2, site.base, NextRound())
    assert dict(result.metrics)["loss"] == dict(evaluated.metrics)["loss"]
    steps = site.lines("step")[STEPS:]
    assert steps[:EARLY_STEPS] == steps[EARLY_STEPS : 2 * EARLY_STEPS]
    await site.train(2, site.base, NextRound())  # it drops an attempt that has hardly begun
    await site.until_paused()
    await site.train(3, site.base)
    merged = site.lines("step")[-STEPS:]
    await site.train(3, site.base)
    assert site.lines("step")[-2 * STEPS :] == 2 * merged
    assert (site.pids, site.lines("new optimizer")) == (pids, ["new optimizer"])


@pytest.mark.parametrize("failure", ["1 / 0", "os._exit(3)"])
async def test_the_ordinary_attempt_replaces_an_early_one_that_has_failed(site, failure):
    once = f'if run.round == 2 and not (mark := Path.home() / "failed").exists(): mark.touch(); {failure}'
    await site.start(TELLING.replace("MORE", once))
    await site.until_paused()
    assert (await site.train(2, site.base)).work.steps == STEPS


async def test_a_site_without_memory_for_an_early_attempt_makes_no_more(site):
    once = 'if run.round == 2 and not (mark := Path.home() / "failed").exists(): mark.touch(); raise MemoryError'
    await site.start(TELLING.replace("MORE", once))
    await site.until_paused()
    await site.train(2, site.base, NextRound())
    assert site.trainers._slots[site.id].early is None


async def test_an_early_attempt_gives_way_to_another_job(site, trainers, monkeypatch):
    monkeypatch.setattr("agent.drivers.training.processes.TRAINERS_MAX", 1)
    await site.start(TELLING.replace("MORE", ""))
    other = replace(site.job, id=JobId("other-00000001"))
    await trainers.warm(other, site.data, site.code)
    assert not site.pids
    await trainers.release(other.id)
    assert (await site.train(2, site.base)).work.steps == STEPS


async def test_code_that_catches_the_error_of_a_merge_gives_no_update(site):
    source = (
        "def train(model, data, run):\n    try:\n        [*run.batches(data)]\n    except Exception:\n        pass\n"
    )
    await site.start(source)
    with site.base.open("wb") as file:
        write(Parameters("another model", site.mean), file)
    await site.until_paused()
    with pytest.raises(AttemptFailed, match="another model"):
        await site.train(2, site.base)


async def test_code_that_does_not_pause_is_ended_for_another_request_or_a_release(site, trainers, monkeypatch):
    monkeypatch.setattr(early_attempts, "DROP_S_MIN", 0.2)
    await site.start("def train(model, data, round):\n    while round == 2:\n        time.sleep(0.1)\n", round_steps=0)
    (first,) = site.pids
    await site.train(1, site.first, NextRound())
    (second,) = site.pids
    await trainers.release(site.id, is_paused=True)
    assert first != second
    assert {state_of(first), state_of(second)} <= {"Z", ""}


async def test_the_code_cannot_change_an_update_that_it_has_kept_open(site):
    source = """
files = []
def train(model, data, round):
    if round == 1:
        files.append((Path.home() / "update-1.safetensors").open("wb", buffering=0))
    else:
        while not (Path.home() / "go").exists():
            time.sleep(0.01)
        files[0].write(bytes(64))
"""
    result = await site.start(source, round_steps=0)
    content = result.update.read_bytes()
    (site.trainers.locate_folder(site.id) / "work" / "go").touch()
    await site.until_paused()
    assert result.update.read_bytes() == content


@pytest.mark.parametrize("has_optimizer", [True, False])
async def test_code_without_run_gets_the_result_after_an_optimizers_step_or_at_its_end(site, has_optimizer):
    step = "optimizer.step()" if has_optimizer else "model.blocks[0].bias.data -= 1"
    await site.start(WITHOUT_RUN.replace("STEP", step), round_steps=0, overlap=1e-9)
    for round_ in (2, 3):
        await site.until_paused()
        assert len(site.lines(f"round {round_}")) == (0 if has_optimizer else 4)
        result = await site.train(round_, site.base, NextRound())
        np.testing.assert_allclose(values_of(result)["blocks.0.bias"], site.mean["blocks.0.bias"] - 4, atol=1e-5)
        site.commit(result)
    assert (result.work.amount, result.work.steps, result.work.spent.evaluating_s > 0) == (result.samples, 0, True)
    assert site.log.count(NO_STEPS) == (0 if has_optimizer else 1)


async def test_several_processes_without_run_train_round_after_round(site):
    await site.start("def train(model, data):\n    model.blocks[0].bias.data -= 1\n", processes=2, round_steps=0)
    result = await site.train(2, site.base)
    np.testing.assert_allclose(values_of(result)["blocks.0.bias"], site.mean["blocks.0.bias"] - 1)
    assert site.log.count(NO_OVERLAP) == 1


async def test_the_default_loop_begins_early_and_its_updates_pass_the_gate(site):
    source = """
Model.forward = lambda self, rows: self.blocks(rows)
def load(table):
    return table["x"][:, None].repeat(1, 5) / 50, table["x"].long() % 3
del evaluate
"""
    first = await site.start(source, share=(), update_bits=4)
    await site.until_paused()
    assert site.trainers._slots[site.id].early._is_paused
    second = await site.train(2, site.first)
    assert second.work.steps == STEPS
    assert first.update.read_bytes() != second.update.read_bytes()
    assert dict(second.metrics)["loss"] == dict(first.metrics)["loss"], "both are of the first parameters"
