"""FedProx: draws local training to the parameters with which the round began.

The loss gets the term ``strength / 2 * |w - start|^2``. Its gradient is added to that of each parameter by a hook, so
it works with any training loop and optimizer. FSDP calls no such hook, so shards get it just before an
optimizer's step.

Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", section 3.2.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import GradScaler, Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from agent.workers.training.sharded_tensors import copy_into, is_sharded
from agent.workers.training.torch_distributed_setup import count_processes


@contextmanager
def proximal_term(model: nn.Module, strength: float) -> Iterator[None]:
    """Add the term to all gradients that are computed in the block; none if ``strength`` is 0."""
    with ExitStack() as hooks:
        scale = hooks.enter_context(_loss_scale()) if strength else []
        starts: dict[str, Tensor] = {}
        for name, parameter in model.named_parameters():
            if strength and parameter.requires_grad:
                starts[name] = parameter.detach().clone()
                hooks.callback(_hook(parameter, starts, name, strength, scale).remove)
        if strength and count_processes() > 1:
            hooks.enter_context(register_optimizer_step_pre_hook(partial(_add_to_shards, model, starts, strength)))
        yield


def _add_to_shards(
    model: nn.Module, starts: dict[str, Tensor], strength: float, optimizer: Optimizer, *_arguments: object
) -> None:
    stepped = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    scale = getattr(optimizer, "grad_scale", None)  # a fused optimizer divides by it itself
    for path, parameter in model.named_parameters():
        if id(parameter) not in stepped or not is_sharded(parameter) or parameter.grad is None:
            continue
        # Activation checkpointing and torch.compile put their wrappers into the names.
        name = path if path in starts else path.replace("_checkpoint_wrapped_module.", "").replace("_orig_mod.", "")
        if name not in starts:  # the code has unfrozen it, which leaves it without the term also unsharded
            continue
        if not is_sharded(starts[name]):  # the model was sharded in this round
            whole, starts[name] = starts[name], parameter.detach().clone()
            copy_into(starts[name], whole)
        parameter.grad.add_(parameter.detach() - starts[name], alpha=strength * (1 if scale is None else float(scale)))


@contextmanager
def _loss_scale() -> Iterator[list[float]]:
    """Keep the factor of the latest loss in a list. Training in float16 divides gradients by it, and so the term."""
    factor, original = [1.0], GradScaler.scale

    def scale(scaler: GradScaler, outputs: Any) -> Any:
        factor[0] = scaler.get_scale()
        return original(scaler, outputs)

    GradScaler.scale = scale  # type: ignore[method-assign, assignment]
    try:
        yield factor
    finally:
        GradScaler.scale = original  # type: ignore[method-assign]


def _hook(
    parameter: nn.Parameter, starts: dict[str, Tensor], name: str, strength: float, scale: list[float]
) -> RemovableHandle:
    def with_term(gradient: Tensor) -> Tensor:
        # The job's ``train`` may have moved the model, or changed its type.
        start = starts[name] = starts[name].to(parameter)
        if parameter.grad is not None and bool(parameter.grad.any()):
            return gradient  # a loop that accumulates gradients has the term from the first batch
        return gradient + strength * scale[0] * (parameter.detach() - start)

    return parameter.register_hook(with_term)  # type: ignore[no-any-return, no-untyped-call]
