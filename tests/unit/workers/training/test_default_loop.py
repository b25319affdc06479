"""The default training and evaluation."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

from agent.foundation.ids import Digest
from agent.logic.federation.state.job_register_transitions import Evaluation
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.training import default_loop
from agent.workers.training.recipes import shipped as recipes
from agent.workers.training.scaffold import Correction
from agent.workers.training.state_dicts import parameters_of
from tests.unit.workers.recipes_bench import JOB, bars, build, evaluate, train_locally


@pytest.fixture(autouse=True)
def _one_thread() -> None:
    torch.set_num_threads(1)


def trained(job: Job = JOB, round_: int = 1, site_seed: int = 1) -> bytes:
    model = build(job.recipe, 8, job.seed)
    train_locally(model, bars(200, 1), job, round_, site_seed)
    return b"".join(t.tobytes() for t in parameters_of(model, "x").tensors.values())


@pytest.mark.slow
@pytest.mark.parametrize("recipe", recipes.RECIPES)
def test_training_learns(recipe: str) -> None:
    dataset, job = bars(2000, 2), replace(JOB, recipe=recipe, epochs=8)
    model = build(recipe, dataset.side, job.seed)
    before = evaluate(model, dataset)
    steps = train_locally(model.train(), dataset, job, 1, 1)
    assert steps == job.epochs * -(-len(dataset.labels) // job.batch)
    after = evaluate(model, dataset)
    assert before["accuracy"] < 0.5
    assert after["accuracy"] > 0.95
    assert after["loss"] < before["loss"]


def constant(answer: int) -> nn.Module:
    """A model that gives the same answer to everything."""
    model = build("mnist-2nn", 8, 1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(0.0)
        next(iter(reversed(list(model.parameters()))))[answer] = 1.0
    return model


def test_a_model_that_has_learned_nothing_is_told_from_one_that_has() -> None:
    dataset = bars(2000, 2)
    labels = np.where(np.arange(1000) % 10 == 0, dataset.holdout_labels, 3).astype(np.uint8)
    found = evaluate(constant(3), replace(dataset, holdout_labels=labels))
    assert found["accuracy"] > 0.9
    assert found["chance"] == pytest.approx(found["accuracy"])
    assert Evaluation(3, Digest(bytes(32)), (*found.items(), ("holdout", 1000.0))).is_at_chance


def test_one_class_alone_at_a_site_is_no_sign_of_guessing() -> None:
    alone = replace(bars(2000, 2), holdout_labels=np.full(1000, 3, np.uint8))
    found = (*evaluate(constant(3), alone).items(), ("holdout", 1000.0))
    assert not Evaluation(3, Digest(bytes(32)), found).is_at_chance


def test_local_training_is_the_same_again_and_different_for_round_site_and_job() -> None:
    assert trained() == trained()
    others = [trained(round_=2), trained(site_seed=2), trained(replace(JOB, seed=8))]
    assert trained() not in others
    assert len(set(others)) == 3


def test_parameters_without_a_finite_loss_are_told() -> None:
    model = build("mnist-2nn", 8, 1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(1e38)
    with pytest.raises(AttemptFailed, match="no finite loss"):
        evaluate(model, bars(200, 1))


def test_missing_values_are_named_as_the_reason() -> None:
    data = torch.tensor([[1.0], [float("nan")]]), torch.zeros(2)
    with torch.no_grad(), pytest.raises(AttemptFailed, match=r"missing values \(NaN\); replace them in load"):
        default_loop.evaluate(nn.Linear(1, 1).eval(), data)


def test_values_are_learned_too_whatever_the_models_output_is_shaped_like() -> None:
    random = torch.Generator().manual_seed(1)
    inputs = torch.rand(301, 4, generator=random)
    targets = inputs @ torch.tensor([1.0, -2.0, 0.5, 3.0])
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 1))
    with torch.no_grad():
        before = dict(default_loop.evaluate(model.eval(), (inputs, targets))[0])
    # 301 samples leave one for the last batch, of which BatchNorm has no variance.
    job = replace(JOB, epochs=20, batch=10, learning_rate=0.05)
    assert default_loop.train_locally(model.train(), (inputs, targets), job, 1) == 600
    with torch.no_grad():
        after = dict(default_loop.evaluate(model.eval(), (inputs, targets))[0])
        error = model(inputs).squeeze(1) - targets
    assert after["mse"] < 0.02 < before["mse"]
    assert after["mae"] == pytest.approx(float(error.abs().mean()), rel=1e-5)


@pytest.mark.parametrize("data", [{"a": torch.zeros(3)}, (torch.zeros(3, 1), torch.zeros(2))])
def test_other_data_need_own_training(data: object) -> None:
    with pytest.raises(AttemptFailed, match=r"takes \(inputs, targets\).*define train"):
        default_loop.train_locally(nn.Linear(1, 1), data, JOB, 1)


def test_bf16_rounds_the_steps_and_not_the_parameters() -> None:
    exact, half = (trained(replace(JOB, precision=precision)) for precision in ("float32", "bf16"))
    found, wanted = (np.frombuffer(data, np.float32) for data in (half, exact))
    assert half != exact
    assert np.abs(found - wanted).max() < 0.01
    assert (found.view(np.uint32) & 0xFFFF).any(), "they have more digits than bfloat16"


def test_all_that_a_step_needs_is_moved_to_the_models_device() -> None:
    """PyTorch's device without data refuses tensors of the CPU, as a GPU does."""
    model = build(JOB.recipe, 8, 1).to("meta")
    control = {name: torch.ones(parameter.shape) for name, parameter in model.named_parameters()}
    extra = Correction(control, control).gradients(model)
    assert {tensor.device.type for tensor in extra} == {"meta"}
    inputs, targets = torch.zeros(20, 64, dtype=torch.uint8), torch.zeros(20, dtype=torch.int64)
    assert default_loop.train_locally(model, (inputs, targets), JOB, 1, extra) == 4


