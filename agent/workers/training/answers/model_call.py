"""The model that ``predict`` gets. It can only be called, so that the exported file can take its place."""

import inspect
from collections import namedtuple
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn

from agent.workers.training.default_loop import device_of
from agent.workers.training.export import Inputs, as_float32
from agent.workers.training.model_outputs import named_parts, named_tensors

ONLY_CALLS = "predict can only call the model, because serving sites have just the exported file"


class ModelCall(nn.Module):
    """Passes the arguments of each call, by name, to a function."""

    def __init__(self, names: Sequence[str], run: Callable[[Inputs], object]) -> None:
        """``names``: of the arguments, in their order."""
        super().__init__()
        self._names, self._run = names, run
        self.placeholder = nn.Parameter(torch.zeros(0))  # code may ask a parameter for its device

    def forward(self, *args: object, **kwargs: object) -> object:
        """Return the model's outputs."""
        given = dict(zip(self._names, args, strict=False)) | kwargs
        inputs = {name: tensor for name, tensor in given.items() if isinstance(tensor, Tensor) and tensor.dim()}
        if not inputs or len(inputs) < len(args) + len(kwargs):
            raise TypeError("predict may give the model only tensors with a row for each input")
        return self._run(inputs)

    def __getattr__(self, name: str) -> Any:
        """Explain why the attributes of the job's model are missing."""
        try:
            return super().__getattr__(name)
        except AttributeError:
            raise AttributeError(f"the model has no {name!r}: {ONLY_CALLS}", name=name) from None


def calling(model: nn.Module, seen: Callable[[Inputs, object, list[Tensor]], list[Tensor]] | None = None) -> ModelCall:
    """Return a call of a PyTorch model that gives what the file would: float32 on the CPU.

    ``seen`` gets the inputs, the output and its tensors, and returns the tensors to go on with.
    """
    names = [*inspect.signature(model.forward).parameters]

    def run(inputs: Inputs) -> object:
        ordered = {name: inputs[name] for name in names if name in inputs} | dict(inputs)
        on_device = {name: tensor.to(device_of(model)) for name, tensor in ordered.items()}
        is_in_order = [*ordered] == names[: len(ordered)]
        output = model(*on_device.values()) if is_in_order else model(**on_device)
        tensors = [as_float32(tensor).cpu() for _, tensor in named_tensors(output)]
        return nested(layout_of(output), seen(ordered, output, tensors) if seen else tensors)

    return ModelCall(names, run)


def layout_of(output: object, numbers: Iterator[int] | None = None) -> Any:
    """Describe as JSON where the tensors are in a model's output, by their numbers in ``named_tensors``."""
    numbers = numbers or count()
    if isinstance(output, Tensor):
        return next(numbers)
    if (parts := named_parts(output)) is not None:
        fields = {str(name): layout_of(part, numbers) for name, part in parts.items()}
        return {"tuple" if isinstance(output, tuple) else "dict": fields}
    return [layout_of(child, numbers) for child in output] if isinstance(output, tuple | list) else None


def nested(layout: Any, tensors: Sequence[Tensor]) -> Any:
    """Return the output that ``layout_of`` has described, with these tensors."""
    if isinstance(layout, int):
        return tensors[layout]
    if isinstance(layout, Mapping):
        ((kind, fields),) = layout.items()
        parts = {name: nested(field, tensors) for name, field in fields.items()}
        return _named_tuple(tuple(parts))(**parts) if kind == "tuple" else _Outputs(parts)
    return None if layout is None else tuple(nested(child, tensors) for child in layout)


@lru_cache(16)
def _named_tuple(fields: tuple[str, ...]) -> Any:
    return namedtuple("Outputs", fields)  # noqa: PYI024 - the fields are the model's


class _Outputs(dict[str, Any]):
    """Stands for a dict, a dataclass or an output of transformers, which can be read by key, attribute and position."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(f"the model's output has no {name!r}", name=name)
        return self[name]

    def __missing__(self, key: object) -> Any:
        if not isinstance(key, int):
            raise KeyError(key)
        return [*self.values()][key]
