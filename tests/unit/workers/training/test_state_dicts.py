"""Models' states as parameters that travel."""

import io

import numpy as np
import pytest
import torch
from torch import nn

from agent.foundation.errors import Malformed
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import Parameters, parse, write
from agent.workers.training import scaffold
from agent.workers.training.state_dicts import (
    freeze_statistics,
    parameters_of,
    set_parameters,
    shared_state,
    trained_state,
    update_of,
    write_state,
)
from tests.unit.workers.recipes_bench import build


class Everything(nn.Module):
    """One of each: types, shapes, a counter, a mask and tied weights."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.fp16 = nn.Parameter(torch.tensor([0.1, -7.5], dtype=torch.float16))
        self.bf16 = nn.Parameter(torch.tensor([[0.1], [3e38]], dtype=torch.bfloat16))
        self.fp64 = nn.Parameter(torch.tensor(0.5, dtype=torch.float64))
        self.register_buffer("mask", torch.tensor([True, False]))
        self.register_buffer("pixel", torch.tensor([0, 255], dtype=torch.uint8))
        self.first = nn.Linear(2, 2)
        self.last = nn.Linear(2, 2)
        self.last.weight = self.first.weight


def changed() -> Everything:
    model = Everything()
    with torch.no_grad():
        for tensor in model.state_dict().values():
            tensor.copy_(tensor + 1 if tensor.dtype != torch.bool else ~tensor)
    return model


def test_any_state_returns_as_it_was_through_a_file() -> None:
    torch.manual_seed(1)
    model, other = changed(), Everything()
    with torch.no_grad():
        model.bf16[1] = 1e14
    file = io.BytesIO()
    write(parameters_of(model, "x"), file)
    set_parameters(other, parse(file.getvalue()), "x")
    for name, tensor in model.state_dict().items():
        found = other.state_dict()[name]
        assert found.dtype == tensor.dtype, name
        assert torch.equal(found, tensor), name
    assert other.last.weight is other.first.weight


def test_integers_are_rounded_after_a_mean() -> None:
    model = Everything()
    with torch.no_grad():
        model.bf16.zero_()
    mean = parameters_of(model, "x")
    given = {**mean.tensors, "norm.num_batches_tracked": np.array(6.6, np.float32)}
    given["mask"] = np.array([0.4, 0.6], np.float32)
    set_parameters(model, Parameters("x", given), "x")
    assert model.norm.num_batches_tracked.item() == 7
    assert model.get_buffer("mask").tolist() == [False, True]


@pytest.mark.parametrize("tensor", [torch.tensor([2**24 + 1]), torch.zeros(1, dtype=torch.complex64)])
def test_what_float32_cannot_hold_is_named(tensor: torch.Tensor) -> None:
    model = nn.Linear(1, 1)
    model.register_buffer("odd", tensor)
    with pytest.raises(AttemptFailed, match=r"'odd'.*persistent=False"):
        parameters_of(model, "x")


def test_parameters_of_another_size_are_not_put_into_a_model() -> None:
    small, large = build("mnist-2nn", 8, 1), build("mnist-2nn", 28, 1)
    with pytest.raises(Malformed, match=r"mnist-2nn/28.*mnist-2nn/8"):
        set_parameters(small, parameters_of(large, "mnist-2nn/28"), "mnist-2nn/8")
    with pytest.raises(Malformed, match="has shape"):
        set_parameters(small, parameters_of(large, "x"), "x")


def test_first_parameters_depend_on_the_seed_alone() -> None:
    first, again, other = (parameters_of(build("mnist-2nn", 8, seed), "x") for seed in (7, 7, 8))
    assert np.array_equal(first.tensors["0.weight"], again.tensors["0.weight"])
    assert not np.array_equal(first.tensors["0.weight"], other.tensors["0.weight"])


@pytest.mark.parametrize(
    ("is_pretrained", "is_trained", "share", "is_kept"),
    [
        (False, False, ["1.*"], True),
        (True, False, [], False),  # the statistics are averaged
        (True, True, ["1.*"], False),  # FedBN
        (True, True, ["*.weight", "*.bias"], True),
        (False, True, ["*.weight", "*.bias"], False),
    ],
)
def test_which_statistics_training_leaves_alone(is_pretrained, is_trained, share, is_kept) -> None:
    model = nn.Sequential(nn.BatchNorm1d(2).requires_grad_(is_trained), nn.Linear(2, 2))
    model[0].running_mean.fill_(is_pretrained)
    freeze_statistics(model, share)
    model.train()(torch.full((4, 2), 9.0))
    assert (model[0].running_mean == is_pretrained).all() == is_kept


def test_a_tied_weight_stands_once_and_updates_follow_the_layout_of_their_round() -> None:
    def written(state, start=None):
        write_state(state, "x", file := io.BytesIO(), start)
        return parse(file.getvalue())

    model, other = Everything(), Everything()
    torch.nn.init.ones_(model.bf16)
    once, twice = (written(shared_state(model, (), ties_once=ties_once)) for ties_once in (True, False))
    assert twice.values.size - once.values.size == model.first.weight.numel()
    for start in (once, twice):
        set_parameters(other, start, "x")
        assert torch.equal(other.last.weight, model.first.weight)
        assert written(trained_state(other, start, ()), start).content == start.content
        update, corrected = update_of(other, start, (), start), scaffold.correction(start, None, None)
        assert len(corrected.gradients(other)) == len([*other.parameters()])
        assert update.outline() == start.outline()
        assert corrected.after(start, update, 1, 0.1).keys() == start.tensors.keys()
