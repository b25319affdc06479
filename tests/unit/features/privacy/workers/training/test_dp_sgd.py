"""The gradients that DP-SGD gives, beside those of Opacus's own optimizer."""

import copy
from dataclasses import replace

import pytest
import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import Tensor, nn

from agent.features.privacy.logic.budget.plan import plan_for
from agent.features.privacy.workers.training.dp_sgd import ROWS_AT_ONCE, PrivateData, train_privately
from agent.features.privacy.workers.training.row_samples import RowSamples
from agent.logic.training.code_report_filter import CHANGES_BUFFERS, NO_ROWS, NOT_WEIGHTS, STEPS_SPENT
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Privacy
from agent.workers.data.column_table import ColumnTable
from agent.workers.training.default_loop import train_locally
from tests.unit.workers import recipes_bench

pytestmark = pytest.mark.slow

ROWS = ROWS_AT_ONCE + 44
JOB = replace(recipes_bench.JOB, epochs=3, batch=ROWS, privacy=Privacy(epsilon=3.0, clip=0.5))


def rows(count: int = ROWS) -> tuple[Tensor, Tensor]:
    torch.manual_seed(0)
    return torch.randn(count, 8), torch.randint(3, (count,))


def samples(data: tuple[Tensor, Tensor], kept: int = ROWS) -> RowSamples:
    def load(table: ColumnTable) -> tuple[Tensor, Tensor]:
        is_kept = table["number"] < kept
        return table["x"][is_kept], table["y"][is_kept]

    count = len(data[0])
    table = ColumnTable({"x": data[0], "y": data[1], "number": torch.arange(count)}, count)
    return RowSamples(load, table, [table.row(0, 2)])


def noiseless(model: nn.Module, data: tuple, job=JOB, kept: int = ROWS) -> PrivateData:
    return PrivateData(model, samples(data, kept), job, replace(plan_for(job, ROWS), deviation=0.0))


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_without_noise_it_trains_as_opacus_does() -> None:
    inputs, targets = rows()
    ours = nn.Sequential(nn.Linear(8, 5), nn.Tanh(), nn.Linear(5, 3))
    theirs = GradSampleModule(copy.deepcopy(ours))
    optimizer = DPOptimizer(
        torch.optim.SGD(theirs.parameters(), 0.7), noise_multiplier=0, max_grad_norm=0.5, expected_batch_size=ROWS
    )
    for _ in range(3):
        optimizer.zero_grad()
        nn.functional.cross_entropy(theirs(inputs), targets).backward()
        optimizer.step()
    train_privately(ours, noiseless(ours, (inputs, targets)), 0.7)
    for parameter, other in zip(ours.parameters(), theirs.parameters(), strict=True):
        assert torch.allclose(parameter, other, atol=1e-6)


def test_every_step_has_the_planned_noise_also_if_it_draws_no_row() -> None:
    job, model = replace(JOB, epochs=1, batch=1), nn.Linear(8, 4000)
    plan = plan_for(job, 40)
    data = PrivateData(model, samples(rows(40)), job, plan)
    found = [model.weight.grad.clone() for _ in data.gradients(lambda outputs, _: 0 * outputs)]
    assert len(found) == data.steps == plan.steps == 40
    assert [float(tensor.std()) for tensor in found] == pytest.approx([plan.noise * 0.5] * 40, rel=0.03)


