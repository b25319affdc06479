"""A ``train`` with ``run`` in a trainer of two confined processes."""

import asyncio
import json
from dataclasses import replace

import pytest
import pytest_asyncio
import torch
from safetensors.torch import load_file

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.training.code_report_filter import FITTED_TO_SITE, OTHER_PARAMETERS, PROCESSES_DIFFER
from agent.logic.training.trainer_messages import AttemptFailed, Interrupted, LocalData
from tests.unit.workers.recipes_bench import JOB

pytestmark = [pytest.mark.process, pytest.mark.asyncio(loop_scope="module")]

JOB_ID = JobId("kept-00000001")
MODEL = """
import json, time, torch
from pathlib import Path
from torch import nn

def model():
    return nn.Linear(1, 1)

def load(table):
    return table["x"][:, None], 2 * table["x"][:, None]

def note(run, found):
    (Path.home() / f"seen-{run.round}-{run.rank}").write_text(json.dumps(found))
"""
DDP = """
def train(model, data, run):
    together = run.keep("ddp", lambda: nn.parallel.DistributedDataParallel(model))
    optimizer = run.keep("optimizer", lambda: torch.optim.AdamW(model.parameters(), lr=0.1))
    seen = []
    for inputs, targets in run.batches(data):
        seen.append(inputs.flatten().tolist())
        loss = nn.functional.mse_loss(together(inputs), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        run.report(loss=loss, tokens=10 * len(inputs))
    note(run, seen)
"""
PORTED = """
def train(model, data, run):
    make = lambda: torch.optim.SGD(model.parameters(), lr=0.1)
    {before}
    optimizer = run.keep("optimizer", make)
    {after}
    for inputs, targets in run.batches(data):
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
"""
UNEQUAL = """
def train(model, data, run):
    if run.round == 1:  # the second process's clock runs ahead
        clock, ahead = time.monotonic, []
        time.monotonic = lambda: clock() + 1000 * run.rank * len(ahead)
        for _ in run.batches(data):
            ahead.append(1)
        time.monotonic = clock
    else:  # its data end sooner
        for _ in run.batches(iter(range(9 - 6 * run.rank))):
            pass
    note(run, run.step)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    (folder / "points.csv").write_text("x\n" + "".join(f"{number / 32}\n" for number in range(20)))
    trainers = Trainers(jobs_dir=folder / "jobs", code_limits=replace(LIMITS, processes=2), kept_warm_s=600.0)
    yield trainers, LocalData(str(folder / "points.csv"), holdout=0.2)
    await trainers.close()


async def train(site, folder, source, rounds, processes=2, paused_after=0, **keys):
    """Return the first parameters, the last round's result, and what each round and process has noted."""
    trainers, data = site
    job = replace(JOB, id=JOB_ID, recipe="code", code=bytes(32), epochs=1, batch=4, **keys)
    code = JobFiles(folder / "bundle")
    files = (SourceFile("job.py", (MODEL + source).encode()),)
    code.code.write_bytes(CodeBundle("job.py", files, processes=processes).packed())
    base = await trainers.initialise(job, data, code)
    first = load_file(base)
    for round_ in range(1, rounds + 1):
        made = await trainers.train(job, data, round_, base, 1, code=code)
        base = made.update
        if round_ == paused_after:
            await trainers.release(job.id, is_paused=True)
    notes = {path.name: json.loads(path.read_text()) for path in base.parent.glob("seen-*")}
    last = load_file(base)
    await trainers.release(job.id)
    return first, last, made.work, notes


async def test_two_processes_with_a_kept_wrapper_and_optimizer_equal_one_plain_loop(site, tmp_path):
    first, last, work, notes = await train(site, tmp_path, DDP, 3, round_steps=3)
    parts = [zip(notes[f"seen-{round_}-0"], notes[f"seen-{round_}-1"], strict=True) for round_ in (1, 2, 3)]
    batches = [one + other for of_round in parts for one, other in of_round]
    assert len({row for batch in batches[:4] for row in batch}) == 16, "the first pass has each row once"
    model = torch.nn.Linear(1, 1)
    model.load_state_dict(first)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    for batch in batches:
        inputs = torch.tensor(batch)[:, None]
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), 2 * inputs).backward()
        optimizer.step()
    torch.testing.assert_close(last, dict(model.state_dict()))
    assert (work.amount, work.unit, work.steps) == (120, "tokens", 3)


