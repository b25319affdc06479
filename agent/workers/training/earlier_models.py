"""Makes code without ``run`` learn although it keeps an optimizer or a wrapper of an earlier round's model.

Such code gets a new model in each round, and would train nothing. But code may also train an earlier model on purpose,
as a personal one or to copy it, and its results must not change. So this module watches what the code does:

- An optimizer steps an earlier model that has got no gradient, while the round's model has some. It gets the round's
  parameters instead, and keeps its state.
- The code has trained an earlier model, and has not used the round's. The trainer then goes on with the former.

All references are weak, and nothing is watched unless the code holds on to an earlier parameter.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakSet, ref

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from agent.workers.training.sharded_tensors import is_sharded

MOVED = "an optimizer of an earlier round now trains this round's model; see run.keep in docs/train/your-code.md"


class EarlierModels:
    """The models of earlier rounds, as far as the job's code holds on to them."""

    def __init__(self, *, keeps_state: bool) -> None:
        """``keeps_state``: False if no optimizer may carry anything from one attempt to the next."""
        self._keeps_state = keeps_state
        self._models: list[ref[nn.Module]] = []
        self._names: Any = WeakIdKeyDictionary()
        """The name that each earlier parameter had in its model."""
        self._following: WeakSet[Optimizer] = WeakSet()
        """Optimizers that were found to be meant for the round's model."""
        self._in_use: set[int] = set()
        """The ``id`` of each watched parameter that has got a gradient in this round."""
        self._current: set[int] = set()
        """The ``id`` of each parameter of the round's model."""
        self._gradients: dict[int, tuple[int, int]] = {}
        """By ``id``: the gradients that earlier parameters had when the round began."""

    @contextmanager
    def watching(self, model: nn.Module) -> Iterator[None]:
        """Watch the job's ``train`` in this block; ``model``: the one that it gets."""
        self._in_use.clear()
        self._current = {*map(id, model.parameters())}
        for parameter in model.parameters():  # a kept model, or a layer that the code builds only once
            self._names.pop(parameter, None)
        for optimizer in self._following:
            self._move(optimizer, model)
        try:
            with ExitStack() as hooks:
                if self._names:
                    self._add_hooks(model, hooks)
                yield
        finally:
            self._names.update({parameter: name for name, parameter in model.named_parameters()})
            self._models = [known for known in self._models if known() is not None and known() is not model]
            self._models.append(ref(model))

    def find_trained(self) -> nn.Module | None:
        """Return an earlier model that has got gradients in the last block of ``watching``, if the round's has not."""
        if self._in_use & self._current:
            return None
        models = (known() for known in self._models)
        trained = (model for model in models if model is not None and self._in_use & {*map(id, model.parameters())})
        return next(trained, None)

    def _add_hooks(self, model: nn.Module, hooks: ExitStack) -> None:
        earlier = [*self._names]
        self._gradients = {id(parameter): _mark(parameter.grad) for parameter in earlier if parameter.grad is not None}
        for parameter in (*earlier, *model.parameters()):
            if parameter.requires_grad:
                # FSDP computes the gradient of a shard outside of autograd, and then calls only the first kind of hook.
                add = parameter.register_post_accumulate_grad_hook if is_sharded(parameter) else parameter.register_hook
                hooks.enter_context(add(partial(self._note_gradient, id(parameter))))
        hooks.enter_context(register_optimizer_step_pre_hook(partial(self._before_step, model)))

    def _note_gradient(self, parameter_id: int, _gradient: Tensor) -> None:
        self._in_use.add(parameter_id)

    def _before_step(
        self, model: nn.Module, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if not self._earlier_parameters(optimizer):
            return None
        closure = arguments[1] if len(arguments) > 1 else keywords.get("closure")  # the first is the optimizer
        if not callable(closure):
            self._move_if_idle(optimizer, model)
            return None

        def compute_and_check() -> Any:
            loss = closure()
            self._move_if_idle(optimizer, model)
            return loss

        if len(arguments) > 1:
            return (optimizer, compute_and_check, *arguments[2:]), keywords
        return arguments, {**keywords, "closure": compute_and_check}

    def _move_if_idle(self, optimizer: Optimizer, model: nn.Module) -> None:
        earlier = self._earlier_parameters(optimizer)
        if any(map(self._has_new_gradient, earlier)):
            return
        names = {self._names[parameter] for parameter in earlier}
        if any(parameter.grad is not None for name, parameter in model.named_parameters() if name in names):
            print(MOVED)  # noqa: T201 - into the job's log
            self._following.add(optimizer)
            self._move(optimizer, model)

    def _has_new_gradient(self, parameter: Tensor) -> bool:
        """Whether it has got one from ``backward``, or the code has assigned one."""
        gradient = parameter.grad
        if id(parameter) in self._in_use:
            return True
        if gradient is None or _mark(gradient) == self._gradients.get(id(parameter)):
            return False
        return bool(gradient.any())  # ``zero_grad`` may have filled it with zeros

    def _earlier_parameters(self, optimizer: Optimizer) -> list[Tensor]:
        every = (parameter for group in optimizer.param_groups for parameter in group["params"])
        return [parameter for parameter in every if parameter in self._names]

    def _move(self, optimizer: Optimizer, model: nn.Module) -> None:
        """Give the optimizer the model's parameters in place of their earlier namesakes."""
        current = dict(model.named_parameters())
        for group in optimizer.param_groups:
            for place, earlier in enumerate(group["params"]):
                parameter = current.get(self._names.get(earlier))
                if parameter is not None and parameter.shape == earlier.shape:
                    group["params"][place] = parameter
                    state = optimizer.state.pop(earlier, None)
                    if state is not None and self._keeps_state:
                        optimizer.state[parameter] = state


def _mark(gradient: Tensor) -> tuple[int, int]:
    """Return what changes if a gradient is replaced or written to."""
    return id(gradient), gradient._version  # noqa: SLF001 - PyTorch has no other counter of writes
