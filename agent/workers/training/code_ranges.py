"""Makes an exported module fail for a category's code that PyTorch refuses.

pandas gives an unseen category the code -1. ONNX counts that from the end, and would answer for the last category.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode


class CheckedCodes(TorchFunctionMode):
    """While it is active, the codes of embeddings and one-hot encodings are checked by operators that ONNX has."""

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call a function of PyTorch."""
        kwargs = kwargs or {}
        if func in (functional.embedding, functional.embedding_bag):
            codes, weight, *others = args
            args = (_move_negative(codes, len(weight)), weight, *others)
        elif func is functional.one_hot and args:
            codes, *others = args
            count = others[0] if others else kwargs.get("num_classes", -1)
            if count > 0:  # in ONNX, only a look-up fails beyond the end
                known = torch.arange(count).unsqueeze(1)
                args = (functional.embedding(_move_negative(codes, count), known).squeeze(-1), *others)
        return func(*args, **kwargs)


def _move_negative(codes: Tensor, count: int) -> Tensor:
    """Move negative codes beyond the range that ONNX counts from the end."""
    return torch.where(codes < 0, codes - count, codes)
