"""Rounds the matrices of a text generator to the precision that its push has asked for.

Each row is divided into blocks with a scale of their own, which takes 16 bits. With 8 bits that is llama.cpp's
Q8_0. With 4 bits a block also has a zero point, and several scales are tried.

Source: ONNX Runtime ``docs/ContribOperators.md``: ``MatMulNBits``; llama.cpp ``ggml/src/ggml-quants.c``:
``make_qkx2_quants``.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from agent.features.language.workers.convert.decoder_shape import Array, NotSupported

BITS: Final = {"int4": 4, "int8": 8, "fp16": 16, "fp32": 32}
"""The bits of most weights, by precision."""
NIBBLE, BYTE, HALF, FULL = BITS.values()
BLOCK: Final = 32
"""The length of a block. Longer blocks would lose more precision, and are multiplied no faster."""
BLOCKS_AT_ONCE: Final = 2048
"""This many blocks, and what is computed from them, fit into a processor's cache."""
_SPANS: Final = (14.0, 14.5, 15.0, 15.4, 15.8, 16.2, 16.6, 17.2)
"""Numbers of steps to try between a block's least and greatest weight.

With more than 15, these two weights are clipped, and the other weights are rounded more finely.
"""


@dataclass(frozen=True, slots=True)
class Rounded:
    """A matrix as it is stored."""

    bits: int
    levels: Array
    """By row, block and weight, one in each byte; with 16 or 32 bits the matrix itself."""
    scales: Array | None = None
    zeros: Array | None = None
    """By row and block. A weight is its level less the zero point, times the scale. Without zero points they are 128.
    """

    def values(self) -> Array:
        """Return the matrix that a site computes with."""
        found = self.levels.astype(np.float32)
        if self.scales is not None:
            found -= 128 if self.zeros is None else self.zeros[..., None]
            found *= self.scales.astype(np.float32)[..., None]
        return found.reshape(len(found), -1)


def bits_of(name: str, precision: str, layers: int, *, is_head: bool = False) -> int:
    """Return the bits for a matrix of a model with the given number of layers.

    ``is_head`` says that the matrix computes the scores, as tied embeddings do.

    The head, keys, values and the last feed-forward part keep 8 bits: an error in one of their weights counts about ten
    times.
    """
    is_sensitive = is_head or name.endswith(("k_proj", "v_proj")) or f".{layers - 1}.mlp." in name
    return max(BITS[precision], BYTE if is_sensitive else NIBBLE)


def rounded(matrix: Array, bits: int) -> Rounded:
    """Round a matrix of float32. A row's result does not depend on the other rows.

    Raises:
        NotSupported: it cannot be stored with so many bits.
    """
    if bits == FULL:
        return Rounded(bits, matrix)
    if bits == HALF:
        return Rounded(bits, _half(matrix))
    rows, columns = matrix.shape
    if columns % BLOCK:
        raise NotSupported(f"it has a matrix of {columns} columns, which needs --precision fp16 or fp32")
    blocks = matrix.reshape(-1, BLOCK)
    levels = np.empty(blocks.shape, np.uint8)
    scales, zeros = np.empty(len(blocks), np.float16), np.empty(len(blocks), np.uint8)
    for begin in range(0, len(blocks), BLOCKS_AT_ONCE):
        part = slice(begin, begin + BLOCKS_AT_ONCE)
        # With a block in each column, numpy works on many blocks at once.
        x = np.ascontiguousarray(blocks[part].T)
        with np.errstate(invalid="ignore", over="ignore"):  # ``_half`` refuses the result
            scale, zero = _search(x) if bits == NIBBLE else (np.abs(x).max(0) / 127, np.float32(128))
        scales[part], zeros[part] = _half(scale), zero
        steps = np.rint(x * _divided(1, scales[part].astype(np.float32)))
        levels[part] = np.clip(steps + zero, 0, 2**bits - 1).T
    shaped = levels.reshape(rows, -1, BLOCK), scales.reshape(rows, -1)
    return Rounded(bits, *shaped, zeros.reshape(rows, -1) if bits == NIBBLE else None)


def _search(x: Array) -> tuple[Array, Array]:
    """Return the scale and the zero point of each column that leave the least squared error with 16 levels."""
    most, least = np.maximum(x.max(0), 0), np.minimum(x.min(0), 0)
    # The first one is llama.cpp's Q4_0, so weights in that format lose nothing.
    tries = [(_divided(8, np.maximum(most, -least)), np.where(most > -least, 7, 8).astype(np.float32))]
    for span in _SPANS:
        factor = _divided(span, most - least)
        tries.append((factor, np.clip(np.rint(7.5 - (most + least) / 2 * factor), 0, 15)))
    scales, zeros = np.empty((2, len(tries), x.shape[1]), np.float32)
    explained, steps = np.empty_like(scales), np.empty_like(x)
    for at, (factor, zero) in enumerate(tries):
        np.rint(np.multiply(x, factor, out=steps), out=steps)
        np.minimum(np.maximum(steps, -zero, out=steps), 15 - zero, out=steps)
        shared = np.einsum("ij,ij->j", x, steps)
        scales[at], zeros[at] = _divided(shared, np.einsum("ij,ij->j", steps, steps)), zero
        explained[at] = scales[at] * shared
    best = explained.argmax(0), np.arange(x.shape[1])
    return scales[best], zeros[best]


def _divided(x: Array | float, by: Array) -> Array:
    """Divide; the result is 0 for a block of zeros."""
    found: Array = np.divide(x, by, out=np.zeros_like(by), where=~(by < 1e-20))  # noqa: PLR2004 - far below float16
    return found


def _half(values: Array) -> Array:
    with np.errstate(over="ignore"):
        found = values.astype(np.float16)
    if not np.isfinite(found).all():
        raise NotSupported("it has weights that are not numbers, or too large for any precision but fp32")
    return found


def packed(levels: Array) -> Array:
    """Put two numbers of 4 bits into each byte of the last axis."""
    found = levels[..., ::2].copy()
    found[..., : levels.shape[-1] // 2] |= levels[..., 1::2] << 4
    return found