async def test_processes_stop_at_the_same_step_whatever_their_clocks_and_data(site, tmp_path):
    *_, notes = await train(site, tmp_path, UNEQUAL, 2, round_seconds=2200.0)
    assert notes == {"seen-1-0": 5, "seen-1-1": 5, "seen-2-0": 8, "seen-2-1": 8}


async def test_the_default_loop_gives_two_processes_the_result_of_one(site, tmp_path):
    _, alone, _, _ = await train(site, tmp_path, "", 2, processes=1, round_steps=3)
    _, together, work, _ = await train(site, tmp_path, "", 2, round_steps=3)
    torch.testing.assert_close(together, alone)
    assert (work.amount, work.steps) == (12, 3)


@pytest.mark.parametrize(
    ("before", "summary"),
    [
        ("pass", PROCESSES_DIFFER),
        ("run.parallelize(model)", PROCESSES_DIFFER),
        ("made = make(); run.parallelize(model, shard=True); make = lambda: made", OTHER_PARAMETERS),
    ],
    ids=["no parallelize", "its result is dropped", "an optimizer of the unsharded model"],
)
async def test_a_round_that_would_lose_samples_fails(site, tmp_path, before, summary):
    with pytest.raises(AttemptFailed) as raised:
        await train(site, tmp_path, PORTED.format(before=before, after="pass"), 1, round_steps=3)
    await site[0].release(JOB_ID)
    assert (raised.value.summary, raised.value.cause) == (summary, "code")


async def test_a_kept_optimizer_may_be_made_before_the_model_is_sharded(site, tmp_path):
    source = PORTED.format(before="pass", after="model = run.parallelize(model, shard=True)")
    _, alone, _, _ = await train(site, tmp_path, source, 2, processes=1, round_steps=3)
    _, together, _, _ = await train(site, tmp_path, source, 2, round_steps=3)
    torch.testing.assert_close(together, alone)


@pytest.mark.parametrize("is_sharded", [False, True])
async def test_the_optimizer_of_two_processes_outlives_a_pause(site, tmp_path, is_sharded):
    source = PORTED.format(before="pass", after=f"model = run.parallelize(model, shard={is_sharded})")
    source = source.replace("SGD", "AdamW")
    _, steady, _, _ = await train(site, tmp_path, source, 2, round_steps=3)
    _, paused, _, _ = await train(site, tmp_path, source, 2, paused_after=1, round_steps=3)
    torch.testing.assert_close(paused, steady, rtol=0, atol=0)


async def test_a_pause_is_not_blamed_on_the_code(site, tmp_path):
    source = "def train(model, data, run):\n    note(run, 1)\n    time.sleep(600)"
    training = asyncio.create_task(train(site, tmp_path, source, 1, processes=1))
    while not (training.done() or [*site[0].locate_folder(JOB_ID).glob("work/seen-*")]):  # noqa: ASYNC110 - a file
        await asyncio.sleep(0.02)
    await site[0].release(JOB_ID, is_paused=True)
    with pytest.raises(Interrupted):
        await training
    await site[0].release(JOB_ID)


async def test_the_check_of_load_leaves_the_files_of_the_real_one_alone(site, tmp_path):
    source = "def load(table):\n    x = table['x'][:, None]\n    if len(x) > 4:\n"
    source += "        (Path.home() / 'seen-rows').write_text(json.dumps(x.tolist()))\n    return x, x"
    *_, notes = await train(site, tmp_path, source, 1, processes=1)
    rows = {32 * x for (x,) in notes["seen-rows"]}
    assert len(rows) == 16
    assert rows < {*range(20)}


async def test_a_load_that_fits_a_scaler_fails_a_new_job_but_not_one_that_has_begun(site, tmp_path):
    source = "def load(table):\n    x = table['x'][:, None]\n    return x - x.mean(), x"
    with pytest.raises(AttemptFailed) as raised:
        await train(site, tmp_path, source, 1, processes=1)
    assert (raised.value.summary, raised.value.cause) == (FITTED_TO_SITE, "code")
    trainers, data = site
    job, code = replace(JOB, id=JOB_ID, recipe="code", code=bytes(32)), JobFiles(tmp_path / "bundle")
    await trainers.release(JOB_ID)
    assert (await trainers.train(job, data, 2, await trainers.initialise(job, data, code), 1, code=code)).samples
    await trainers.release(JOB_ID)
