"""Turns a model's state dict into parameters that travel, and back.

All tensors travel as float32 and return in their own type, because a mean is computed from them: also counters of
BatchNorm, masks, and half precision. Integers are rounded after the mean.

For a tensor in half precision, the round's parameters can be its master copy (Micikevicius et al. 2018). The model gets
them rounded, and its update is the master copy plus what training has changed. Without it, each round rounds away
the steps of the mean and of the outer optimizer that are smaller than half a unit in the last place.

All processes must read a sharded model together, and only the first gets the values of its sharded tensors.
"""

import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, BinaryIO

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from agent.logic.training.code_report_filter import CANNOT_TRAVEL, NOTHING_SHARED
from agent.logic.training.parameter_header import BUFFER, TIED, is_marker, is_norm_statistic
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Floats, Parameters, check_finite, check_like, head_of
from agent.workers.training.mapped_tensors import PIECE_VALUES
from agent.workers.training.sharded_tensors import as_first_says, copy_into, gather

HALF_TYPES = (torch.bfloat16, torch.float16)


def parameters_of(model: nn.Module, label: str, share: Sequence[str] = ()) -> Parameters:
    """Copy the model's state; of a job that shares a part of it, the names that match one of the patterns.

    Raises:
        AttemptFailed: float32 cannot hold a tensor, or nothing is shared; the text names it.
    """
    return _copy(shared_state(model, share), label)


def _copy(state: Mapping[str, Tensor], label: str) -> Parameters:
    gathered = ((name, gather(tensor)) for name, tensor in state.items())
    return Parameters(label, {name: _as_float32(name, whole) for name, whole in gathered if whole is not None})


def shared_state(model: nn.Module, share: Sequence[str], *, ties_once: bool = False) -> dict[str, Tensor]:
    """Return the model's own tensors that travel, by their names in a file; raises as ``parameters_of``.

    ``ties_once``: see ``TIED``.
    """
    shared = {name: _dense(name, tensor) for name, tensor in model.state_dict().items() if is_shared(name, share)}
    if not shared:
        raise AttemptFailed(NOTHING_SHARED, why=f"it has {', '.join(model.state_dict())}", summary=NOTHING_SHARED)
    first_names: dict[int, str] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False) if ties_once else ():
        if name in shared and (first := first_names.setdefault(id(parameter), name)) != name:
            del shared[name]
            shared[f"{name}{TIED}{first}"] = torch.empty(0)
    return shared


def first_state(model: nn.Module, share: Sequence[str], job: Job) -> dict[str, Tensor]:
    """Return ``shared_state`` in the layout that the job's first parameters set for all its rounds."""
    state = shared_state(model, share, ties_once=job.ties_once)
    for name, buffer in buffers_of(model).items() if _marks_buffers(job) else ():
        needs_no_mark = is_norm_statistic(name) and buffer.dim() <= 1  # a deep model has hundreds
        if name in state and not needs_no_mark:
            state[name + BUFFER] = torch.empty(0)
    return state


def _marks_buffers(job: Job) -> bool:
    """Whether the job may make anything but the plain mean of a tensor, so that it must know the buffers.

    Trainers of release 0.5 refuse the marks, and can thus still run the other jobs.
    """
    changes_mean = job.outer != "none" or job.is_quantized or job.staleness_max
    return bool(job.code and (changes_mean or job.is_split))


def write_state(
    state: Mapping[str, Tensor], label: str, file: BinaryIO | None, master: Parameters | None = None
) -> None:
    """Write ``shared_state`` as parameters, a piece at a time; without a file, only check it.

    ``master``: the parameters from which the model was trained, if they are its master copy.

    Raises:
        AttemptFailed: as ``parameters_of``.
        Malformed: a tensor is not finite.
    """
    if file is not None:
        file.write(head_of(_outline(state, label))[0])
    for name in sorted(state):
        if (whole := gather(state[name])) is None:
            continue
        for piece in _pieces(name, whole, master):
            check_finite(Parameters(label, {name: piece}))
            if file is not None:
                file.write(piece.data)


def trained_state(model: nn.Module, start: Parameters, share: Sequence[str]) -> dict[str, Tensor]:
    """Return ``shared_state`` in the layout of the round's parameters, which all sites must follow."""
    state = shared_state(model, share, ties_once=any(TIED in name for name in start.tensors))
    return state | {name: torch.empty(0) for name in start.tensors if name.endswith(BUFFER)}


def update_of(
    model: nn.Module, start: Parameters, share: Sequence[str], master: Parameters | None = None
) -> Parameters:
    """Return in memory what ``write_state`` writes of a model that was trained from ``start``."""
    tensors = {
        name: np.concatenate([*_pieces(name, whole, master)]).reshape(tensor.shape)
        for name, tensor in trained_state(model, start, share).items()
        if (whole := gather(tensor)) is not None
    }
    return Parameters(start.label, tensors)


