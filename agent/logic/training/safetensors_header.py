"""The header of a safetensors file that comes from elsewhere, such as a model of Hugging Face.

Parameters that travel have a stricter format (``agent.logic.training.parameter_header``).

Source: https://github.com/huggingface/safetensors, README "Format".
"""

import json
from collections.abc import Iterable, Mapping
from math import prod
from typing import Any, Final

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.training.parameter_header import LABEL, LENGTH_BYTES
from agent.wire.limits import BLOB_BYTES_MAX

FILE_BYTES_MAX: Final = BLOB_BYTES_MAX
"""It travels as one blob. A model of 70 billion parameters has 140 GB in bfloat16."""
HEAD_BYTES_MAX: Final = 16 << 20
"""Some 130,000 tensors; mixtures of experts that fit into the file have up to 75,000."""
OLDER_FILE_BYTES_MAX: Final = 8 << 30
OLDER_HEAD_BYTES_MAX: Final = 1 << 20
"""These two are the limits of release 0.5."""
_LIBRARY_HEAD_BYTES_MAX: Final = 100_000_000
"""No safetensors file has a longer header."""
TYPE_BYTES: Final = {"F64": 8, "F32": 4, "F16": 2, "BF16": 2, "I64": 8, "I32": 4, "I16": 2, "I8": 1, "U8": 1, "BOOL": 1}
FORMER_NUMBERS: Final = "atoll.former_numbers"
"""In the metadata of a job's ``start``: for each column whose classes have moved, their former numbers, as JSON."""
GUARD_TENSOR: Final = "atoll.moved_classes_need_release_0_5"
"""One byte in such a ``start``. Older releases ignore ``FORMER_NUMBERS``, but refuse a tensor that the model lacks."""

UNTIED_FROM: Final = "untied_from"
"""In the metadata of a result with a residency or resolved markers: the digest of the parameters that travelled."""


class StoredTensor(Struct):
    """Type, shape and place of a tensor."""

    dtype: str
    """A key of ``TYPE_BYTES``."""
    shape: tuple[int, ...]
    start: int
    """Position in the file, bytes."""

    @property
    def end(self) -> int:
        """Position after the last byte."""
        return self.start + TYPE_BYTES[self.dtype] * prod(self.shape)


class TensorFile(Struct):
    """What the header says."""

    is_from_a_job: bool
    """Whether Atoll has written the file, from parameters of a job."""
    tensors: Mapping[str, StoredTensor]
    label: str = ""
    former_numbers: str = ""
    """See ``FORMER_NUMBERS``."""
    untied_from: str = ""
    """See ``UNTIED_FROM``."""

    @property
    def is_large(self) -> bool:
        """Whether the file or its header is larger than release 0.5 takes."""
        head = min(tensor.start for tensor in self.tensors.values())
        size = max(tensor.end for tensor in self.tensors.values())
        return head > OLDER_HEAD_BYTES_MAX or size > OLDER_FILE_BYTES_MAX

    def check_size(self, size: int) -> None:
        """Check that the file has all bytes.

        Raises:
            Malformed: it ends too early.
        """
        if size < (wanted := max(tensor.end for tensor in self.tensors.values())):
            raise Malformed(f"the file is cut off after {size} of {wanted} bytes")


def parse_tensor_file(content: bytes | memoryview) -> TensorFile:
    """Read the header.

    Args:
        content: the file, or at least its first ``HEAD_BYTES_MAX`` bytes.

    Raises:
        Malformed: this is no such file, or has a tensor of a type that models are not trained in.
    """
    length = int.from_bytes(content[:LENGTH_BYTES], "little")
    if HEAD_BYTES_MAX - LENGTH_BYTES < length <= _LIBRARY_HEAD_BYTES_MAX and content[LENGTH_BYTES:][:1] == b"{":
        why = f"the limit is {HEAD_BYTES_MAX >> 20} MiB, or some 130,000 tensors"
        raise Malformed(f"the header of the safetensors file has {length / 2**20:.1f} MiB", why=why)
    if not 0 < length <= min(HEAD_BYTES_MAX, len(content)) - LENGTH_BYTES:
        raise Malformed("it does not begin with the header of a safetensors file")
    start = LENGTH_BYTES + length
    try:
        header = json.loads(bytes(content[LENGTH_BYTES:start]))
        about = header.pop("__metadata__", None) or {}
        label = str(about.get(LABEL, ""))
        tensors = {name: _tensor(name, entry, start) for name, entry in header.items()}
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise Malformed("the header of the safetensors file is damaged") from None
    if not tensors:
        raise Malformed("the safetensors file has no tensors")
    return TensorFile(
        LABEL in about, tensors, label, str(about.get(FORMER_NUMBERS, "")), str(about.get(UNTIED_FROM, ""))
    )


def start_label(residency: Iterable[str]) -> str:
    """Return the label that a job's author gives the file with the job's first parameters.

    The label gives each residency its own blob.
    """
    return f"start/{','.join(sorted(residency))}"


def check_start(content: bytes, residency: Iterable[str]) -> TensorFile:
    """Check that a file was uploaded as the ``start`` of a job with this residency; return its header.

    ``content`` is the same as for ``parse_tensor_file``.

    Raises:
        Malformed: the file is a blob of another job, which this job must not carry beyond that job's residency.
    """
    header = parse_tensor_file(content)
    if header.label != start_label(residency):
        raise Malformed("it is a blob of another job, and was not submitted with this one")
    return header


def _tensor(name: str, entry: Mapping[str, Any], start: int) -> StoredTensor:
    dtype, shape, (begin, end) = entry["dtype"], tuple(entry["shape"]), entry["data_offsets"]
    if dtype not in TYPE_BYTES:
        raise Malformed(
            f"tensor {name[:80]!r} is of type {str(dtype)[:20]}", why=f"models are trained in {', '.join(TYPE_BYTES)}"
        )
    if not all(type(number) is int and 0 <= number < 1 << 63 for number in (*shape, begin, end)):
        raise ValueError(name)
    found = StoredTensor(dtype, shape, start + begin)
    if found.end != start + end:
        raise ValueError(name)
    return found
