"""The memory of a decoder's cache on a GPU, and its division into rows.

Attention needs rows of equal length. So the same memory is divided anew whenever the texts need it: into many short
rows, or a few long ones.

Its full size follows from the GPU, the model and the settings. On a crowded GPU, as beside the model's former version,
it begins smaller, and grows when there is room.
"""

import math
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from agent.features.language.workers.generation.gpu_cache import GpuCache, Shape
from agent.features.language.workers.generation.kv_cache_storage import page_tokens, round_up
from agent.features.language.workers.gpu_memory import GpuMemory
from agent.foundation.memory_shortage import Shortage, shortage_of
from agent.logic.serving.error_responses import MemoryShortage
from agent.workers.runtime.gpu_duties import DUTIES

GROW_EVERY_S: Final = 2.0
GROWTH_MIN: Final = 1.25
"""Growing copies all texts, so it is not done for less than this factor, except to reach the full size."""
TOKENS_MIN: Final = 512
"""A smaller pool would fail most requests."""


class GpuCachePool:
    """Used by one thread."""

    def __init__(
        self, gpu: GpuMemory, allocate: Callable[[Shape], Any], largest: Shape, dtype: np.dtype[Any], tokens_max: int
    ) -> None:
        """Take memory for up to ``tokens_max`` tokens.

        ``allocate`` returns an ``OrtValue`` on the GPU. ``largest`` has the most rows, and the longest text.

        Raises:
            MemoryShortage: too little is free.
        """
        self._gpu = gpu
        self._allocate = allocate
        self._dtype = dtype
        self._layers, self._rows_max, self._heads, self._context, self._head_size = largest
        self._token_bytes = math.prod(self._shape(1, 1)) * dtype.itemsize
        self._page = page_tokens(self._head_size, dtype)
        self._full_tokens = min(tokens_max, self._rows_max * round_up(self._context, self._page))
        self._grows_at = -math.inf
        self._rows = 0
        self._row_tokens = 0
        self.tokens = 0
        """Its present size."""
        self.scratch = self._divide(allocate(self._shape(1, self._page)), 1, self._page)
        """A tiny cache for runs that must not touch any text."""
        self.grow_to(TOKENS_MIN)
        self.arrange(self._rows_max, 1)

    @property
    def is_full_size(self) -> bool:
        """Whether it has all the memory that it should have."""
        return self.tokens == self._full_tokens

    def holds(self, texts: int, longest: int) -> bool:
        """Whether ``cache`` has so many rows of this length."""
        return texts <= self._rows and min(longest, self._context) <= self._row_tokens

    def arrange(self, texts: int, longest: int) -> None:
        """Replace ``cache`` by an empty one for these texts, with room for them to double if possible."""
        roomy_rows = self.tokens // min(2 * longest, self._context)
        self._rows = max(texts, min(roomy_rows, self._rows_max))
        self._row_tokens = min(self._context, self.tokens // self._rows)
        self.cache = self._divide(self._memory, self._rows, self._row_tokens)

    def grow_if_possible(self, now: float) -> None:
        """Take more memory if the pool lacks some and the GPU has room."""
        if self.is_full_size or now < self._grows_at:
            return
        self._grows_at = now + GROW_EVERY_S
        try:
            self.grow_to(min(self._full_tokens, round(GROWTH_MIN * self.tokens)))
        except Exception as error:
            DUTIES.end_if_broken()
            if not shortage_of(error):
                raise

    def grow_to(self, least: int) -> None:
        """Take memory for at least so many tokens. ``cache`` keeps the former memory until ``arrange``.

        Raises:
            MemoryShortage: too little is free. ONNX Runtime may raise its own errors.
        """
        held_bytes = self.tokens * self._token_bytes
        granted_bytes = self._gpu.grant_bytes(self._full_tokens * self._token_bytes, held_bytes)
        tokens = granted_bytes // self._token_bytes // self._page * self._page
        if tokens < least:
            raise MemoryShortage(
                f"there is no room for a text of {least} tokens now",
                why=Shortage.GPU,
                mend="try again when other models have left the GPU",
            )
        self._memory = self._allocate(self._shape(1, tokens))
        if held_bytes:
            DUTIES.added_bytes += tokens * self._token_bytes - held_bytes
        self.tokens = tokens
        self._rows = 0

    def _shape(self, rows: int, tokens: int) -> Shape:
        return self._layers, rows, self._heads, tokens, self._head_size

    def _divide(self, memory: Any, rows: int, tokens: int) -> GpuCache:
        # Attention multiplies what follows a text by 0, which must not give NaN.
        self._gpu.clear(memory.data_ptr(), rows * tokens * self._token_bytes)
        return GpuCache(self._gpu, self._shape(rows, tokens), self._dtype, memory, memory.data_ptr())
