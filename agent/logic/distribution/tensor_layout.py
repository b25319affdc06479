"""A blob's layout: where its tensors are, whatever the format of the file.

A layout is only a hint. A wrong one makes a transfer longer, since every chunk is still checked against the manifest.
"""

import hashlib
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from heapq import nlargest
from typing import Final, NamedTuple

from agent.foundation.errors import Malformed

TENSORS_MAX: Final = 16_384
"""Tensors in a layout. A shard of the largest models has a few thousand; of more, the largest are kept."""
SAMPLE_BYTES: Final = 1024
"""Read from the middle of each tensor for its fingerprint, so that a layout costs one page for each tensor."""
WIDTHS: Final = (1, 2, 4, 8)

_VERSION: Final = b"\x01"
_RECORD: Final = struct.Struct("<QQB8s8s")
LAYOUT_BYTES_MAX: Final = len(_VERSION) + TENSORS_MAX * _RECORD.size


class TensorPlace(NamedTuple):
    """A tensor as the header of a file describes it, which may be wrong."""

    name: str
    start: int
    length: int
    width: int
    """Bytes of one number; 1 for packed numbers and for text."""


class Tensor(NamedTuple):
    """A tensor in a blob."""

    start: int
    length: int
    width: int
    name: bytes
    """A hash of its name."""
    fingerprint: bytes
    """A hash of its length and of a sample. Tensors that agree in it are probably equal."""

    @property
    def end(self) -> int:
        """Position after the last byte."""
        return self.start + self.length


Layout = tuple[Tensor, ...]
"""In the order of the file; no two overlap."""


def build_layout(places: Iterable[TensorPlace], size: int, read: Callable[[int, int], bytes]) -> Layout:
    """Return the layout of a file of ``size`` bytes; ``read(start, length)`` reads from it.

    Tensors that lie outside the file or within an earlier one are left out.
    """
    inside = (place for place in places if place.length > 0 and 0 <= place.start <= size - place.length)
    largest = nlargest(TENSORS_MAX, inside, key=lambda place: place.length)
    tensors: list[Tensor] = []
    uses: Counter[str] = Counter()  # the constants of an ONNX graph often have no name
    for name, start, length, width in sorted(largest, key=lambda place: place.start):
        if tensors and start < tensors[-1].end:
            continue
        uses[name] += 1
        sample = read(start + max(0, length - SAMPLE_BYTES) // 2, min(length, SAMPLE_BYTES))
        named = _hash(uses[name], name.encode(errors="replace"))
        tensors.append(Tensor(start, length, width, named, _hash(length, sample)))
    return tuple(tensors)


def _hash(number: int, content: bytes) -> bytes:
    return hashlib.sha256(number.to_bytes(8, "little") + content).digest()[:8]


def encode_layout(layout: Layout) -> bytes:
    """Encode a layout for the disk or for another site."""
    return _VERSION + b"".join(_RECORD.pack(*tensor) for tensor in layout)


def parse_layout(encoded: bytes, size: int) -> Layout:
    """Decode the layout of a blob of ``size`` bytes.

    Raises:
        Malformed: it is no layout, or does not fit such a blob.
    """
    records = encoded.removeprefix(_VERSION)
    if not encoded.startswith(_VERSION) or len(encoded) > LAYOUT_BYTES_MAX or len(records) % _RECORD.size:
        raise Malformed("the layout of tensors is damaged, or of an unknown version")
    layout = tuple(map(Tensor._make, _RECORD.iter_unpack(records)))
    end = 0
    for tensor in layout:
        if not end <= tensor.start < tensor.end <= size or tensor.width not in WIDTHS:
            raise Malformed("the layout of tensors does not fit its blob")
        end = tensor.end
    return layout
