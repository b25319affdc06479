"""Checks that a ``train`` with ``run`` has put the round's batches into the model whose parameters travel.

Otherwise its samples would count as used, although the job has not learned from them.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain

import torch
from torch import Tensor, distributed, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from agent.logic.training.code_report_filter import NEVER_CHANGED, OTHER_PARAMETERS, PROCESSES_DIFFER
from agent.logic.training.trainer_messages import AttemptFailed, Rank
from agent.workers.training.mapped_tensors import PIECE_VALUES
from agent.workers.training.process_group import sum_over_ranks
from agent.workers.training.sharded_tensors import is_sharded, reshard

IDLE_BATCHES_MAX = 100
"""Batches in a row that may change nothing, as while gradients accumulate or a warm-up's learning rate is 0."""
COMPARED_VALUES = 16_384
"""About so many of each parameter are compared between processes, so that a large model takes no noticeable time."""
DEVIATION_MAX = 0.01
"""Of a parameter's change in the round. Unlike hardware rounds differently, but other batches differ by far more."""
_CHECKSUM_MODULUS = 2**32
"""The sum over all processes then fits a float64 exactly."""


class TrainingCheck:
    """Watches the rounds of one process. All processes must make the same calls."""

    def __init__(self, rank: Rank) -> None:
        """``rank``: this process's."""
        self._rank = rank
        self._idle_batches = 0
        self._checksum = 0
        self._values: dict[str, Tensor] = {}
        self._has_stepped = self._has_stepped_model = False

    @contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Note the model's values, and what optimizers step in the block."""
        self._checksum = self._sum_bits(model)
        self._values = _pick_values(model) if self._rank.processes > 1 else {}
        self._has_stepped = self._has_stepped_model = False
        with register_optimizer_step_post_hook(lambda optimizer, *_: self._note_step(optimizer, model)):
            yield

    def check(self, model: nn.Module, batches: int) -> None:
        """Check the model after ``watching``, in which ``train`` has drawn so many batches.

        Raises:
            AttemptFailed: the processes have different parameters, or training has not reached the model.
        """
        reshard(model)
        differing = self._find_differing(model)
        flags = [differing is not None, self._has_stepped, self._has_stepped_model]
        differs, has_stepped, has_stepped_model = sum_over_ranks(flags, self._rank)
        if differs:
            raise AttemptFailed(PROCESSES_DIFFER, why=f"{differing!r} differs", summary=PROCESSES_DIFFER)
        # A proper step may change nothing, as when the gradients are 0.
        if has_stepped_model or not any(_trained(model)) or self._sum_bits(model) != self._checksum:
            self._idle_batches = 0
            return
        if has_stepped:
            raise AttemptFailed(OTHER_PARAMETERS, summary=OTHER_PARAMETERS)
        self._idle_batches += batches
        if self._idle_batches > IDLE_BATCHES_MAX:
            raise AttemptFailed(NEVER_CHANGED, why=f"{self._idle_batches} batches in a row", summary=NEVER_CHANGED)

    def _note_step(self, optimizer: Optimizer, model: nn.Module) -> None:
        if self._has_stepped_model:
            return
        groups = [group for group in optimizer.param_groups if group.get("lr") != 0]
        stepped = {id(parameter) for group in groups for parameter in group["params"] if parameter.grad is not None}
        self._has_stepped = self._has_stepped or bool(groups)
        self._has_stepped_model = any(id(parameter) in stepped for parameter in model.parameters())

    def _find_differing(self, model: nn.Module) -> str | None:
        """Return the name of a parameter that the processes have trained differently; all get the same answer."""
        if self._rank.processes == 1:
            return None
        now = _pick_values(model)
        names = [name for name, before in self._values.items() if name in now and now[name].shape == before.shape]
        deviates = []
        for name in names:
            first = now[name].clone()
            distributed.broadcast(first, 0)
            deviation, change = (now[name] - first).norm(), (first - self._values[name]).norm()
            deviates.append(float(deviation > DEVIATION_MAX * change))
        counts = sum_over_ranks(deviates, self._rank) if names else []
        return next((name for name, count in zip(names, counts, strict=True) if count), None)

    def _sum_bits(self, model: nn.Module) -> int:
        """Return a checksum of what training can change. It is the same before and after the model is sharded."""
        # The statistics of a norm change with every forward pass, and so prove nothing.
        layers = (layer for layer in model.modules() if not isinstance(layer, _NormBase))
        buffers = (buffer for layer in layers for buffer in layer.buffers(recurse=False))
        total = 0
        for tensor in chain((parameter for _, parameter in _trained(model)), buffers):
            if is_sharded(tensor):
                total += _sum_bits_of(tensor.detach().to_local())
            elif self._rank.number == 0 and tensor.layout == torch.strided:
                total += _sum_bits_of(tensor.detach())
        return int(sum_over_ranks([total % _CHECKSUM_MODULUS], self._rank)[0]) % _CHECKSUM_MODULUS


def _trained(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    return ((name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad)


def _sum_bits_of(tensor: Tensor) -> int:
    if not tensor.numel():
        return 0
    integer = {1: torch.uint8, 2: torch.int16}.get(tensor.element_size(), torch.int32)
    return sum(int(piece.sum()) for piece in torch.split(tensor.contiguous().view(-1).view(integer), PIECE_VALUES))


def _pick_values(model: nn.Module) -> dict[str, Tensor]:
    """Copy evenly spaced values of each trained parameter of which every process has a copy."""
    picked = {}
    for name, parameter in _trained(model):
        if not is_sharded(parameter):
            stride = (parameter.numel() // COMPARED_VALUES) | 1  # an even one would mostly stay in few columns
            picked[name] = parameter.detach().reshape(-1)[::stride].to("cpu", torch.float32, copy=True).contiguous()
    return picked
