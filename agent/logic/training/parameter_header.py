"""The header of parameter files, which their label, names and shapes determine byte for byte.

Source: https://github.com/huggingface/safetensors, README "Format".
"""

import json
import math
from collections.abc import Mapping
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
ALIGNMENT: Final = 8
"""The header is padded with spaces so that tensors are aligned in a mapped file."""
LENGTH_BYTES: Final = 8
"""Size of the header's length, little endian, which comes first."""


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
