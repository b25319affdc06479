"""Turns a model's state dict into parameters that travel, and back.

All tensors travel as float32 and return in their own type, because a mean is computed from them: also counters of
BatchNorm, masks, and half precision. Integers are rounded after the mean.
"""

from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from agent.logic.training.code_report_filter import CANNOT_TRAVEL, NOTHING_SHARED
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import Floats, Parameters, check_finite, check_like


def parameters_of(model: nn.Module, label: str, share: Sequence[str] = ()) -> Parameters:
    """Copy the model's state; of a job that shares a part of it, the names that match one of the patterns.

    Raises:
        AttemptFailed: float32 cannot hold a tensor, or nothing is shared; the text names it.
    """
    shared = {name: tensor for name, tensor in model.state_dict().items() if is_shared(name, share)}
    if not shared:
        raise AttemptFailed(NOTHING_SHARED, why=f"it has {', '.join(model.state_dict())}", summary=NOTHING_SHARED)
    return Parameters(label, {name: _as_float32(name, tensor) for name, tensor in shared.items()})


def personal_of(model: nn.Module, label: str, share: Sequence[str]) -> Parameters:
    """Copy what was trained and is not shared. Frozen parameters are the same at each start."""
    frozen = frozen_names(model)
    return Parameters(
        label,
        {
            name: _as_float32(name, tensor)
            for name, tensor in model.state_dict().items()
            if not is_shared(name, share) and name not in frozen
        },
    )


def set_parameters(model: nn.Module, parameters: Parameters, label: str, share: Sequence[str] = ()) -> None:
    """Set the part of the model's state that is shared.

    Raises:
        Malformed: wrong layout, or not finite.
    """
    check_like(parameters, parameters_of(model, label, share))
    check_finite(parameters)
    fill(model, parameters)


def fill(model: nn.Module, parameters: Parameters) -> None:
    """Copy these tensors into the model."""
    state = model.state_dict()
    with torch.no_grad():
        for name, tensor in parameters.tensors.items():
            value, place = torch.from_numpy(tensor.copy()), state[name]
            place.copy_(value if place.is_floating_point() else value.round())


def holds(model: nn.Module, parameters: Parameters) -> bool:
    """Whether ``fill`` would change nothing."""
    state = model.state_dict()
    return all((_as_float32(name, state[name]) == tensor).all() for name, tensor in parameters.tensors.items())


def freeze_statistics(model: nn.Module, share: Sequence[str]) -> None:
    """Keep frozen BatchNorm layers whose statistics do not travel in evaluation mode, also after ``model.train()``.

    Otherwise each site would train the rest of the model for statistics of its own, which the result lacks.
    """
    for layer in frozen_statistics(model, share):
        layer.register_forward_pre_hook(_evaluation_mode)


def frozen_statistics(model: nn.Module, share: Sequence[str]) -> list[nn.Module]:
    """The layers that ``freeze_statistics`` keeps in evaluation mode."""
    found: list[nn.Module] = []
    for path, layer in model.named_modules():
        if not isinstance(layer, _NormBase) or layer.running_mean is None:
            continue
        start = f"{path}." if path else ""
        if is_shared(f"{start}running_mean", share):
            continue
        own = dict(layer.named_parameters())
        trained = [name for name, parameter in own.items() if parameter.requires_grad]
        # If no parameter says so, the statistics do: those of a new layer are zeros.
        is_frozen = bool(own and not trained) or layer.running_mean.any()
        if is_frozen and all(is_shared(start + name, share) for name in trained):
            found.append(layer)
    return found


def _evaluation_mode(layer: nn.Module, _inputs: object) -> None:
    layer.eval()


def frozen_names(model: nn.Module) -> Collection[str]:
    """Names of the parameters that are not trained; tied weights have several."""
    every = model.named_parameters(remove_duplicate=False)
    return {name for name, parameter in every if not parameter.requires_grad}


def is_shared(name: str, share: Sequence[str]) -> bool:
    """Whether the tensor travels; ``share``: patterns of those that do; empty: all."""
    return not share or any(fnmatchcase(name, pattern) for pattern in share)


def _as_float32(name: str, tensor: object) -> Floats:
    if not isinstance(tensor, Tensor) or tensor.is_complex() or tensor.layout != torch.strided:
        kind = getattr(tensor, "dtype", type(tensor).__name__)
        raise _unfit(name, f"it is {kind}, not a dense tensor of real numbers")
    values = tensor.detach().cpu().to(torch.float32, copy=True)
    if not tensor.is_floating_point() and not torch.equal(values.to(tensor.dtype), tensor.cpu()):
        raise _unfit(name, "its integers are too large for float32")
    return values.numpy()


def _unfit(name: str, why: str) -> AttemptFailed:
    return AttemptFailed(
        f"{name!r} in the model's state dict cannot travel",
        why=why,
        mend="make it an attribute, or a buffer with persistent=False",
        summary=CANNOT_TRAVEL,
    )


def layer_named(path: str, layer: nn.Module) -> str:
    """Name a layer for a message.

    The ``path`` of a layer in ``nn.Sequential`` is only a number, and the model's own path is empty.
    """
    return f"{f'layer {path!r}' if path else 'the model itself'} ({type(layer).__name__})"


def tensor_named(model: nn.Module, name: str) -> str:
    """Name a tensor of the model for a message, with its layer."""
    path = name.rpartition(".")[0]
    layer = dict(model.named_modules(remove_duplicate=False)).get(path)
    return repr(name) if layer is None else f"{name!r} of {layer_named(path, layer)}"
