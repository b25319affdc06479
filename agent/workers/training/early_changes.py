"""Adds what an early attempt has trained to the last round's result: ``result + (now - start)``.

Each process does that for its own part of a sharded tensor. The sum is rounded to the tensor's type once, like a step
of training, and the result stays the master copy of a tensor in half precision (``state_dicts``).

A floating-point buffer gets the result alone. It may be a statistic such as a variance: the mean of valid ones is
valid, but that sum need not be.

The copies are in the host's memory, because training may fill a GPU.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from agent.workers.training.seeding import random_state, restore_random_state
from agent.workers.training.sharded_tensors import local_values, reshard
from agent.workers.training.state_dicts import floating_buffers, frozen_names, is_shared, shared_state


class EarlyChanges:
    """The changes of a model since this object was made."""

    def __init__(self, model: nn.Module, share: Sequence[str]) -> None:
        """``share``: the patterns of the tensors that travel."""
        self._model, self._share = model, share
        self._values = {name: _copy(values) for name, values in self._shared().items()}
        """Those at the start, then the changes, and then the sums: one copy of the model is enough."""

    @contextmanager
    def set_aside(self, load_result: Callable[[], object]) -> Iterator[None]:
        """Let the model have exactly the result in the block, and the changes on top of it afterwards."""
        personal = {name: _copy(values) for name, values in self._personal().items()}
        for name, now in self._shared().items():
            start = _widened(self._values[name])
            self._values[name] = torch.sub(now.cpu().to(start.dtype), start, out=start)
        load_result()
        buffers = floating_buffers(self._model)
        for name, result in self._shared().items():
            self._values[name] = _copy(result) if name in buffers else _add(result.cpu(), self._values[name])
        yield
        reshard(self._model)
        state = self._model.state_dict()
        for name, values in (*personal.items(), *self._values.items()):  # in this order: a tied weight is in both
            local_values(state[name]).copy_(values)
        self._values = {}

    def _shared(self) -> dict[str, Tensor]:
        reshard(self._model)
        state = shared_state(self._model, self._share, ties_once=True)
        return {name: local_values(tensor) for name, tensor in state.items() if tensor.numel()}

    def _personal(self) -> dict[str, Tensor]:
        reshard(self._model)
        frozen, state = frozen_names(self._model), self._model.state_dict()
        return {
            name: local_values(state[name]) for name in state if not (is_shared(name, self._share) or name in frozen)
        }


@contextmanager
def outside_training(model: nn.Module) -> Iterator[None]:
    """Keep a block between two steps apart from the training's random numbers, gradients and autocast."""
    numbers, gradients = random_state(), [(parameter, parameter.grad) for parameter in model.parameters()]
    model.zero_grad()
    torch.clear_autocast_cache()  # it may have the weights from before the merge
    with torch.autocast("cpu", enabled=False), torch.autocast("cuda", enabled=False):
        yield
    torch.clear_autocast_cache()
    for parameter, gradient in gradients:
        parameter.grad = gradient
    restore_random_state(numbers)


def _copy(values: Tensor) -> Tensor:
    return values.to("cpu", copy=True)


def _widened(values: Tensor) -> Tensor:
    """Return the values in a type that can hold their differences."""
    return values.to(torch.promote_types(values.dtype, torch.float32) if values.is_floating_point() else torch.int64)


def _add(result: Tensor, change: Tensor) -> Tensor:
    """Return the sum in the result's type, within the values that the tensor may have."""
    total = change.add_(result)
    if result.dtype == torch.bool:
        return total > 0
    if not result.is_floating_point():
        limits = torch.iinfo(result.dtype)
        total.clamp_(limits.min, limits.max)
    return total.to(result.dtype)
