"""Reads and writes parameters as safetensors files: float32 only, without copies, reproducible byte for byte.

Theory of operation. A safetensors file is ``length (8, little endian) | header (JSON) | tensors``. It is not
read with the library for three reasons: a confined process gets descriptors, while the library opens paths; the
data comes from other sites, so each field needs a limit; and equal parameters must give equal digests, while
the library writes metadata in no fixed order. The formats are compatible, which tests/properties checks.

The metadata entry ``atoll`` names the model: ``recipe/side`` of the image.

Source: https://github.com/huggingface/safetensors, README "Format".
"""

import contextlib
import json
import mmap
import os
from collections.abc import Mapping
from dataclasses import dataclass
from math import prod
from typing import BinaryIO, TypeAlias

import numpy as np
from numpy.typing import NDArray

from agent.foundation.errors import Malformed
from agent.logic.training.parameter_header import ALIGNMENT, CONTROL, HEADER_BYTES_MAX, LABEL, header_of
from agent.wire.limits import BLOB_BYTES_MAX

Floats: TypeAlias = NDArray[np.float32]

FILE_BYTES_MAX = BLOB_BYTES_MAX
"""Files are mapped and read block by block, so memory sets no limit. An optimizer's state has several models."""
DIMENSIONS_MAX = 8
LABEL_CHARS_MAX = 200
VALUE_MAX = 1e15
"""Larger values count as diverged: the square of a step would soon overflow float32 and permanently corrupt the
outer optimizer's state."""
CHECK_ELEMENTS = 1 << 18
"""Elements checked at a time: 1 MiB fits into the second-level cache."""
_MADV_POPULATE_READ = 22
"""Linux ``include/uapi/asm-generic/mman-common.h``."""


@dataclass(frozen=True, slots=True)
class Parameters:
    """Named tensors and the label of their model."""

    label: str
    tensors: Mapping[str, Floats]

    def outline(self) -> dict[str, tuple[int, ...]]:
        """Return names and shapes, which must be equal for averaging."""
        return {name: tensor.shape for name, tensor in self.tensors.items()}


@dataclass(frozen=True, slots=True)
class ParameterSpan:
    """Consecutive values of a parameter file, or of a part of it."""

    values: Floats
    content: memoryview
    """The mapped bytes, which end with the values."""
    start: int = 0
    """Index of the first value in the whole file."""

    def block(self, at: slice) -> Floats:
        """Return the values ``at``, as indices into the whole file."""
        return self.values[at.start - self.start : at.stop - self.start]

    def prefetch(self, at: slice) -> None:
        """Prefetch the pages of these values: a page fault for each costs more than the sum."""
        mapping = self.content.obj
        if isinstance(mapping, mmap.mmap):
            before = len(self.content) - self.values.nbytes - 4 * self.start
            first = (before + 4 * at.start) // mmap.PAGESIZE * mmap.PAGESIZE
            end = min(before + 4 * at.stop, len(self.content))
            with contextlib.suppress(OSError):  # not supported before Linux 5.14
                mapping.madvise(_MADV_POPULATE_READ, first, end - first)


@dataclass(frozen=True, slots=True)
class Stored(Parameters):
    """Parameters that are mapped from a file or parsed from bytes."""

    head: bytes
    """The file's bytes before the values."""
    row: ParameterSpan
    """All tensors' values, in file order."""

    @property
    def values(self) -> Floats:
        """All tensors' values."""
        return self.row.values

    @property
    def content(self) -> memoryview:
        """All bytes of the file."""
        return self.row.content


def name_at(parameters: Parameters, index: int) -> str:
    """Return the name of the tensor that contains value ``index`` of the file."""
    for name in sorted(parameters.tensors):
        index -= parameters.tensors[name].size
        if index < 0:
            return name
    raise IndexError(index)


def read(descriptor: int) -> Stored:
    """Map a parameter file read-only; the descriptor may be closed afterwards.

    Raises:
        Malformed: not a safetensors file of float32 tensors within the limits. The update is dropped.
    """
    return parse(mapped(descriptor))


def mapped(descriptor: int) -> memoryview:
    """Map a file's bytes read-only; the descriptor may be closed afterwards.

    Raises:
        Malformed: too large, or empty.
    """
    size = os.fstat(descriptor).st_size
    if not 0 < size <= FILE_BYTES_MAX:
        raise Malformed(f"parameters of {size} bytes", why=f"the limit is {FILE_BYTES_MAX}")
    return memoryview(mmap.mmap(descriptor, size, access=mmap.ACCESS_READ))


def parse(content: bytes | memoryview) -> Stored:
    """Parse parameters from bytes, as ``read``."""
    view = memoryview(content)
    length = int.from_bytes(view[:8], "little")
    if HEADER_BYTES_MAX < length <= len(view) - 8:
        raise Malformed(
            f"the names and shapes of the tensors take more than {HEADER_BYTES_MAX >> 20} MiB",
            why="a buffer counts twice, and so does each tensor with adam or yogi",
            mend="share fewer tensors, or give constant buffers persistent=False",
        )
    if len(view) < ALIGNMENT or not 0 < length <= len(view) - 8:
        raise Malformed("parameters do not start with a header", why="not safetensors, or cut off")
    try:
        header = json.loads(bytes(view[8 : 8 + length]))
    except (ValueError, RecursionError):
        raise Malformed("the header of the parameters is not JSON") from None
    if not isinstance(header, dict):
        raise Malformed("the header of the parameters is not a table")
    label = _label(header.pop("__metadata__", {}))
    tensors: dict[str, Floats] = {}
    at = 8 + length
    for name, place in sorted(header.items(), key=_offset):
        shape, end = _checked(name, place, at - 8 - length)
        if 8 + length + end > len(view):
            raise Malformed(f"tensor {name!r} is cut off")
        tensors[name] = np.frombuffer(view[at : 8 + length + end], dtype="<f4").reshape(shape)
        at = 8 + length + end
    if at != len(view) or not tensors:
        raise Malformed("parameters and their header differ", why="bytes that no tensor names")
    values = np.frombuffer(view[8 + length :], dtype="<f4")
    return Stored(label, tensors, bytes(view[: 8 + length]), ParameterSpan(values, view))