def _pieces(name: str, tensor: Tensor, master: Parameters | None) -> Iterator[Floats]:
    pieces = torch.split(tensor.detach().reshape(-1), PIECE_VALUES)
    exact = master.tensors.get(name) if master is not None and tensor.dtype in HALF_TYPES else None
    if exact is None or exact.shape != tensor.shape:  # the control process refuses another layout
        yield from (_as_float32(name, piece) for piece in pieces)
        return
    for piece, before in zip(pieces, torch.split(_view(exact).reshape(-1), PIECE_VALUES), strict=True):
        change = piece.cpu().float() - before.to(tensor.dtype).float()
        yield (before + change).numpy()


def _outline(state: Mapping[str, Tensor], label: str) -> Parameters:
    """Return parameters with these names and shapes that take no memory."""
    return Parameters(label, {name: np.broadcast_to(np.float32(0), tensor.shape) for name, tensor in state.items()})


def _view(values: Floats) -> Tensor:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # a mapped file cannot be written to, and is not
        return torch.from_numpy(values)


def personal_of(model: nn.Module, label: str, share: Sequence[str]) -> Parameters:
    """Copy what was trained and is not shared. Frozen parameters are the same at each start."""
    frozen = frozen_names(model)
    state = model.state_dict()
    return _copy({name: state[name] for name in state if not is_shared(name, share) and name not in frozen}, label)


def list_personal(model: nn.Module, share: Sequence[str]) -> list[str]:
    """Name the tensors that training may change and that do not travel.

    Of the buffers, only BatchNorm's statistics are known to change; others are mostly constants.
    """
    every = [*model.named_parameters(remove_duplicate=False)]
    shared = {id(parameter) for name, parameter in every if is_shared(name, share)}  # a tied weight has several names
    names = [name for name, parameter in every if parameter.requires_grad and id(parameter) not in shared]
    frozen = frozen_statistics(model, share)
    for path, layer in model.named_modules():
        if isinstance(layer, _NormBase) and layer.running_mean is not None and layer not in frozen:
            names.append(f"{path}.running_mean".removeprefix("."))
    return [name for name in names if not is_shared(name, share)]


def set_parameters(model: nn.Module, parameters: Parameters, label: str, share: Sequence[str] = ()) -> None:
    """Set the part of the model's state that is shared.

    Raises:
        Malformed: wrong layout, or not finite.
    """
    check_like(parameters, _outline(trained_state(model, parameters, share), label))
    check_finite(parameters)
    fill(model, parameters)


def fill(model: nn.Module, parameters: Parameters) -> None:
    """Copy these tensors into the model."""
    state = model.state_dict()
    with torch.no_grad():
        for name, tensor in parameters.tensors.items():
            if is_marker(name):  # a tied weight is filled under its first name
                continue
            value, place = _view(tensor), state[name]
            copy_into(place, value if place.is_floating_point() else value.round())


def holds(model: nn.Module, parameters: Parameters) -> bool:
    """Whether ``fill`` would change nothing."""
    state = model.state_dict()
    differing = [
        name
        for name, tensor in parameters.tensors.items()
        if (whole := gather(state[name])) is not None and not (_as_float32(name, whole) == tensor).all()
    ]
    return as_first_says(model, is_true=not differing)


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


def floating_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Return those of ``buffers_of`` that have floating-point values."""
    return {name: buffer for name, buffer in buffers_of(model).items() if buffer.is_floating_point()}


def buffers_of(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers by their names in the state dict, which a wrapped layer may have changed."""
    buffers = {id(buffer) for buffer in model.buffers()}
    buffers -= {id(parameter) for parameter in model.parameters()}
    state = nn.Module.state_dict(model, keep_vars=True)  # the model's own method may not take that argument
    return {name: tensor for name, tensor in state.items() if id(tensor) in buffers}


def is_shared(name: str, share: Sequence[str]) -> bool:
    """Whether the tensor travels; ``share``: patterns of those that do; empty: all."""
    return not share or any(fnmatchcase(name, pattern) for pattern in share)


def _dense(name: str, tensor: Any) -> Tensor:
    if not isinstance(tensor, Tensor) or tensor.is_complex() or tensor.layout != torch.strided:
        kind = getattr(tensor, "dtype", type(tensor).__name__)
        raise _unfit(name, f"it is {kind}, not a dense tensor of real numbers")
    return tensor


def _as_float32(name: str, tensor: Tensor) -> Floats:
    values = _dense(name, tensor).detach().cpu().to(torch.float32, copy=True)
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