def test_a_single_output_is_not_taken_for_a_single_class() -> None:
    data = torch.zeros(3, 2), torch.zeros(3).long()
    with torch.no_grad(), pytest.raises(AttemptFailed, match="a score for each class"):
        default_loop.evaluate(nn.Linear(2, 1), data)


@pytest.mark.parametrize("kind", [torch.uint8, torch.uint16])
@pytest.mark.parametrize("targets", [torch.arange(70) % 3, torch.arange(210.0).view(70, 3) / 210])
def test_a_dataset_gives_the_result_of_the_same_tensors(kind: torch.dtype, targets) -> None:
    inputs = (torch.arange(280).view(70, 4) * 233 % (torch.iinfo(kind).max + 1)).to(kind)
    assert 0.9 < default_loop.scaled(inputs).max() <= 1
    found = []
    for data in ((inputs, targets), TensorDataset(inputs, targets)):
        torch.manual_seed(0)
        model = nn.Linear(4, 3)
        steps = default_loop.train_locally(model, data, replace(JOB, epochs=2, batch=16), 1)
        with torch.no_grad():
            metrics = dict(default_loop.evaluate(model, data, 16)[0])
        found.append((steps, model.weight.tolist(), metrics))
    assert found[1] == (*found[0][:2], pytest.approx(found[0][2]))


@pytest.mark.parametrize(
    ("samples", "error", "text"),
    [
        ([torch.zeros(2), torch.zeros(2)], AttemptFailed, "a Dataset of such pairs"),
        ([(torch.zeros(2), {"boxes": torch.zeros(n, 4)}) for n in (1, 2)], AttemptFailed, "define train"),
        ([(torch.zeros(n), 0) for n in (1, 2)], ValueError, "resize the images"),
    ],
)
def test_a_dataset_of_other_samples_is_refused(samples, error, text: str) -> None:
    with pytest.raises(error, match=text):
        default_loop.train_locally(nn.Linear(2, 2), Subset(samples, [0, 1]), JOB, 1)