def with_controls(like: Parameters) -> Parameters:
    """Return the layout of parameters with a control variate for each; the latter take no memory."""
    nothing = np.float32(0)
    controls = {CONTROL + name: np.broadcast_to(nothing, tensor.shape) for name, tensor in like.tensors.items()}
    return Parameters(like.label, {**like.tensors, **controls})


def check_like(given: Parameters, wanted: Parameters) -> None:
    """Check that ``given`` has the label, names and shapes of ``wanted``.

    Raises:
        Malformed: names the first difference.
    """
    if given.label != wanted.label:
        raise Malformed(f"parameters of {given.label!r}", why=f"those of {wanted.label!r} are wanted")
    mine, theirs = given.outline(), wanted.outline()
    for name, shape in theirs.items():
        if name not in mine:
            raise Malformed(f"tensor {name!r} is missing")
        if mine[name] != shape:
            raise Malformed(f"tensor {name!r} has shape {mine[name]}", why=f"{shape} is wanted")
    if extra := sorted(mine.keys() - theirs.keys()):
        raise Malformed(f"tensor {extra[0]!r} is not part of {wanted.label!r}")


def check_finite(parameters: Parameters) -> None:
    """Check all values.

    Raises:
        Malformed: a tensor contains NaN, infinity or diverged values; the text names it.
    """
    for name, tensor in parameters.tensors.items():
        flat = tensor.reshape(-1)
        for at in range(0, flat.size, CHECK_ELEMENTS):
            if max_magnitude(flat[at : at + CHECK_ELEMENTS]) == np.inf:
                raise not_finite(name)


def max_magnitude(values: Floats) -> float:
    """Return the largest magnitude; infinity if a value is NaN or exceeds ``VALUE_MAX``."""
    most = max(float(values.max()), -float(values.min()))  # NaN, if any is
    return most if most <= VALUE_MAX else float("inf")


def not_finite(name: str) -> Malformed:
    """Return the error for a tensor with NaN or infinity."""
    return Malformed(f"tensor {name!r} is not finite", why="training diverged, or the values were tampered with")


def write(parameters: Parameters, file: BinaryIO) -> int:
    """Write parameters reproducibly; return the number of bytes."""
    head, size = head_of(parameters)
    file.write(head)
    for name in sorted(parameters.tensors):
        tensor = np.ascontiguousarray(parameters.tensors[name], dtype="<f4")
        file.write(tensor.reshape(-1).view(np.uint8).data)
    return len(head) + size


def create(outline: Parameters, descriptor: int) -> Stored:
    """Create a file of zeros with the layout of ``outline``; its tensors are writable views.

    The data stays in the page cache and does not count as memory of the process.

    Raises:
        OSError: the disk is full.
    """
    head, size = head_of(outline)
    content = create_bytes(descriptor, len(head) + size)
    content[: len(head)] = head
    return parse(content)


def create_bytes(descriptor: int, size: int) -> memoryview:
    """Create a file of ``size`` zero bytes and map it writable.

    Raises:
        OSError: the disk is full.
    """
    os.truncate(descriptor, size)
    os.posix_fallocate(descriptor, 0, size)  # otherwise a full disk would crash the process later
    return memoryview(mmap.mmap(descriptor, size, prot=mmap.PROT_READ | mmap.PROT_WRITE))


def head_of(parameters: Parameters) -> tuple[bytes, int]:
    """Return the file's bytes before the tensors, and the tensors' size in bytes."""
    assert all(tensor.dtype == np.float32 for tensor in parameters.tensors.values())
    return header_of(parameters.label, parameters.outline())


def _offset(item: tuple[str, object]) -> tuple[int, int]:
    match item[1]:
        case {"data_offsets": [int(start), int(end)]}:
            return start, end
        case _:
            raise Malformed(f"tensor {item[0][:80]!r} has no place in the file")


def _checked(name: str, place: Mapping[str, object], start: int) -> tuple[tuple[int, ...], int]:
    """Check a tensor's header entry; return its shape and end."""
    match place:
        case {"dtype": "F32", "shape": list(shape), "data_offsets": [begin, int(end)]}:
            pass
        case _:
            raise Malformed(f"tensor {name[:80]!r} is not float32")
    are_valid = len(shape) <= DIMENSIONS_MAX and all(
        type(size) is int and 0 <= size <= FILE_BYTES_MAX for size in shape
    )
    # Zeros are left out, since numpy multiplies the other dimensions too.
    if not are_valid or prod(size for size in shape if size) > FILE_BYTES_MAX:
        raise Malformed(f"tensor {name[:80]!r} has an impossible shape")
    if begin != start or end - start != 4 * prod(shape):
        raise Malformed(f"tensor {name[:80]!r} overlaps another, leaves a gap, or misses bytes")
    return tuple(shape), end


def _label(metadata: object) -> str:
    if not isinstance(metadata, dict):
        raise Malformed("the metadata of the parameters is not a table")
    label = metadata.get(LABEL, "")
    if not isinstance(label, str) or len(label) > LABEL_CHARS_MAX:
        raise Malformed("the label of the parameters is not a short text")
    return label
