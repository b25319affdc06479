"""Parses one file in the IDX format of MNIST; needs no PyTorch, so model workers use it too.

Source: LeCun, Cortes, Burges, "The MNIST database of handwritten digits", file formats.
"""

import os
import struct
import zlib
from gzip import GzipFile
from io import BufferedIOBase
from math import prod

import numpy as np
from numpy.typing import NDArray

from agent.foundation.magic_numbers import GZIP

Bytes = NDArray[np.uint8]

IMAGES_MAGIC, LABELS_MAGIC = 0x0803, 0x0801
UNSIGNED_BYTES = 0x08
TYPES = {0x09: "signed bytes", 0x0B: "short integers", 0x0C: "integers", 0x0D: "floats", 0x0E: "doubles"}
DEFLATE_RATIO_MAX = 1032
"""Largest compression ratio, by zlib's documentation; limits the unpacked size."""
FILE_BYTES_MAX = 1 << 30
"""1.3 million images of 28 x 28; a dataset is held in memory."""


def read_idx(file: BufferedIOBase, magic: int, dimensions: int) -> tuple[Bytes, tuple[int, ...]]:
    """Read an IDX file of unsigned bytes; return its flat data and its shape.

    Args:
        file: at its start; may be compressed with gzip.
        magic: the expected first four bytes.
        dimensions: expected number of dimensions.

    Raises:
        ValueError: not such a file; the text says why.
        OSError: reading failed.
    """
    size = os.fstat(file.fileno()).st_size
    start = file.read(len(GZIP))
    file.seek(0)
    if start != GZIP:
        return _read_plain(file, size, magic, dimensions)
    try:
        with GzipFile(fileobj=file) as unpacked:
            return _read_plain(unpacked, None, magic, dimensions, size * DEFLATE_RATIO_MAX)
    except (EOFError, zlib.error) as error:
        raise ValueError(f"it is compressed, and damaged: {error}") from None


def _read_plain(
    file: BufferedIOBase, size: int | None, magic: int, dimensions: int, size_max: int = FILE_BYTES_MAX
) -> tuple[Bytes, tuple[int, ...]]:
    """``size``: of the file, if known before reading; ``size_max``: upper limit of the data."""
    header_bytes = 4 + 4 * dimensions
    header = file.read(header_bytes)
    if len(header) < header_bytes:
        raise ValueError("it is shorter than an IDX header")
    found, *sizes = struct.unpack(f">{1 + dimensions}I", header)
    if found != magic:
        raise ValueError(_otherwise(found, magic))
    expected = prod(sizes)
    if size is not None and size - header_bytes != expected:
        raise ValueError(f"{size - header_bytes} bytes of data, its header says {expected}")
    if expected > min(FILE_BYTES_MAX, size_max):
        raise ValueError(f"{expected} bytes of data, up to {FILE_BYTES_MAX} work")
    data = np.empty(expected, np.uint8)
    view, at = data.data, 0
    while at < expected and (read := file.readinto(view[at:])):
        at += read
    if at < expected or file.read(1):
        more = "more than that" if at == expected else f"{at}"
        raise ValueError(f"{more} bytes of data, its header says {expected}")
    return data, tuple(sizes)


def _otherwise(found: int, magic: int) -> str:
    """Explain what a file is that starts with ``found``."""
    kind, dimensions = found >> 8, found & 0xFF
    if int.from_bytes(found.to_bytes(4, "little"), "big") == magic:
        return "the numbers of its header are little-endian, IDX files have them big-endian"
    if kind in TYPES and dimensions == magic & 0xFF:
        return f"it holds {TYPES[kind]}, unsigned bytes from 0 to 255 work"
    if kind == UNSIGNED_BYTES:
        wanted = "images have 3 (count, rows, columns)" if magic == IMAGES_MAGIC else "labels have 1"
        return f"its data have {dimensions} dimensions, {wanted}"
    return f"it starts with {found:#06x}, an IDX file of this kind with {magic:#06x}"
