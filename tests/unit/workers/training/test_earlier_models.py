"""Code without ``run`` that keeps something of an earlier round's model."""

import gc
import weakref

import pytest
import torch

from agent.workers.training.earlier_models import EarlierModels
from tests.unit.workers.training.rounds_bench import Site, assert_same, restored_torch  # noqa: F401

KEEPING = """
kept = {{}}
def train(model, data):
    if not kept:
        kept.update(optimizer=torch.optim.{optimizer}(model.parameters(), lr=0.05), model=model)
    optimizer = kept["optimizer"]
    def closure():
        {zero}
        loss = loss_of({trained}, *data)
        loss.backward()
        return loss
    for _ in range(3):
        {step}
"""
USUAL = {
    "optimizer": "AdamW",
    "zero": "optimizer.zero_grad()",
    "trained": "model",
    "step": "closure(); optimizer.step()",
}


def train_plainly(site: Site, steps: int, optimizer: str = "AdamW") -> torch.nn.Module:
    model = site.plain_model()
    stepping = getattr(torch.optim, optimizer)(model.parameters(), lr=0.05)

    def closure():
        stepping.zero_grad()
        loss = torch.nn.functional.mse_loss(model(site.data[0]), site.data[1])
        loss.backward()
        return loss

    for _ in range(steps):
        stepping.step(closure)
    return model


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"zero": "model.zero_grad()"},
        {"zero": "optimizer.zero_grad(set_to_none=False)"},
        {"optimizer": "LBFGS", "step": "optimizer.step(closure)"},
        {"step": "optimizer.step(closure=closure)"},
    ],
)
def test_a_kept_optimizer_learns_as_in_one_uninterrupted_loop(tmp_path, changes):
    site = Site(tmp_path, KEEPING.format(**USUAL | changes))
    site.train(1, 2, 3, 4)
    assert_same(site.parameters(4), train_plainly(site, 12, (USUAL | changes)["optimizer"]))


def test_a_kept_wrapper_of_the_first_model_learns_too(tmp_path):
    site = Site(tmp_path, KEEPING.format(**USUAL | {"optimizer": "SGD", "trained": 'kept["model"]'}))
    site.train(1, 2, 3)
    assert_same(site.parameters(3), train_plainly(site, 9, "SGD"))


@pytest.mark.parametrize(
    "gradients",
    [
        "loss_of(first, *data).backward()",
        "for own, other in zip(first.parameters(), model.parameters()): own.grad = other.grad.clone()",
        "(0 * loss_of(first, *data)).backward()",
    ],
    ids=["backward", "assigned", "zeros"],
)
def test_an_earlier_model_that_is_trained_on_purpose_keeps_its_optimizer(tmp_path, gradients):
    code = f"""
def train(model, data):
    if not seen:
        seen.extend([model, torch.optim.AdamW(model.parameters())])
    first, optimizer = seen[:2]
    seen.append(model)
    optimizer.zero_grad()
    loss_of(model, *data).backward()
    {gradients}
    optimizer.step()
    torch.optim.SGD(model.parameters(), 0.1).step()
"""
    site = Site(tmp_path, code)
    site.train(1, 2, 3)
    first, optimizer, *given = site.seen
    assert [*map(id, optimizer.param_groups[0]["params"])] == [*map(id, first.parameters())]
    assert len({*map(id, given)}) == len(given) == 3


def test_a_model_that_the_code_lets_go_is_freed(tmp_path):
    site = Site(tmp_path, KEEPING.format(**USUAL) + "    seen.append(model)\n    kept.clear()")
    site.train(1)
    parameter = weakref.ref(next(site.seen.pop().parameters()))
    gc.collect()
    assert parameter() is None


def test_with_epsilon_an_optimizer_follows_the_model_without_its_state():
    earlier, optimizer = EarlierModels(keeps_state=False), None
    for _ in range(3):
        model = torch.nn.Linear(1, 1)
        with earlier.watching(model):
            optimizer = optimizer or torch.optim.AdamW(model.parameters())
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()
        assert optimizer.state[model.weight]["step"] == 1


def test_an_earlier_model_that_only_teaches_is_not_adopted_in_a_round_that_changes_nothing(tmp_path):
    code = """
teacher = []
def train(model, data, round):
    seen.append(bool(teacher) and model is teacher[0])
    teacher[:] = teacher or [model]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0 if round == 2 else 0.1)
    (loss_of(model, *data) + loss_of(model, data[0], teacher[0](data[0]))).backward()
    optimizer.step()
"""
    site = Site(tmp_path, code)
    site.train(1, 2, 3)
    assert site.seen == [False] * 3
