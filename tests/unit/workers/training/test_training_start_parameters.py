"""A model takes its first parameters from a file only if that has exactly what the job shares."""

import pytest
import torch
from safetensors.torch import save
from torch import nn

from agent.logic.training.code_report_filter import START_DIFFERS
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.start_parameters import start_from


def network() -> nn.Module:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 2))
    model[2].weight = model[0].weight
    return model


def tensors() -> dict[str, torch.Tensor]:
    return {name: torch.full(tensor.shape, 2.75) for name, tensor in network().state_dict().items()}


def test_tied_weights_need_one_name_and_any_type_is_taken():
    model, given = network(), {name: tensor.half() for name, tensor in tensors().items()}
    del given["2.weight"]
    start_from(save(given), model, ())
    assert model[2].weight.eq(2.75).all()
    assert model[1].num_batches_tracked == 3


@pytest.mark.parametrize(
    ("changes", "share", "saying"),
    [
        ({"0.bias": None}, (), "it lacks 0.bias"),
        ({"head.bias": torch.ones(1)}, (), "the model lacks head.bias"),
        ({"0.bias": torch.ones(1)}, (), "0.bias has [1] instead of [2]"),
        ({"0.bias": torch.full((2,), torch.nan)}, (), "not all numbers are finite in 0.bias"),
        ({}, ("2.*",), "share leaves out 0.bias, 0.weight, 1.bias and 4 more"),
    ],
)
def test_what_does_not_fit_is_named(changes, share, saying):
    given = {name: tensor for name, tensor in (tensors() | changes).items() if tensor is not None}
    with pytest.raises(AttemptFailed) as caught:
        start_from(save(given), network(), share)
    assert (caught.value.why, caught.value.summary) == (saying, START_DIFFERS)


def test_a_model_with_a_further_class_takes_what_was_learned_for_the_others():
    old, new = nn.Linear(4, 2), nn.Linear(4, 3)
    start_from(save(old.state_dict()), new, (), {3})
    assert torch.allclose(new(torch.ones(4))[:2], old(torch.ones(4)))
