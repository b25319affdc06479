"""The proximal term with different loops, compared with the formula."""

import pytest
import torch
from torch import nn

from agent.workers.training.fedprox import proximal_term

STRENGTH, RATE = 0.5, 0.1


def layer() -> nn.Linear:
    torch.manual_seed(1)
    return nn.Linear(3, 1, bias=False)


def loss(model: nn.Module, row: int) -> torch.Tensor:
    return model(torch.eye(3)[row : row + 1]).sum() * (row + 1)


def by_formula(steps: int) -> torch.Tensor:
    weights, start = layer().weight.detach().clone(), layer().weight.detach()
    for _ in range(steps):
        weights -= RATE * (torch.tensor([[1.0, 2.0, 0.0]]) + STRENGTH * (weights - start))
    return weights


@pytest.mark.parametrize("set_to_none", [True, False])
def test_an_optimizer_that_accumulates_gradients_has_the_term_once(*, set_to_none: bool) -> None:
    model = layer()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with proximal_term(model, STRENGTH):
        for _ in range(5):
            optimizer.zero_grad(set_to_none=set_to_none)
            loss(model, 0).backward()
            loss(model, 1).backward()
            optimizer.step()
    assert torch.allclose(model.weight, by_formula(5), atol=1e-6)


def test_a_loop_without_an_optimizer_has_it_too_and_the_hooks_end_with_the_block() -> None:
    model = layer()

    def gradient() -> torch.Tensor:
        (found,) = torch.autograd.grad(loss(model, 0) + loss(model, 1), model.parameters())
        return found

    with proximal_term(model, STRENGTH):
        for _ in range(5):
            found = gradient()
            with torch.no_grad():
                model.weight -= RATE * found
    assert torch.allclose(model.weight, by_formula(5), atol=1e-6)
    assert gradient().tolist() == [[1.0, 2.0, 0.0]]


def test_a_scaled_loss_has_the_whole_term():
    model, scaler = layer(), torch.GradScaler("cpu", growth_interval=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    with proximal_term(model, STRENGTH):
        for _ in range(5):
            optimizer.zero_grad()
            scaler.scale(loss(model, 0) + loss(model, 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    assert torch.allclose(model.weight, by_formula(5), atol=1e-6)


def test_the_term_follows_a_model_that_train_converts():
    with proximal_term(model := layer(), STRENGTH):
        model.bfloat16().weight.sum().backward()
    assert model.weight.grad.tolist() == [[1, 1, 1]]
