"""Writes and reads what ``state_dict`` returns: tensors and plain values in dicts, lists and tuples.

A file has the length of its header, the header in JSON, and the bytes of each tensor in the header's order. Tensors
pass one at a time, because an optimizer's state may be larger than the host's free memory.
"""

import json
from dataclasses import dataclass
from typing import Any, BinaryIO

import numpy as np
import torch
from torch import Tensor, nn

from agent.logic.training.parameter_header import LENGTH_BYTES
from agent.workers.training.sharded_tensors import is_sharded, local_values


@dataclass(frozen=True, slots=True)
class Shard:
    """Stands for a sharded tensor in what is read."""

    values: Tensor
    """This process's part."""


class NestedTensors:
    """A value that is ready to be written."""

    def __init__(self, value: object) -> None:
        """Raises ``TypeError`` if it has anything else than tensors and plain values."""
        self.tensors: list[Tensor] = []
        self.has_shards = False
        self._header = json.dumps(self._describe(value)).encode()
        self.size = LENGTH_BYTES + len(self._header) + sum(tensor.nbytes for tensor in self.tensors)

    def write(self, file: BinaryIO) -> None:
        """Write ``size`` bytes."""
        file.write(len(self._header).to_bytes(LENGTH_BYTES, "little") + self._header)
        file.writelines(_bytes_of(tensor.cpu().contiguous()) for tensor in self.tensors)

    def _describe(self, value: Any) -> object:
        if value is None or isinstance(value, bool | int | float | str):
            return value
        if isinstance(value, np.generic):
            return self._describe(value.item())
        if isinstance(value, dict):
            return {"dict": [[self._describe(key), self._describe(item)] for key, item in value.items()]}
        if isinstance(value, list | tuple):
            return {"tuple" if isinstance(value, tuple) else "list": [self._describe(item) for item in value]}
        if not (is_sharded(value) or type(value) in (Tensor, nn.Parameter)) or value.layout != torch.strided:
            raise TypeError(
                f"its state has a {type(value).__name__}, which is neither a dense tensor nor a plain value"
            )
        self.has_shards |= is_sharded(value)
        self.tensors.append(own := local_values(value))
        layout = [str(own.dtype).removeprefix("torch."), [*own.shape], own.is_cuda]
        return {"shard" if is_sharded(value) else "tensor": layout}


def read_nested(file: BinaryIO, device: torch.device) -> Any:
    """Return the value in a file; tensors that were on a GPU get to ``device``.

    Raises:
        ValueError: the file is damaged.
    """

    def build(described: Any) -> Any:
        if not isinstance(described, dict):
            return described
        ((kind, content),) = described.items()
        if kind == "dict":
            return {build(key): build(item) for key, item in content}
        if kind in ("list", "tuple"):
            items = [build(item) for item in content]
            return items if kind == "list" else tuple(items)
        dtype, shape, was_on_gpu = content
        tensor = torch.empty(shape, dtype=getattr(torch, dtype))
        if file.readinto(_bytes_of(tensor)) != tensor.nbytes:  # type: ignore[attr-defined]
            raise ValueError("the file ends too early")
        tensor = tensor.to(device) if was_on_gpu else tensor
        return Shard(tensor) if kind == "shard" else tensor

    return build(json.loads(file.read(int.from_bytes(file.read(LENGTH_BYTES), "little"))))


def _bytes_of(tensor: Tensor) -> memoryview:
    """NumPy lacks some of PyTorch's types, such as bfloat16."""
    return tensor.reshape(-1).view(torch.uint8).numpy().data if tensor.numel() else memoryview(bytearray())
