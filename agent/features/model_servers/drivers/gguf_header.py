"""Reads what a GGUF file says about itself, without its weights and without the package ``gguf``, which sites lack.

Source: ggml ``docs/gguf.md``; llama.cpp ``src/llama-model-loader.cpp`` for parts, and ``include/llama.h`` for pooling.
"""

import mmap
import os
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from agent.foundation.errors import Malformed
from agent.logic.serving.language_tasks import EMBED, GENERATE, RERANK

MAGIC: Final = b"GGUF"
HEADER_BYTES_MAX: Final = 128 << 20
"""The largest vocabularies take 15 MiB."""
LIST_MAX: Final = 1024
"""Longer lists are vocabularies, which are skipped; shorter ones have a number for each layer."""

_NUMBERS: Final = dict(zip((0, 1, 2, 3, 4, 5, 6, 7, 10, 11, 12), "BbHhIif?Qqd", strict=True))
_TEXT, _LIST = 8, 9
_VERSIONS: Final = (2, 3)
_POOLING_LAST, _POOLING_RANK = 3, 4
_CACHED_NUMBER_BYTES: Final = 2


@dataclass(frozen=True, slots=True)
class GgufHeader:
    """The metadata of one file."""

    values: Mapping[str, Any]
    tensors: tuple[str, ...]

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
        if content[: len(MAGIC)] != MAGIC:
            raise Malformed("it is not a GGUF file")
        try:
            header, last_tensor_at = _Reader(content).header()
        except (struct.error, KeyError, OverflowError):
            raise Malformed("its header is cut off or damaged") from None
    if last_tensor_at > size:
        raise Malformed(f"it is cut off: it has {size:,} bytes, and needs more than {last_tensor_at:,}")
    return header


class _Reader:
    """Every step reads at least one byte, and fails at the end of the content."""

    def __init__(self, content: mmap.mmap) -> None:
        self._content, self._at = content, len(MAGIC)

    def header(self) -> tuple[GgufHeader, int]:
        """Return the header, and the earliest position at which the data of the last tensor can begin."""
        version, tensors, keys = self._take("IQQ")
        if version not in _VERSIONS:
            raise Malformed(f"it has version {version} of the format, and not 2 or 3")
        values = {self._text(): self._value(*self._take("I")) for _ in range(keys)}
        names, last = [], 0
        for _ in range(tensors):
            names.append(self._text())
            (dimensions,) = self._take("I")
            self._at += 8 * dimensions
            last = max(last, self._take("IQ")[1])
        return GgufHeader(values, tuple(names)), self._at + last

    def _take(self, form: str) -> tuple[Any, ...]:
        found = struct.unpack_from(f"<{form}", self._content, self._at)
        self._at += struct.calcsize(f"<{form}")
        return found

    def _text(self) -> str:
        (length,) = self._take("Q")
        self._at += length
        return self._content[self._at - length : self._at].decode("utf-8", "replace")

    def _value(self, kind: int) -> Any:
        if kind != _LIST:
            return self._text() if kind == _TEXT else self._take(_NUMBERS[kind])[0]
        kind, count = self._take("IQ")
        if kind == _TEXT:
            for _ in range(count):
                (length,) = self._take("Q")
                self._at += length
        elif count <= LIST_MAX:
            return self._take(f"{count}{_NUMBERS[kind]}")
        else:
            self._at += count * struct.calcsize(_NUMBERS[kind])
        return None
