"""Divides the default training among the processes of a trainer, with the result of one process up to rounding.

All processes have the same model, data and order of samples. Each computes a part of every batch, and the gradients are
added up before the step. BatchNorm is given mean and variance of the whole batch, not of the part.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.nn.modules.batchnorm import _BatchNorm

from agent.workers.training.site_permissions import PERMISSIONS
from agent.workers.training.torch_distributed_setup import start_group

PART_ROWS_MIN = 2
"""Of smaller batches each process computes the whole, because some layers fail with a single row."""


class Processes:
    """This process among those that train one model."""

    def __init__(self, number: int = 0, count: int = 1) -> None:
        """``number``: of this one, from 0."""
        self._number, self.count = number, count
        self._is_divided = False

    @contextmanager
    def connected(self, model: nn.Module) -> Iterator[None]:
        """Connect them while they train the model; a single process needs no others."""
        if self.count == 1:
            yield
            return
        layers = [module for module in model.modules() if isinstance(module, _BatchNorm)]
        if not distributed.is_initialized():
            # A launcher's open network allows NCCL, but does not promise that it is set up.
            start_group(may_use_nccl=PERMISSIONS.has_private_network)
        try:
            for layer in layers:
                layer.forward = partial(self._normalise, layer, layer.forward)  # type: ignore[method-assign]
            yield
        finally:
            for layer in layers:
                layer.__dict__.pop("forward", None)
            distributed.destroy_process_group()

    def check_batch(self, rows: int) -> None:
        """Say in the job's log if batches are too small to be divided."""
        if self.count > 1 and self._number == 0 and not self._has_parts(rows):
            sys.stderr.write(
                f"warning: each of the {self.count} processes computes every batch whole, which saves no time;"
                f" raise batch from {rows} to at least {PART_ROWS_MIN * self.count}, or lower processes\n"
            )

    def part_of(self, batch: Tensor) -> Tensor:
        """Return the rows of a batch that this process computes."""
        if self._has_parts(len(batch)):
            return torch.tensor_split(batch, self.count)[self._number]
        return batch

    def begin_batch(self, rows: int, own_rows: int) -> float:
        """Return the factor for the loss of this process's part of a batch.

        With it, the mean of all processes' gradients is the gradient of the whole batch.
        """
        self._is_divided = self._has_parts(rows)
        return own_rows * self.count / rows if self._is_divided else 1.0

    def _has_parts(self, rows: int) -> bool:
        return self.count > 1 and rows >= PART_ROWS_MIN * self.count

    def mean(self, gradients: Sequence[Tensor]) -> Sequence[Tensor]:
        """Return the mean of all processes' gradients."""
        if self.count == 1:
            return gradients
        every = _sum(torch.cat([gradient.flatten() for gradient in gradients])) / self.count
        parts = torch.split(every, [gradient.numel() for gradient in gradients])
        return [part.view(tensor.shape).to(tensor.dtype) for part, tensor in zip(parts, gradients, strict=True)]

    def _normalise(self, layer: _BatchNorm, alone: Any, rows: Tensor) -> Tensor:
        """BatchNorm over the rows of all processes.

        Source: Ioffe and Szegedy 2015, Algorithm 1. ``alone``: the layer's own method.
        """
        if not (self._is_divided and layer.training):
            return alone(rows)  # type: ignore[no-any-return]
        values = rows.float()
        over = [0, *range(2, rows.dim())]
        shape = (1, -1, *(1,) * (rows.dim() - 2))
        count = _sum(torch.tensor(float(rows.numel() // rows.shape[1])))
        mean = _sum_with_gradient(values.sum(over)) / count
        centred = values - mean.view(shape)
        variance = _sum_with_gradient(centred.square().sum(over)) / count
        if layer.running_mean is not None and layer.running_var is not None:
            _note(layer, mean.detach(), variance.detach() * count / (count - 1))
        found: Tensor = centred * torch.rsqrt(variance + layer.eps).view(shape)
        if layer.affine:
            found = found * layer.weight.view(shape) + layer.bias.view(shape)
        return found.to(rows.dtype)


def _note(layer: _BatchNorm, mean: Tensor, variance: Tensor) -> None:
    """Update what the layer uses in evaluation, as ``nn.BatchNorm1d`` does."""
    assert layer.running_mean is not None, "checked by the caller"
    assert layer.running_var is not None, "checked by the caller"
    share = layer.momentum
    if layer.num_batches_tracked is not None:
        layer.num_batches_tracked.add_(1)
        if share is None:
            share = 1.0 / float(layer.num_batches_tracked)
    layer.running_mean.lerp_(mean, share or 0.0)
    layer.running_var.lerp_(variance, share or 0.0)


def _sum(tensor: Tensor) -> Tensor:
    """Return the sum over all processes."""
    found = tensor.detach().to(tensor.device if "nccl" in distributed.get_backend_config() else "cpu", copy=True)
    distributed.all_reduce(found)
    return found.to(tensor.device)


def _sum_with_gradient(tensor: Tensor) -> Tensor:
    """As ``_sum``; each process's result depends on the values of all."""
    found: Tensor = _Sum.apply(tensor)  # type: ignore[no-untyped-call, unused-ignore]  # until PyTorch 2.13
    return found


class _Sum(torch.autograd.Function):
    """For ``_sum_with_gradient``."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor) -> Tensor:
        """See ``_sum``."""
        return _sum(tensor)

    @staticmethod
    def backward(_context: Any, gradient: Tensor) -> Tensor:
        """Return the sum of all processes' gradients."""
        return _sum(gradient)
