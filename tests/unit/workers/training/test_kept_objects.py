"""Kept schedulers, compared with those of an uninterrupted loop of plain PyTorch."""

import pytest
import torch

from agent.logic.training.code_report_filter import SCHEDULER_OUT_OF_STEP
from agent.logic.training.trainer_messages import AttemptFailed
from tests.unit.workers.training.rounds_bench import Site, restored_torch  # noqa: F401

LOOP = """
from torch.optim.lr_scheduler import *

def make(optimizer, steps, keep):
    return {make}

def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.AdamW(model.parameters(), lr=0.05))
    scheduler = make(optimizer, run.steps, run.keep)
    for batch in run.batches(data):
        seen.append(optimizer.param_groups[0]["lr"])
        loss_of(model, *batch).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
"""
SCHEDULERS = {
    "one cycle": 'keep("s", lambda: OneCycleLR(optimizer, 0.1, total_steps=steps))',
    "cosine": 'keep("s", lambda: CosineAnnealingLR(optimizer, steps))',
    "in a tuple": 'keep("s", lambda: (1, CosineAnnealingLR(optimizer, steps)))[1]',
    "chained": 'keep("s", lambda: ChainedScheduler([LinearLR(optimizer), ExponentialLR(optimizer, 1 - 1 / steps)]))',
    "parts kept singly": (
        '(lambda parts: keep("s", lambda: SequentialLR(optimizer, parts, [2])))'
        '([keep("a", lambda: LinearLR(optimizer)), keep("b", lambda: CosineAnnealingLR(optimizer, steps))])'
    ),
}
EACH_ROUND = """
def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.SGD(model.parameters(), lr=0.08))
    scheduler = run.keep("s", lambda: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5){step})
    seen.append(optimizer.param_groups[0]["lr"])
    for batch in {batches}:
        loss_of(model, *batch).backward()
        optimizer.step()
    scheduler.step()
"""


def plain_rates(site, steps):
    optimizer = torch.optim.AdamW(site.plain_model().parameters(), lr=0.05)
    scheduler, rates = site.variable("make")(optimizer, steps, lambda _name, make: make()), []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_scheduler_follows_an_extension_a_repeated_round_a_missed_one_and_a_restart(tmp_path, kind):
    site = Site(tmp_path, LOOP.format(make=SCHEDULERS[kind]), round_steps=3, rounds=2)
    site.train(1, 2)
    site.train(3, 3, rounds=6)
    (tmp_path / "4").write_bytes((tmp_path / "3").read_bytes())
    site.train(5, rounds=6)
    short, long = plain_rates(site, 6), plain_rates(site, 18)
    assert site.seen == pytest.approx(short + 2 * long[6:9] + long[12:15])
    site.restart()
    site.train(6, rounds=6)
    assert site.seen == pytest.approx(long[15:])


def test_an_extension_keeps_the_optimizers_state(tmp_path):
    code = LOOP.format(make=SCHEDULERS["one cycle"]) + '    seen[:] = [optimizer.state[model[0].bias]["step"]]'
    site = Site(tmp_path, code, round_steps=3, rounds=1)
    site.train(1)
    site.train(2, rounds=2)
    assert site.seen == [6]


def test_a_scheduler_with_another_pace_must_tell_its_step(tmp_path):
    silent = Site(tmp_path / "silent", EACH_ROUND.format(step="", batches="run.batches(data)"))
    with pytest.raises(AttemptFailed, match="'s' is at step 1, and the job at step 5") as raised:
        silent.train(1)
    assert raised.value.summary == SCHEDULER_OUT_OF_STEP
    site = Site(tmp_path / "told", EACH_ROUND.format(step=", step=run.round - 1", batches="run.batches(data)"))
    site.train(1, 2)
    site.restart()
    site.train(3, 4)
    assert site.seen == [0.02, 0.01]


def test_the_scheduler_of_code_that_loops_by_itself_is_left_alone(tmp_path):
    site = Site(tmp_path, EACH_ROUND.format(step="", batches="[data]"), rounds=2)
    site.train(1, 2)
    site.train(3, rounds=3)
    assert site.seen == [0.08, 0.04, 0.02]


ROOM = {"room_bytes": 1 << 20}
STATEFUL = """
from torch.optim import lr_scheduler, swa_utils

def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.AdamW(model.parameters(), 0.1))
    scheduler = run.keep("scheduler", lambda: SCHEDULER)
    wrapper, average = run.keep("modules", lambda: (nn.Sequential(model), swa_utils.AveragedModel(model).bfloat16()))
    for inputs, targets in BATCHES:
        loss_of(wrapper, inputs, targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step(*[1.0] * isinstance(scheduler, lr_scheduler.ReduceLROnPlateau))
        average.update_parameters(model)
    seen.append(average.state_dict())
"""


def stateful(scheduler="ExponentialLR(optimizer, 0.9)", batches="run.batches(data)"):
    return STATEFUL.replace("SCHEDULER", f"lr_scheduler.{scheduler}").replace("BATCHES", batches)


@pytest.mark.parametrize(
    "code",
    [
        stateful(),
        stateful("OneCycleLR(optimizer, 0.1, total_steps=20)"),
        stateful("ReduceLROnPlateau(optimizer, factor=0.5, patience=2)"),
        stateful("LambdaLR(optimizer, lambda step: 0.9**step)", "[data] * 3"),
    ],
    ids=["exponential", "one cycle", "plateau", "own loop"],
)
def test_a_restart_changes_nothing_of_what_has_a_state(tmp_path, capsys, code):
    steady, restarted = (Site(tmp_path / name, code, takes_run=True) for name in ("steady", "restarted"))
    for site in (steady, restarted):
        site.train(1, **ROOM)
        with (site.folder / "1").open("r+b") as file:  # the mean of several sites is not this one's update
            file.seek(-4, 2)
            file.write(bytes(4))
    restarted.restart()
    for site in (steady, restarted):
        site.train(2, **ROOM)
    torch.testing.assert_close(restarted.parameters(2), steady.parameters(2), rtol=0, atol=0)
    torch.testing.assert_close(restarted.seen[-1], steady.seen[-1], rtol=0, atol=0)
    assert "warning" not in capsys.readouterr().out


def test_a_state_that_cannot_be_saved_or_read_costs_no_round_and_is_named(tmp_path, capsys):
    site = Site(tmp_path, stateful(), takes_run=True)
    site.train(1, **ROOM)
    for path in tmp_path.glob("kept-*"):
        path.write_bytes(path.read_bytes()[:-1])
    site.restart()
    site.train(2, room_bytes=0)
    printed = capsys.readouterr().out
    assert "the saved state of 'optimizer' of run.keep cannot be used: the file ends too early" in printed
    assert "will reset 'optimizer' of run.keep: the job's folder has no room" in printed
    assert not [*tmp_path.glob("kept-*")], "an older state would not fit the later rounds"
