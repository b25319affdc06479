"""A round whose batches have not reached the model does not count; tests/process has several processes."""

import pytest

from agent.logic.training.code_report_filter import NEVER_CHANGED, OTHER_PARAMETERS
from agent.logic.training.trainer_messages import AttemptFailed
from tests.unit.workers.training.rounds_bench import Site, restored_torch  # noqa: F401

LOOP = """
import copy

def model():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 1))

def train(model, data, run):
    optimizer = run.keep("optimizer", lambda: torch.optim.SGD({trained}.parameters(), 0.01))
    for batch in run.batches(data):
        optimizer.param_groups[0]["lr"] = {rate}
        loss = loss_of(model, *batch)
        {step}
        optimizer.zero_grad()
"""


def site_with(folder, trained="model", rate="0.01", step="loss.backward(), optimizer.step()", **keys):
    return Site(folder, LOOP.format(trained=trained, rate=rate, step=step), round_steps=60, **keys)


@pytest.mark.parametrize("mistake", [{"trained": "copy.deepcopy(model)"}, {"step": "optimizer.step()"}], ids=str)
def test_steps_that_miss_the_model_fail_the_first_round(tmp_path, mistake):
    with pytest.raises(AttemptFailed) as raised:
        site_with(tmp_path, **mistake).train(1)
    assert raised.value.summary == OTHER_PARAMETERS


@pytest.mark.parametrize("mistake", [{"rate": "0"}, {"step": "loss.backward()"}], ids=str)
def test_a_model_may_stay_unchanged_only_for_a_short_time(tmp_path, mistake):
    site = site_with(tmp_path, **mistake)
    site.train(1)
    with pytest.raises(AttemptFailed) as raised:
        site.train(2)
    assert raised.value.summary == NEVER_CHANGED


@pytest.mark.parametrize(
    "case",
    [
        {"rate": "0.01 * (run.round == 2)"},
        {"step": "(0 * loss).backward(), optimizer.step()"},
        {"trained": "model[1]", "share": ("0.*",)},
        {"step": "model[1].bias.data += 1"},
    ],
    ids=["rounds with a rate of 0", "gradients of 0", "only personal layers", "no optimizer"],
)
def test_unusual_training_counts(tmp_path, case):
    assert site_with(tmp_path, **case).train(1, 2, 3).work.steps == 60
