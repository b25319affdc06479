"""Reads what a GGUF file says about itself, without its weights.

Source: ggml ``docs/gguf.md``; llama.cpp ``src/llama-model-loader.cpp`` for parts, and ``include/llama.h`` for pooling.
"""

import mmap
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from agent.drivers.model_files.gguf_table import MAGIC, read_table
from agent.foundation.errors import Malformed
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK

HEADER_BYTES_MAX: Final = 128 << 20
"""The largest vocabularies take 15 MiB."""

_POOLING_LAST, _POOLING_RANK = 3, 4
_CACHED_NUMBER_BYTES: Final = 2


@dataclass(frozen=True, slots=True)
class GgufHeader:
    """The metadata of one file."""

    values: Mapping[str, Any]
    tensors: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...] = ()
    """Of the tensors, as ``GgufTensor.shape``."""

    @property
    def architecture(self) -> str:
        """Such as ``gemma3``; empty in all parts of a model but the first."""
        return str(self.values.get("general.architecture", ""))

    @property
    def is_projector(self) -> bool:
        """Whether it turns pictures or sound into the input of a model."""
        return self.architecture == "clip"

    @property
    def part(self) -> int:
        """Its place among the parts of its model, from 1."""
        return self.number("split.no") + 1

    @property
    def parts(self) -> int:
        """Number of the parts of its model."""
        return self.number("split.count") or 1

    @property
    def context(self) -> int:
        """Tokens of the longest text that the model was trained for; 0 if it does not say."""
        return self._setting("context_length")

    @property
    def is_causal(self) -> bool:
        """Whether a token depends only on those before it."""
        return bool(self.values.get(f"{self.architecture}.attention.causal", True))

    @property
    def embeds_in_pieces(self) -> bool:
        """Whether llama-server can read a text in several steps to embed it (``server_slot::can_split``)."""
        return self.is_causal and self._setting("pooling_type") == _POOLING_LAST

    @property
    def token_bytes(self) -> int:
        """Memory that a token takes in the KV cache at most: with sliding windows or recurrent layers it is less."""
        heads = self._setting("attention.head_count")
        size = self._setting("embedding_length") // heads if heads else 0
        key, value = (self._setting(f"attention.{part}_length") or size for part in ("key", "value"))
        cached = self._setting("attention.head_count_kv") or heads
        return self._setting("block_count") * cached * (key + value) * _CACHED_NUMBER_BYTES

    def number(self, name: str) -> int:
        """Return a whole number, or the largest of a list; 0 if there is none."""
        found = self.values.get(name)
        numbers = found if isinstance(found, tuple) else (found,)
        return max([0, *(number for number in numbers if isinstance(number, int))])

    def _setting(self, name: str) -> int:
        return self.number(f"{self.architecture}.{name}")


def task_of(parts: Sequence[GgufHeader]) -> str:
    """Return what the model in these files does."""
    first = parts[0]
    pooling = first.number(f"{first.architecture}.pooling_type")
    # Most files of rerankers name no pooling; they have a classifier.
    if pooling == _POOLING_RANK or any(tensor.startswith("cls.") for part in parts for tensor in part.tensors):
        return RERANK
    return EMBED if pooling or not first.is_causal else GENERATE


def read_header(descriptor: int) -> GgufHeader:
    """Read the beginning of an open file.

    Raises:
        Malformed: it is not a GGUF file, or is cut off before its last tensor.
    """
    size = os.fstat(descriptor).st_size
    if size < len(MAGIC):
        raise Malformed("it is not a GGUF file")
    with mmap.mmap(descriptor, min(size, HEADER_BYTES_MAX), access=mmap.ACCESS_READ) as content:
        table = read_table(content)
    last_tensor_at = table.end + max((tensor.offset for tensor in table.tensors), default=0)
    if last_tensor_at > size:
        raise Malformed(f"it is cut off: it has {size:,} bytes, and needs more than {last_tensor_at:,}")
    names = tuple(tensor.name for tensor in table.tensors)
    return GgufHeader(table.values, names, tuple(tensor.shape for tensor in table.tensors))
