"""Keeps the keys and values of texts on a GPU.

Memory cannot grow with a text there, so all rows have the same length, which ``gpu_cache_pool`` chooses.

Conversations that have ended move to the machine's memory, which has more room.
"""

from typing import Any

import numpy as np
import numpy.typing as npt

from agent.features.language.workers.generation.kv_cache_storage import Place
from agent.features.language.workers.generation.schedule import Move
from agent.features.language.workers.gpu_memory import GpuMemory

Shape = tuple[int, int, int, int, int]
"""Numbers of layers, rows, heads and tokens, and the width of each key and value."""


class GpuCache:
    """Rows of keys and values."""

    def __init__(self, gpu: GpuMemory, shape: Shape, dtype: np.dtype[Any], owner: object, address: int) -> None:
        """``owner``: holds the memory at ``address``, on the GPU or not."""
        self._gpu, self._shape, self._dtype = gpu, shape, dtype
        self._owner, self._address = owner, address
        self._token_bytes = shape[4] * dtype.itemsize
        self.head_bytes = shape[3] * self._token_bytes
        """Memory of a head's tokens."""

    def place(self, layer: int, first: int, rows: int) -> Place:
        """Return where ``rows`` of a layer are, for ONNX Runtime."""
        shape = [rows, *self._shape[2:]]
        return self._gpu.device, 0, self._dtype, shape, self.at(layer, first)

    def at(self, layer: int, row: int) -> int:
        """Return the address of a row."""
        _, rows, heads, _, _ = self._shape
        return self._address + (layer * rows + row) * heads * self.head_bytes

    def copy(self, row: int, target: "GpuCache", to: int, tokens: int, *, is_moved: bool = False) -> None:
        """Copy a row's first tokens; ``is_moved`` makes no difference, because a row keeps its memory."""
        del is_moved
        if not tokens:
            return
        for layer in range(self._shape[0]):
            self._gpu.copy(
                target.at(layer, to),
                target.head_bytes,
                self.at(layer, row),
                self.head_bytes,
                tokens * self._token_bytes,
                self._shape[2],
            )
        self._gpu.wait()

    def exchange(self, move: Move) -> None:
        """Exchange the contents of two rows."""
        back = self.taken(move.target, move.back)
        self.copy(move.source, self, move.target, move.tokens)
        back.copy(0, self, move.source, move.back)

    def taken(self, row: int, tokens: int) -> "GpuCache":
        """Return a row's first tokens in the machine's memory."""
        layers, _, heads, _, size = self._shape
        shape = layers, 1, heads, tokens, size
        values: npt.NDArray[Any] = np.empty(shape, self._dtype)
        found = GpuCache(self._gpu, shape, self._dtype, values, values.ctypes.data)
        self.copy(row, found, 0, tokens)
        return found

    def clear(self, row: int) -> None:
        """Leave the row to the next text, which overwrites it."""
