"""Whole updates with 8 or 4 bits a value: the format ``atoll-q1``.

A quantized update holds the change from the round's parameters, which give it its layout. After ``HEAD`` come the
tensors in their order. A tensor with fewer than two dimensions is float32: these are few values, and a rounded variance
of BatchNorm could turn negative. So is a marked buffer. Any other tensor has all its steps, and then all its multiples
(``quantization``).
"""

import struct

from agent.foundation.errors import Malformed
from agent.logic.training.parameter_header import is_marked_buffer
from agent.workers.aggregation.parameter_files import Stored, create_bytes
from agent.workers.aggregation.quantization import BLOCK, Piece, QuantizedValues, multiples_bytes, steps_bytes

MAGIC = b"atoll-q1"
"""Read as the length of a safetensors header, it is far beyond any limit."""
HEAD = struct.Struct("<8sII")
"""``MAGIC``, bits, and the round: a site's updates of two rounds must be two blobs, even if both change nothing."""
PIECE_VALUES = 256 * BLOCK
"""Values that are rounded at a time, so that they stay in the second-level cache."""


class UpdateLayout:
    """Where the pieces are in the updates of a round."""

    def __init__(self, base: Stored, bits: int) -> None:
        """``base``: parameters of the job; ``bits``: its ``update_bits``."""
        self._bits = bits
        self._pieces: list[Piece] = []
        start, offset = 0, HEAD.size
        for name, tensor in base.tensors.items():
            # Not ``is_statistic``: release 0.5 reads this format, and rounds a tensor whatever its name is.
            is_exact = tensor.ndim <= 1 or is_marked_buffer(name, base.tensors)
            after_steps = offset + steps_bytes(tensor.size)
            for first in range(0, tensor.size, PIECE_VALUES):
                size = min(PIECE_VALUES, tensor.size - first)
                floats_at = offset + (4 * first if is_exact else steps_bytes(first))
                multiples_at = None if is_exact else after_steps + multiples_bytes(first, bits)
                self._pieces.append(Piece(name, first, start + first, size, floats_at, multiples_at))
            offset = offset + 4 * tensor.size if is_exact else after_steps + multiples_bytes(tensor.size, bits)
            start += tensor.size
        self._size = offset

    def create(self, descriptor: int, round_: int) -> QuantizedValues:
        """Create an update whose pieces are still to be written."""
        content = create_bytes(descriptor, self._size)
        HEAD.pack_into(content, 0, MAGIC, self._bits, round_)
        return self.read(content)

    def read(self, content: memoryview) -> QuantizedValues:
        """Return a site's change.

        Raises:
            Malformed: it has other bits, or is of other parameters.
        """
        if len(content) != self._size or HEAD.unpack_from(content)[:2] != (MAGIC, self._bits):
            why = f"it has {len(content)} bytes, and {self._size} are wanted"
            raise Malformed(f"the update is not one of {self._bits} bits for these parameters", why=why)
        return QuantizedValues(self._bits, [(self._pieces, content, 0)])


def is_quantized(content: memoryview) -> bool:
    """Whether a file is a quantized update; regions and groups send their means as plain parameters."""
    return content[: len(MAGIC)] == MAGIC
