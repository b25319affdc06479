"""Updates with 8 or 4 bits a value, and error feedback (Seide et al. 2014; Karimireddy et al. 2019).

A quantized update holds the change from the round's parameters, which give it its layout. After ``HEAD`` come the
tensors in their order, each padded to four bytes. A tensor with fewer than two dimensions is float32: these are few
values, and a rounded variance of BatchNorm could turn negative. Any other tensor has a float32 step for each ``BLOCK``
values, and then their multiples of it: as int8, or as int4 in two's complement with the earlier value in the low half
of a byte.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from agent.foundation.errors import Malformed
from agent.workers.aggregation.parameter_files import Floats, Stored, create_bytes

MAGIC = b"atoll-q1"
"""Read as the length of a safetensors header, it is far beyond any limit."""
HEAD = struct.Struct("<8sII")
"""``MAGIC``, bits, and the round: a site's updates of two rounds must be two blobs, even if both change nothing."""
BLOCK = 256
"""Values that share a step, which adds 1.6 % to int8. An outlier makes only its own block coarse."""
SLICE = 1024 * BLOCK
"""Values that are rounded at a time: 1 MiB fits into the second-level cache."""
BYTE_BITS = 8


class _Tensor(NamedTuple):
    """Where a tensor is."""

    start: int
    """Index of its first value among all."""
    size: int
    offset: int
    """Where its bytes begin in the update."""
    blocks: int
    """0: it is float32."""


def is_quantized(content: memoryview) -> bool:
    """Whether a file is a quantized update; regions and groups send their means as plain parameters."""
    return content[: len(MAGIC)] == MAGIC


class QuantizedChange:
    """A site's change, read block by block."""

    def __init__(self, content: memoryview, base: Stored, bits: int) -> None:
        """``base``: parameters of the job; ``bits``: its ``update_bits``.

        Raises:
            Malformed: it has other bits, or is of other parameters.
        """
        self._tensors, size = _layout(base, bits)
        if len(content) != size or HEAD.unpack_from(content)[:2] != (MAGIC, bits):
            why = f"it has {len(content)} bytes, and {size} are wanted"
            raise Malformed(f"the update is not one of {bits} bits for these parameters", why=why)
        self._content, self._bits = content, bits

    def block(self, at: slice) -> Floats:
        """Return the change of the values ``at``; it may be NaN."""
        found = np.empty(at.stop - at.start, np.float32)
        number = bisect_right(self._tensors, at.start, key=lambda tensor: tensor.start) - 1
        while number < len(self._tensors) and (one := self._tensors[number]).start < at.stop:
            first, end = max(at.start, one.start), min(at.stop, one.start + one.size)
            values = self._values(one, first - one.start, end - one.start)
            found[first - at.start : end - at.start] = values
            number += 1
        return found

    def _values(self, tensor: _Tensor, first: int, end: int) -> Floats:
        steps, codes = _parts(self._content, tensor, self._bits)
        if not tensor.blocks:
            return steps[first:end]
        skipped = first % BLOCK
        first -= skipped
        multiples = _unpacked(codes, first, end, self._bits)
        with np.errstate(over="ignore", invalid="ignore"):  # the rule refuses what is not finite
            return _scaled(multiples, steps[first // BLOCK : -(-end // BLOCK)])[skipped:]


def write_quantized(update: Stored, base: Stored, left_before: Stored | None, bits: int, round_: int, out: int) -> None:
    """Write the quantized change from ``base`` to ``update`` to the descriptor ``out``.

    The change includes what rounding has left over in earlier rounds.

    ``update`` must be finite and writable: its values are replaced by what is left over now.
    """
    tensors, size = _layout(base, bits)
    content = create_bytes(out, size)
    HEAD.pack_into(content, 0, MAGIC, bits, round_)
    for tensor, first, end in _slices(tensors):
        at = slice(tensor.start + first, tensor.start + end)
        change = update.values[at]
        change -= base.values[at]
        if left_before is not None:
            change += left_before.values[at]
        steps, codes = _parts(content, tensor, bits)
        if not tensor.blocks:
            steps[first:end] = change
            change[:] = 0
            continue
        ours = steps[first // BLOCK : -(-end // BLOCK)]
        multiples = _rounded(change, bits, ours)
        packed = _packed(multiples, bits)
        codes[first * bits // BYTE_BITS :][: packed.size] = packed
        change -= _scaled(multiples, ours)


def _layout(base: Stored, bits: int) -> tuple[list[_Tensor], int]:
    """Return the tensors that have values, and the update's size in bytes."""
    found, start, offset = [], 0, HEAD.size
    for tensor in base.tensors.values():
        if size := tensor.size:
            blocks = -(-size // BLOCK) if tensor.ndim > 1 else 0
            found.append(_Tensor(start, size, offset, blocks))
            offset += 4 * (blocks + -(-size * bits // 32) if blocks else size)
            start += size
    return found, offset


def _slices(tensors: list[_Tensor]) -> Iterator[tuple[_Tensor, int, int]]:
    for tensor in tensors:
        for first in range(0, tensor.size, SLICE):
            yield tensor, first, min(first + SLICE, tensor.size)


def _parts(content: memoryview, tensor: _Tensor, bits: int) -> tuple[Floats, NDArray[np.int8]]:
    """Return views of a tensor's steps and multiples.

    For a float32 tensor, return a view of its values and nothing else.
    """
    floats = np.frombuffer(content, "<f4", tensor.blocks or tensor.size, tensor.offset)
    count = -(-tensor.size * bits // BYTE_BITS) if tensor.blocks else 0
    return floats, np.frombuffer(content, np.int8, count, tensor.offset + floats.nbytes)


def _rounded(change: Floats, bits: int, steps: Floats) -> NDArray[np.int8]:
    """Choose ``steps``, and return the nearest multiples."""
    most = 2 ** (bits - 1) - 1
    steps[:] = np.maximum.reduceat(np.abs(change), np.arange(0, change.size, BLOCK)) / most
    exact = change / np.repeat(np.where(steps > 0, steps, 1), BLOCK)[: change.size]
    # A subnormal step is so imprecise that a multiple may exceed the range.
    multiples: NDArray[np.int8] = np.clip(np.rint(exact), -most, most).astype(np.int8)
    return multiples


def _scaled(multiples: NDArray[np.int8], steps: Floats) -> Floats:
    return np.repeat(steps, BLOCK)[: multiples.size] * multiples


def _packed(multiples: NDArray[np.int8], bits: int) -> NDArray[np.int8]:
    if bits == BYTE_BITS:
        return multiples
    packed = multiples[::2] & 15
    packed[: multiples.size // 2] |= multiples[1::2] << 4
    return packed.astype(np.int8, copy=False)


def _unpacked(codes: NDArray[np.int8], first: int, end: int, bits: int) -> NDArray[np.int8]:
    """Return the multiples from ``first``, which is even."""
    if bits == BYTE_BITS:
        return codes[first:end]
    packed = codes[first // 2 : (end + 1) // 2]
    multiples = np.empty(2 * packed.size, np.int8)
    multiples[::2], multiples[1::2] = packed << 4 >> 4, packed >> 4
    return multiples[: end - first]
