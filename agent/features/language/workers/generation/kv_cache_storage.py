"""Memory for the keys and values of all texts that a language model works on.

Every row has room for the longest text, but takes memory only as far as its own text reaches, and returns it. So a few
long texts or many short ones can use the same memory, and none has to be moved when it grows.
"""

import contextlib
import mmap
from math import gcd, prod
from typing import Any

import numpy as np
import numpy.typing as npt

from agent.drivers.system.platforms import IS_LINUX
from agent.features.language.workers.generation.schedule import Move

UNRESERVED = 0x4000
"""``MAP_NORESERVE``, which Python 3.11's ``mmap`` lacks: addresses may be more than the machine's memory."""

Place = tuple[str, int, np.dtype[Any], list[int], int]
"""Device, its number, datatype, shape and address of a tensor, as ONNX Runtime's bindings take them."""


def round_up(number: int, step: int) -> int:
    """Return the next multiple of ``step``."""
    return -(-number // step) * step


def page_tokens(size: int, dtype: np.dtype[Any]) -> int:
    """Return how many tokens of a head fill whole pages; ``size``: width of each key and value."""
    return mmap.PAGESIZE // gcd(mmap.PAGESIZE, size * dtype.itemsize)


def _reserve(size: int) -> mmap.mmap:
    """Return zeros that take memory only where they are written."""
    if not IS_LINUX:  # a laptop, which compares a converted model with its original
        return mmap.mmap(-1, size)
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | UNRESERVED)
    with contextlib.suppress(OSError):  # a kernel without huge pages
        memory.madvise(mmap.MADV_NOHUGEPAGE)  # they would allocate what no text has reached
    return memory


class CacheMemory:
    """Rows of keys and values."""

    def __init__(self, layers: int, rows: int, heads: int, tokens: int, size: int, dtype: np.dtype[Any]) -> None:
        """Reserve the addresses; ``tokens``: at least so many in each row.

        Raises:
            MemoryError: the process may not have so many.
        """
        self._token_bytes = size * dtype.itemsize
        # Each head begins with a page, so that whole pages can be returned.
        shape = layers, rows, heads, round_up(tokens, page_tokens(size, dtype)), size
        try:
            self._memory = _reserve(prod(shape) * dtype.itemsize)
        except (OSError, OverflowError):
            raise MemoryError from None
        self.values: npt.NDArray[Any] = np.frombuffer(self._memory, dtype).reshape(shape)
        """By layer, row, head and token."""

    def place(self, layer: int, first: int, rows: int) -> Place:
        """Return where ``rows`` of a layer are, for ONNX Runtime."""
        part = self.values[layer, first : first + rows]
        return "cpu", 0, part.dtype, list(part.shape), part.ctypes.data

    def copy(self, row: int, target: "CacheMemory", to: int, tokens: int, *, is_moved: bool = False) -> None:
        """Copy a row's first tokens; with ``is_moved`` the row is empty afterwards."""
        for layer, values in enumerate(self.values):
            target.values[layer, to, :, :tokens] = values[row, :, :tokens]
            if is_moved:
                self._release(layer, row)

    def exchange(self, move: Move) -> None:
        """Exchange the contents of two rows."""
        for layer, values in enumerate(self.values):
            source, target = values[move.source], values[move.target]
            back = target[:, : move.back].copy()
            target[:, : move.tokens] = source[:, : move.tokens]
            source[:, : move.back] = back
            self._release(layer, move.source, move.back)
            self._release(layer, move.target, move.tokens)

    def taken(self, row: int, tokens: int) -> "CacheMemory":
        """Return a row's first tokens in memory of their own; the row is empty afterwards."""
        layers, _, heads, _, size = self.values.shape
        found = CacheMemory(layers, 1, heads, tokens, size, self.values.dtype)
        self.copy(row, found, 0, tokens, is_moved=True)
        return found

    def clear(self, row: int) -> None:
        """Return the memory of a row."""
        for layer in range(len(self.values)):
            self._release(layer, row)

    def _release(self, layer: int, row: int, first: int = 0) -> None:
        """Return the memory of a row's tokens from ``first`` on."""
        if not IS_LINUX:
            self.values[layer, row, :, first:] = 0
            return
        _, rows, heads, tokens, _ = self.values.shape
        head_bytes = tokens * self._token_bytes
        begin = (layer * rows + row) * heads * head_bytes
        if not first:
            self._memory.madvise(mmap.MADV_DONTNEED, begin, heads * head_bytes)
            return
        kept = round_up(first * self._token_bytes, mmap.PAGESIZE)
        if kept < head_bytes:
            for start in range(begin, begin + heads * head_bytes, head_bytes):
                self._memory.madvise(mmap.MADV_DONTNEED, start + kept, head_bytes - kept)
