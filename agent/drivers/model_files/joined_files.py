"""Joins a graph and its external data into one file, because the register of a job holds only one digest.

The weights come first, so the offsets in the graph also hold for the whole file. The graph, its length and ``MAGIC``
follow.
"""

import mmap
import os
import struct
from pathlib import Path
from typing import Final

from agent.foundation.errors import Malformed

MAGIC: Final = b"atoll: weights, graph"
_FOOTER: Final = struct.Struct(f"<Q{len(MAGIC)}s")


def append_graph(weights: Path, graph: bytes) -> None:
    """Turn the external data file of ``graph`` into the joined file."""
    with weights.open("ab") as file:
        file.write(graph + _FOOTER.pack(len(graph), MAGIC))


def is_joined(descriptor: int) -> bool:
    """Whether an open file is a joined one."""
    size = os.fstat(descriptor).st_size
    return size >= _FOOTER.size and os.pread(descriptor, len(MAGIC), size - len(MAGIC)) == MAGIC


def graph_range(descriptor: int) -> range | None:
    """Return where the graph is in an open file; None if it is not a joined one, or its footer is damaged."""
    end = os.fstat(descriptor).st_size - _FOOTER.size
    length, magic = _FOOTER.unpack(os.pread(descriptor, _FOOTER.size, end)) if end >= 0 else (0, b"")
    return range(end - length, end) if magic == MAGIC and length <= end else None


def split(content: bytes | memoryview | mmap.mmap) -> tuple[memoryview, memoryview | None]:
    """Return the graph and the weights of a file; no weights if it is not a joined one.

    Raises:
        Malformed: its footer is damaged.
    """
    end = len(content) - _FOOTER.size
    length, magic = _FOOTER.unpack_from(content, end) if end >= 0 else (0, b"")
    if magic != MAGIC:
        return memoryview(content), None
    if length > end:
        raise Malformed("the model's file is shorter than its graph")
    return memoryview(content)[end - length : end], memoryview(content)[: end - length]
