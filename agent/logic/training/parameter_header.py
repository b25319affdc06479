"""The header of parameter files, which their label, names and shapes determine byte for byte.

Source: https://github.com/huggingface/safetensors, README "Format".
"""

import json
import math
from collections.abc import Container, Mapping
from typing import Final

from agent.foundation.errors import Malformed

HEADER_BYTES_MAX: Final = 4 << 20
"""About 10,000 tensors with 100 bytes of header each, four times that with control variates and optimizer
state."""
LABEL: Final = "atoll"
"""The metadata entry that names the model."""
CONTROL: Final = "~control/"
"""Prefix of control variates. Tensors are stored in the order of their names, so these follow all others."""
TIED: Final = " tied to "
"""A further name of a tied weight is an empty tensor, ``NAME tied to FIRST``, in a job with ``ties_once``. Rules and
protections of every release pass it on like any tensor."""
BUFFER: Final = " is a buffer"
"""The empty tensor ``NAME is a buffer`` makes the tensor ``NAME`` a statistic. A job's first parameters decide, so a
job that has begun without such marks goes on without them."""
NORM_STATISTICS: Final = ("running_mean", "running_var", "num_batches_tracked")
"""Last parts of the names that PyTorch gives to the buffers of its normalization layers."""
ALIGNMENT: Final = 8
"""The header is padded with spaces so that tensors are aligned in a mapped file."""
LENGTH_BYTES: Final = 8
"""Size of the header's length, little endian, which comes first."""


def is_marker(name: str) -> bool:
    """Whether a tensor only says something about another one, and so belongs in no model and no user's file."""
    return TIED in name or name.endswith(BUFFER)


def is_statistic(name: str, names: Container[str]) -> bool:
    """Whether a tensor of the parameters with these ``names`` is not learned, and so becomes the sites' plain mean.

    An outer step or rounding could make a variance negative, or a counter wrong.
    """
    return is_marked_buffer(name, names) or is_norm_statistic(name)


def is_marked_buffer(name: str, names: Container[str]) -> bool:
    """See ``BUFFER``."""
    return name + BUFFER in names


def is_norm_statistic(name: str) -> bool:
    """Whether every release recognizes a statistic by this name."""
    return name.rpartition(".")[2] in NORM_STATISTICS


def header_of(label: str, shapes: Mapping[str, tuple[int, ...]], **metadata: str) -> tuple[bytes, int]:
    """Return the file's bytes before the tensors, and the tensors' size in bytes."""
    header: dict[str, object] = {"__metadata__": {LABEL: label, **metadata}}
    at = 0
    for name in sorted(shapes):
        end = at + 4 * math.prod(shapes[name])
        header[name] = {"dtype": "F32", "shape": list(shapes[name]), "data_offsets": [at, end]}
        at = end
    text = json.dumps(header, separators=(",", ":"), sort_keys=True).encode()
    text += b" " * (-len(text) % ALIGNMENT)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text, at


def header_of_update(base: bytes, *, has_controls: bool) -> tuple[bytes, int]:
    """Return header and tensors' size of an update.

    Args:
        base: the header of the parameters from which it was trained, without its length.
        has_controls: the update also has control variates.

    Raises:
        Malformed: ``base`` is no header.
    """
    try:
        header = json.loads(base)
        label = header.pop("__metadata__")[LABEL]
        shapes = {name: tuple(entry["shape"]) for name, entry in header.items()}
        if has_controls:
            shapes |= {CONTROL + name: shape for name, shape in shapes.items()}
        return header_of(label, shapes)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise Malformed("the parameters have no header") from None
