"""Whatever the model, the sum is that of single rows' gradients, each cut to the norm."""

import sys

import pytest
import torch
from torch import Tensor, nn

from agent.workers.training.private.clipped_gradients import ONE_BY_ONE, ClippedGradients

pytestmark = pytest.mark.slow

CLIP = 0.3


class Wrapped(nn.Module):
    def __init__(self, run, *layers: nn.Module) -> None:
        super().__init__()
        self.run, self.layers = run, nn.ModuleList(layers)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.run(inputs, *self.layers)


def linear() -> nn.Module:
    return nn.Linear(16, 16)


FAST = {
    "linear": lambda: nn.Sequential(linear(), nn.ReLU(inplace=True), nn.LayerNorm(16), linear()),
    "convolution": lambda: nn.Sequential(
        nn.Unflatten(1, (1, 4, 4)), nn.Conv2d(1, 4, 3), nn.GroupNorm(2, 4), nn.Flatten(), linear()
    ),
    "frozen": lambda: nn.Sequential(linear().requires_grad_(False), linear()),
    "unused": lambda: Wrapped(lambda x, one, _: one(x), linear(), linear()),
}
SLOW = {
    "mixes rows": lambda: Wrapped(lambda x, one: one(x + x.mean(0)), linear()),
    "weight used outside its layer": lambda: Wrapped(lambda x, one: one(x) @ one.weight, linear()),
    "layer used twice": lambda: Wrapped(lambda x, one: one(one(x)), linear()),
    "rows cut up": lambda: Wrapped(lambda x, one: one(x.view(-1, 4)).view(-1, 16), nn.Linear(4, 4)),
    "rows second": lambda: Wrapped(
        lambda x, one: one(x.view(-1, 4, 4).transpose(0, 1)).transpose(0, 1).flatten(1), nn.Linear(4, 4)
    ),
    "lstm": lambda: Wrapped(
        lambda x, one: one(x.view(-1, 4, 4))[0].flatten(1), nn.LSTM(4, 4, batch_first=True)
    ),
}  # fmt: skip


def clipped_sum(build) -> None:
    torch.manual_seed(0)
    model, inputs, targets = build(), torch.randn(9, 16), torch.randn(9, 16)
    sizes = torch.logspace(-2, 1, 9)[:, None]
    inputs, targets = inputs * sizes, targets * sizes

    def losses(inputs: Tensor, targets: Tensor) -> Tensor:
        return (model(inputs) - targets).square().mean(1)

    trained, wanted, norms = [one for one in model.parameters() if one.requires_grad], 0, []
    for row in zip(inputs.split(1), targets.split(1), strict=True):
        gradients = torch.autograd.grad(losses(*row).sum(), trained, materialize_grads=True)
        flat = torch.cat([one.flatten() for one in gradients])
        wanted = wanted + flat * min(1, CLIP / flat.norm())
        norms.append(flat.norm())
    assert max(norms) > CLIP
    clipped = ClippedGradients(model, CLIP, (inputs[:4], targets[:4]), losses)
    for _ in range(2):
        found = torch.cat([one.flatten() for one in clipped.of(inputs, targets)])
        assert torch.allclose(found, wanted, atol=1e-5)
    clipped.close()
    assert not any(one._forward_hooks or one._backward_hooks for one in model.modules())


@pytest.mark.parametrize("name", FAST)
def test_opacus_takes_usual_models(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    clipped_sum(FAST[name])
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("name", SLOW)
def test_other_models_get_their_rows_one_by_one(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    clipped_sum(SLOW[name])
    assert capsys.readouterr().out.startswith(f"{ONE_BY_ONE} cannot take this model")


def test_a_site_without_opacus_gets_the_same_sum(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "opacus.grad_sample", None)
    clipped_sum(FAST["linear"])
    assert capsys.readouterr().out.startswith(f"{ONE_BY_ONE} is not installed")


def test_dropout_stays_on_and_does_not_slow_it_down(capsys: pytest.CaptureFixture[str]) -> None:
    model, rows = nn.Sequential(linear(), nn.Dropout(), linear()), torch.randn(4, 16)
    ClippedGradients(model, CLIP, (rows, rows), lambda inputs, _: model(inputs).sum(1))
    assert model[1].training
    assert capsys.readouterr().out == ""


def test_a_row_without_a_finite_gradient_counts_as_zero_unless_that_is_to_be_reported() -> None:
    model, rows = linear(), torch.randn(6, 16)
    spoiled = torch.cat([rows, torch.full((1, 16), torch.inf)])

    def total(inputs: Tensor, **keys: bool) -> Tensor:
        clipped = ClippedGradients(model, CLIP, (rows, rows), lambda x, _: model(x).sum(1), **keys)
        found = clipped.of(inputs, inputs)[0]
        clipped.close()
        return found

    assert torch.allclose(total(spoiled), total(rows), atol=1e-6)
    assert total(spoiled, is_strict=True).isnan().any()


def test_opacus_is_checked_again_while_a_layer_of_zeros_hides_others(
    capsys: pytest.CaptureFixture[str],
) -> None:
    model = Wrapped(lambda x, one, last: last(one(x) @ one.weight), linear(), linear())
    rows, last = torch.randn(4, 16), model.layers[1].weight.data.zero_()
    clipped = ClippedGradients(model, CLIP, (rows, rows), lambda x, _: model(x).sum(1))
    assert capsys.readouterr().out == ""
    last += 1
    clipped.of(rows, rows)
    assert capsys.readouterr().out.startswith(ONE_BY_ONE)
