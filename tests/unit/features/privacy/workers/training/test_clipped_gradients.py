"""Whatever the model, the sum is that of single rows' gradients, each cut to the norm."""

import pytest
import torch
from torch import Tensor, nn

from agent.features.privacy.workers.training.clipped_gradients import ONE_BY_ONE, ClippedGradients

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
    "unused": lambda: Wrapped(lambda x, layer, _: layer(x), linear(), linear()),
    "mixes rows": lambda: Wrapped(lambda x, layer: layer(x + x.mean(0)), linear()),
    "mixes only large rows": lambda: Wrapped(lambda x, layer: layer(torch.where(x > 5, x.mean(0), x)), linear()),
    "weight used outside its layer": lambda: Wrapped(lambda x, layer: layer(x) @ layer.weight, linear()),
    "layer used twice": lambda: Wrapped(lambda x, layer: layer(layer(x)), linear()),
    "tied": lambda: nn.Sequential(*[linear()] * 2),
    "rows cut up": lambda: Wrapped(lambda x, layer: layer(x.view(-1, 4)).view(-1, 16), nn.Linear(4, 4)),
    "attention": lambda: Wrapped(lambda x, layer: layer(x, x, x)[0], nn.MultiheadAttention(16, 2)),
    "lstm": lambda: Wrapped(lambda x, layer: layer(x.view(-1, 4, 4))[0].flatten(1), nn.LSTM(4, 4, batch_first=True)),
}


def holding_its_weight() -> nn.Module:
    weight = (layer := linear()).weight
    return Wrapped(lambda x, module: module(x) @ weight, layer)


SLOW = {
    "branches": lambda: Wrapped(lambda x, layer: layer(x - x.mean(0) if x.max() > 5 else x), linear()),
    "holds its weight": holding_its_weight,
}


def clipped_sum(build) -> None:
    torch.manual_seed(0)
    model, inputs, targets = build(), torch.randn(9, 16), torch.randn(9, 16)
    sizes = torch.logspace(-2, 1, 9)[:, None]
    inputs, targets = inputs * sizes, targets * sizes

    def losses(inputs: Tensor, targets: Tensor) -> Tensor:
        return (model(inputs) - targets).square().mean(1)

    trained, wanted, norms = [parameter for parameter in model.parameters() if parameter.requires_grad], 0, []
    for row in zip(inputs.split(1), targets.split(1), strict=True):
        gradients = torch.autograd.grad(losses(*row).sum(), trained, materialize_grads=True)
        flat = torch.cat([gradient.flatten() for gradient in gradients])
        wanted = wanted + flat * min(1, CLIP / flat.norm())
        norms.append(flat.norm())
    assert max(norms) > CLIP
    clipped = ClippedGradients(model, CLIP, (inputs[:4], targets[:4]), losses)
    for _ in range(2):
        found = torch.cat([gradient.flatten() for gradient in clipped.of(inputs, targets)])
        assert torch.allclose(found, wanted, atol=1e-5)


@pytest.mark.parametrize("name", FAST)
def test_usual_models_get_many_rows_at_once(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    clipped_sum(FAST[name])
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("name", SLOW)
def test_other_models_get_their_rows_one_by_one(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    clipped_sum(SLOW[name])
    assert capsys.readouterr().out.startswith(ONE_BY_ONE)


def test_each_row_has_a_dropout_of_its_own(capsys: pytest.CaptureFixture[str]) -> None:
    model, rows = nn.Sequential(nn.Dropout(), nn.Linear(16, 1)), torch.ones(400, 16)
    found = ClippedGradients(model, 100, None, lambda inputs, _: model(inputs)).of(rows, rows)[0]
    assert ((found > 250) & (found < 550)).all()
    assert found.std() > 0
    assert capsys.readouterr().out == ""


def test_a_row_without_a_finite_gradient_counts_as_zero_unless_that_is_to_be_reported() -> None:
    model, rows = linear(), torch.randn(6, 16)
    spoiled = torch.cat([rows, torch.full((1, 16), torch.inf)])

    def total(inputs: Tensor, **keys: bool) -> Tensor:
        clipped = ClippedGradients(model, CLIP, (rows, rows), lambda x, _: model(x).sum(1), **keys)
        return clipped.of(inputs, inputs)[0]

    assert torch.allclose(total(spoiled), total(rows), atol=1e-6)
    assert total(spoiled, is_strict=True).isnan().any()


class Remembering(nn.Linear):
    """Subtracts the largest input so far, but only after one that the trial does not have."""

    def __init__(self, place: str) -> None:
        super().__init__(16, 16)
        self.place, self.attribute, self.list = place, 0.0, []
        self.register_buffer("buffer", torch.zeros(()))

    def forward(self, inputs: Tensor) -> Tensor:
        if (largest := float(inputs.max())) > 100:
            if self.place == "buffer":
                self.buffer.data += largest
            elif self.place == "list":
                self.list.append(largest)
            else:
                self.attribute = largest
        return super().forward(2 * inputs - self.attribute - self.buffer - sum(self.list))


@pytest.mark.parametrize("place", ["buffer", "list", "attribute"])
def test_a_row_changes_neither_later_rows_nor_later_steps(place: str) -> None:
    model, rows = Remembering(place), torch.randn(50, 16)
    clipped = ClippedGradients(model, CLIP, (rows, rows), lambda x, _: model(x).sum(1))
    before = clipped.of(rows, rows)[0]
    more = torch.cat([torch.full((1, 16), 500.0), rows])
    assert 0 < (clipped.of(more, more)[0] - before).norm() <= CLIP + 1e-4
    assert torch.equal(clipped.of(rows, rows)[0], before)
