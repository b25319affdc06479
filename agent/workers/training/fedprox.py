"""FedProx: draws local training to the parameters with which the round began.

The loss gets the term ``strength / 2 * |w - start|^2``. Its gradient is added to that of each parameter by a hook, so
it works with any training loop and optimizer.

Source: Li et al. 2020, "Federated Optimization in Heterogeneous Networks", section 3.2.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import GradScaler, Tensor, nn
from torch.utils.hooks import RemovableHandle


@contextmanager
def proximal_term(model: nn.Module, strength: float) -> Iterator[None]:
    """Add the term to all gradients that are computed in the block; none if ``strength`` is 0."""
    with ExitStack() as hooks:
        scale = hooks.enter_context(_loss_scale()) if strength else []
        for parameter in model.parameters():
            if strength and parameter.requires_grad:
                hooks.callback(_hook(parameter, strength, scale).remove)
        yield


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


def _hook(parameter: nn.Parameter, strength: float, scale: list[float]) -> RemovableHandle:
    start = parameter.detach().clone()

    def with_term(gradient: Tensor) -> Tensor:
        nonlocal start
        start = start.to(parameter)  # the job's ``train`` may have moved the model, or changed its type
        if parameter.grad is not None and bool(parameter.grad.any()):
            return gradient  # a loop that accumulates gradients has the term from the first batch
        return gradient + strength * scale[0] * (parameter.detach() - start)

    return parameter.register_hook(with_term)  # type: ignore[no-any-return, no-untyped-call]
