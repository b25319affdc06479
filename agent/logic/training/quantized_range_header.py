"""The header of a quantized range, the format ``atoll-q2`` (``agent.workers.aggregation.quantized_ranges``)."""

import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple

from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import RANGES_MAX

MAGIC = b"atoll-q2"
"""Read as the length of a safetensors header, it is far beyond any limit."""
_FIELDS = struct.Struct("<8sII8sIIQ")
HEADER_BYTES = _FIELDS.size


class RangeHeader(NamedTuple):
    """What a range is of. In the file these fields follow ``MAGIC``."""

    bits: int
    round: int
    subject: bytes
    """Tells other parameters from these, and a site's update from a job's result."""
    first_chunk: int
    end_chunk: int
    body_bytes: int
    """The size of what follows."""

    @property
    def chunks(self) -> range:
        """The chunks of the float32 parameter file whose values the range covers."""
        return range(self.first_chunk, self.end_chunk)

    def packed(self) -> bytes:
        """Return the first ``HEADER_BYTES`` of the range."""
        return _FIELDS.pack(MAGIC, *self)


def find_ranges(read: Callable[[int, int], bytes], size: int) -> Iterator[tuple[RangeHeader, range]]:
    """Yield each range of a file that has one or several in a row: its header, and the place of all its bytes.

    ``read`` takes a length and an offset, as ``os.pread``.

    Raises:
        Malformed: the file has anything else, or is cut off.
    """
    at = 0
    for _ in range(RANGES_MAX):
        data = read(HEADER_BYTES, at)
        if len(data) < HEADER_BYTES or not data.startswith(MAGIC):
            raise Malformed(f"no quantized range begins at byte {at}")
        header = RangeHeader(*_FIELDS.unpack(data)[1:])
        end = at + HEADER_BYTES + header.body_bytes
        if end > size:
            raise Malformed("a quantized range is cut off", why=f"it ends at byte {end} of {size}")
        yield header, range(at, end)
        if end == size:
            return
        at = end
    raise Malformed(f"more than {RANGES_MAX} quantized ranges")