def test_a_step_draws_rows_at_the_planned_rate_and_divides_by_the_expected_number() -> None:
    model, job = nn.Linear(1, 1, bias=False), replace(JOB, epochs=30, batch=30)
    data = noiseless(model, (torch.ones(ROWS, 1), torch.ones(ROWS)), job, kept=ROWS // 2)
    drawn = torch.tensor([float(model.weight.grad) * 30 / 0.5 for _ in data.gradients(lambda out, _: out)])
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
    for step in noiseless(model, rows(), replace(JOB, proximal=0.25)).gradients(lambda out, _: 0 * out):
        assert torch.allclose(model.bias.grad, torch.full((3,), 0.25 * step))
        model.bias.data += 1


def test_the_code_gets_neither_rows_nor_more_steps() -> None:
    data = noiseless(nn.Linear(8, 3), rows())
    for use in (list, len, lambda batch: batch[0]):
        with pytest.raises(AttemptFailed) as failed:
            use(data)
        assert failed.value.summary == NO_ROWS
    data.gradients()
    with pytest.raises(AttemptFailed) as failed:
        data.gradients()
    assert failed.value.summary == STEPS_SPENT


def test_class_weights_apply_after_clipping_and_no_row_exceeds_the_clip() -> None:
    model, targets = nn.Linear(4, 1, bias=False), torch.arange(ROWS) % 4
    data = noiseless(model, (100 * torch.eye(4)[targets], targets))
    next(data.gradients(lambda outputs, _: outputs, class_weights=[1, 10, 0]))
    assert (model.weight.grad[0] * 4).tolist() == pytest.approx([0.05, 0.5, 0, 0], abs=1e-5)


@pytest.mark.parametrize("weights", [[], [0, 0], [1, -1], [1, torch.nan], [1, torch.inf]])
def test_unfit_class_weights_are_refused(weights: list[float]) -> None:
    with pytest.raises(AttemptFailed) as failed:
        noiseless(nn.Linear(8, 3), rows()).gradients(class_weights=weights)
    assert failed.value.summary == NOT_WEIGHTS


def test_samples_of_different_lengths_are_not_padded() -> None:
    model, table = nn.Linear(1, 1, bias=False), ColumnTable({"n": torch.arange(ROWS) % 3}, ROWS)
    uneven = RowSamples(lambda row: (torch.ones(1, 1 + int(row["n"]), 1) / 8, row["n"]), table)
    data = PrivateData(model, uneven, JOB, replace(plan_for(JOB, ROWS), deviation=0.0))
    next(data.gradients(lambda outputs, _: outputs.sum()))
    assert float(model.weight.grad) == pytest.approx(2 / 8)


class Remembering(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        self.register_buffer("seen", inputs.mean(0))
        return super().forward(inputs)


@pytest.mark.parametrize("kind", ["buffer", "renormed"])
def test_a_model_that_keeps_something_of_its_inputs_is_refused(kind: str) -> None:
    _, targets = data = rows()
    model, data = (
        (Remembering(8, 3), data) if kind == "buffer" else (nn.Embedding(3, 3, max_norm=0.1), (targets, targets))
    )
    with pytest.raises(AttemptFailed, match=CHANGES_BUFFERS):
        train_privately(model, noiseless(model, data), 0.1)


def of_persons(model, data, persons, job=JOB, kept=ROWS):
    plain = samples(data, kept)
    plain.table.persons, plain.table.is_by_person = [*map(str, persons)], True
    grouped = RowSamples(plain._load, plain.table)
    return PrivateData(model, grouped, job, replace(plan_for(job, grouped.count), deviation=0.0))


@pytest.mark.filterwarnings("ignore:Full backward hook")
def test_a_person_adds_the_mean_of_the_gradients_that_opacus_clips_for_the_rows_that_load_keeps():
    (inputs, targets), persons, kept = rows(), torch.arange(ROWS) ** 2 % 41, ROWS - 20
    ours = nn.Sequential(nn.Linear(8, 5), nn.Tanh(), nn.Linear(5, 3))
    theirs, parts = GradSampleModule(copy.deepcopy(ours)), []
    for person in persons.unique():
        own = (persons[:kept] == person).nonzero().flatten()
        still = torch.optim.SGD(theirs.parameters(), 0.0)
        optimizer = DPOptimizer(still, noise_multiplier=0, max_grad_norm=0.5, expected_batch_size=len(own))
        optimizer.zero_grad()
        nn.functional.cross_entropy(theirs(inputs[own]), targets[own]).backward()
        optimizer.step()
        parts.append(torch.cat([parameter.grad.flatten() for parameter in theirs.parameters()]))
    next(of_persons(ours, (inputs, targets), persons.tolist(), kept=kept).gradients())
    found = torch.cat([parameter.grad.flatten() for parameter in ours.parameters()])
    assert torch.allclose(found, torch.stack(parts).mean(0), atol=1e-7)


def test_a_step_takes_a_person_whole_or_not_at_all_and_none_adds_more_than_clip():
    persons = [row % 4 if row < 40 else 4 for row in range(ROWS)]  # the last has more than ROWS_AT_ONCE
    model, job = nn.Linear(5, 1, bias=False), replace(JOB, epochs=4, batch=2)
    data = of_persons(model, (100 * torch.eye(5)[persons], torch.ones(ROWS)), persons, job)
    found = torch.cat([model.weight.grad * job.batch for _ in data.gradients(lambda outputs, _: outputs)])
    assert found.round(decimals=4).unique().tolist() == [0, job.privacy.clip]


@pytest.mark.parametrize("is_private", [False, True])
def test_a_single_logit_is_trained_with_the_binary_cross_entropy(is_private):
    inputs, targets = rows()[0], torch.arange(ROWS) % 2
    ours, job = nn.Linear(8, 1), replace(JOB, epochs=1, privacy=Privacy(epsilon=3.0, clip=100.0))
    theirs = copy.deepcopy(ours)
    nn.BCEWithLogitsLoss()(theirs(inputs)[:, 0], targets.float()).backward()
    torch.optim.SGD(theirs.parameters(), job.learning_rate).step()
    if is_private:
        train_privately(ours, noiseless(ours, (inputs, targets), job), job.learning_rate)
    else:
        train_locally(ours, (inputs, targets), job, 1)
    assert torch.allclose(ours.weight, theirs.weight, atol=1e-6)
