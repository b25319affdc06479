"""Follows columns through PyTorch's operations, to prove that the model's inputs are linear in them.

Trying values cannot prove that: ``torch.where(age == 999, 60, age)`` is linear for all but one. A column of classes has
few values, which are all tried, so anything may be done to it alone.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

FLOAT32_BYTES: Final = 4
DESCRIBING: Final = frozenset(
    {"get", "size", "dim", "len", "numel", "is_floating_point", "is_contiguous", "is_complex", "stride"}
)
"""Operations that tell nothing about the values, unless they return a tensor, as the getter of ``T`` does."""
LINEAR: Final = frozenset(
    {
        "get",
        "stack",
        "cat",
        "concat",
        "concatenate",
        "column_stack",
        "hstack",
        "vstack",
        "split",
        "unbind",
        "squeeze",
        "unsqueeze",
        "reshape",
        "view",
        "flatten",
        "t",
        "transpose",
        "permute",
        "contiguous",
        "clone",
        "detach",
        "cpu",
        "cuda",
        "to",
        "float",
        "double",
        "as_tensor",
        "add",
        "radd",
        "iadd",
        "sub",
        "rsub",
        "isub",
        "neg",
        "nan_to_num",
    }
)
"""Linear in all their operands, for cells that are not missing."""
PRODUCTS: Final = frozenset({"mul", "rmul", "imul"})
"""Linear if one operand depends on columns."""
OF_FIRST: Final = frozenset({"div", "idiv", "truediv", "itruediv", "true_divide", "getitem"})
"""Linear if only the first operand depends on columns."""
CHOICES: Final = frozenset({"where", "masked_fill"})
"""Linear if the condition is whether cells are missing."""


class ColumnWatch(TorchFunctionMode):
    """Notes what is done with the columns while it is active."""

    def __init__(self, columns: Mapping[str, Tensor], of_classes: frozenset[str]) -> None:
        """``of_classes``: names of the columns that hold classes."""
        super().__init__()
        self._of_classes = of_classes
        # With the tensor itself, so that no other gets its id.
        self._sources = {id(column): (column, frozenset({name})) for name, column in columns.items()}
        self._masks: set[int] = set()
        """Results of ``isnan``."""
        self.not_linear: set[str] = set()
        self.escaped: set[str] = set()
        """Columns whose values have gone where they cannot be followed: to Python, numpy, or into another tensor."""

    def sources(self, value: object) -> frozenset[str]:
        """Return the columns that the tensors in a value were computed from."""
        return frozenset().union(*(self._sources[id(tensor)][1] for tensor in self._watched(value)))

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        """Run one operation."""
        result = func(*args, **(kwargs or {}))
        if watched := self._watched((args, kwargs)):
            self._note(getattr(func, "__name__", "").strip("_"), (args, kwargs), watched, result)
        return result

    def _note(self, name: str, given: Any, watched: list[Tensor], result: object) -> None:
        sources, made = self.sources(watched), [*_tensors(result)]
        if not made:
            if name not in DESCRIBING:
                self.escaped |= sources
            return
        operands = {id(tensor) for tensor in _tensors(given)}
        if any(id(tensor) in operands and self.sources(tensor) != sources for tensor in made):
            self.escaped |= sources  # written in place, and so into all views of that tensor
        is_one_class = len(sources) == 1 and sources <= self._of_classes
        if name == "isnan":
            self._masks.add(id(result))
        elif not (is_one_class or self._is_linear(name, given, watched, made)):
            self.not_linear |= sources
        self._sources |= {id(tensor): (tensor, sources) for tensor in made}

    def _is_linear(self, name: str, given: Any, watched: list[Tensor], made: list[Tensor]) -> bool:
        args, kwargs = given
        if name in CHOICES:
            conditions = [tensor for tensor in watched if tensor.dtype == torch.bool]
            return all(id(condition) in self._masks for condition in conditions)
        is_rounded = any(not tensor.is_floating_point() for tensor in made) and any(
            tensor.dtype != made[0].dtype for tensor in watched
        )
        is_coarse = any(tensor.is_floating_point() and tensor.element_size() < FLOAT32_BYTES for tensor in made)
        if is_rounded or is_coarse or (kwargs or {}).get("rounding_mode"):
            return False
        if name in PRODUCTS or name in OF_FIRST:
            return len(watched) == 1 and (name in PRODUCTS or any(watched[0] is arg for arg in args[:1]))
        return name in LINEAR

    def _watched(self, value: object) -> list[Tensor]:
        return [tensor for tensor in _tensors(value) if id(tensor) in self._sources]


def _tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple | dict):
        for child in value.values() if isinstance(value, dict) else value:
            yield from _tensors(child)
