"""The gradients that DP-SGD gives, beside those of Opacus's own optimizer."""

import copy
from dataclasses import replace

import pytest
import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import Tensor, nn

from agent.training.budget.plan import plan_for
from agent.training.code_report_filter import CHANGES_BUFFERS, MORE_SAMPLES, NO_ROWS, STEPS_SPENT
from agent.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Privacy
from agent.workers.training.private.dp_sgd import ROWS_AT_ONCE, PrivateData, train_privately
from tests.unit.workers import recipes_bench

pytestmark = pytest.mark.slow

ROWS = ROWS_AT_ONCE + 44
JOB = replace(recipes_bench.JOB, epochs=3, batch=ROWS, privacy=Privacy(epsilon=3.0, clip=0.5))


def rows(count: int = ROWS) -> tuple[Tensor, Tensor]:
    torch.manual_seed(0)
    return torch.randn(count, 8), torch.randint(3, (count,))


def noiseless(model: nn.Module, data: object, job=JOB) -> PrivateData:
    return PrivateData(model, data, ROWS, job, replace(plan_for(job, ROWS), deviation=0.0))


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_without_noise_it_trains_as_opacus_does() -> None:
    inputs, targets = rows()
    ours = nn.Sequential(nn.Linear(8, 5), nn.Tanh(), nn.Linear(5, 3))
    theirs = GradSampleModule(copy.deepcopy(ours))
    optimizer = DPOptimizer(
        torch.optim.SGD(theirs.parameters(), 0.7),
        noise_multiplier=0,
        max_grad_norm=0.5,
        expected_batch_size=ROWS,
    )
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(theirs(inputs), targets).backward()
        optimizer.step()
    train_privately(ours, noiseless(ours, (inputs, targets)), 0.7)
    for one, other in zip(ours.parameters(), theirs.parameters(), strict=True):
        assert torch.allclose(one, other, atol=1e-6)


def test_every_step_has_the_planned_noise_also_if_it_draws_no_row() -> None:
    job, model = replace(JOB, epochs=1, batch=1), nn.Linear(8, 4000)
    plan = plan_for(job, 40)
    data = PrivateData(model, rows(40), 40, job, plan)
    found = [model.weight.grad.clone() for _ in data.gradients(lambda outputs, _: 0 * outputs)]
    assert len(found) == data.steps == plan.steps == 40
    assert [float(one.std()) for one in found] == pytest.approx([plan.noise * 0.5] * 40, rel=0.03)


def test_a_step_draws_rows_at_the_planned_rate_and_divides_by_the_expected_number() -> None:
    model, job = nn.Linear(1, 1, bias=False), replace(JOB, epochs=30, batch=30)
    kept = torch.ones(ROWS // 2, 1), torch.ones(ROWS // 2)  # load has dropped every second row
    data = noiseless(model, kept, job)
    drawn = torch.tensor(
        [float(model.weight.grad) * 30 / 0.5 for _ in data.gradients(lambda out, _: out)]
    )
    assert torch.allclose(drawn, drawn.round(), atol=1e-3)
    assert float(drawn.mean()) == pytest.approx(15, abs=1.5)
    assert drawn.std() > 2


def test_a_loss_that_mixes_rows_cannot_give_one_row_more_weight() -> None:
    def gradient(inputs: Tensor) -> Tensor:
        data = noiseless(model, (inputs, targets))
        next(steps := data.gradients(lambda outputs, _: (outputs * outputs.mean().detach()).sum()))
        steps.close()
        return model.weight.grad * ROWS

    model, (inputs, targets) = nn.Linear(8, 3), rows()
    other = torch.cat([inputs[:-1], -1e4 * inputs[-1:]])
    assert (gradient(inputs) - gradient(other)).norm() <= 2 * 0.5 + 1e-4


def test_the_proximal_term_is_added_once_a_step() -> None:
    model = nn.Linear(8, 3)
    for step in noiseless(model, rows(), replace(JOB, proximal=0.25)).gradients(
        lambda out, _: 0 * out
    ):
        assert torch.allclose(model.bias.grad, torch.full((3,), 0.25 * step))
        model.bias.data += 1


def test_the_code_gets_neither_rows_nor_more_steps() -> None:
    data = noiseless(nn.Linear(8, 3), rows())
    for use in (list, len, lambda one: one[0]):
        with pytest.raises(AttemptFailed) as failed:
            use(data)
        assert failed.value.summary == NO_ROWS
    data.gradients()
    with pytest.raises(AttemptFailed) as failed:
        data.gradients()
    assert failed.value.summary == STEPS_SPENT


@pytest.mark.parametrize("count", [0, ROWS + 1])
def test_load_may_not_multiply_rows_or_drop_all(count: int) -> None:
    with pytest.raises(AttemptFailed, match=MORE_SAMPLES):
        noiseless(nn.Linear(8, 3), rows(count))


class Remembering(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        self.register_buffer("seen", inputs.mean(0))
        return super().forward(inputs)


@pytest.mark.parametrize("kind", ["buffer", "renormed"])
def test_a_model_that_keeps_something_of_its_inputs_is_refused(kind: str) -> None:
    _, targets = data = rows()
    model, data = (
        (Remembering(8, 3), data)
        if kind == "buffer"
        else (nn.Embedding(3, 3, max_norm=0.1), (targets, targets))
    )
    with pytest.raises(AttemptFailed, match=CHANGES_BUFFERS):
        train_privately(model, noiseless(model, data), 0.1)
