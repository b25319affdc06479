"""Runs a rule over the blocks of a file, in several threads."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import numpy as np

from agent.foundation.errors import Malformed
from agent.logic.training.update_ranges import cut
from agent.wire.limits import CHUNK_BYTES
from agent.workers.aggregation.parameter_files import Floats, Parameters, create_bytes, head_of
from agent.workers.aggregation.rule import Buffers, Rule

BLOCKS_AT_ONCE = 4
"""Blocks that a thread processes in a row; their pages are read together."""
THREADS_MAX = 4
"""More threads do not help: memory bandwidth is the limit."""


def blocks(like: Parameters, chunks: range | None = None) -> Iterator[slice]:
    """Return the values in each of these chunks (None: all) of a file with the layout of ``like``."""
    head, size = head_of(like)
    (wanted,) = cut(len(head) + size, 1) if chunks is None else (chunks,)
    borders = [
        min(max(0, number * CHUNK_BYTES - len(head)), size) // 4 for number in range(wanted.start, wanted.stop + 1)
    ]
    return (slice(start, stop) for start, stop in pairwise(borders) if start < stop)


BlockHandler = Callable[[slice, Floats], None]
"""Receives the result of a block; the memory is reused unless ``place`` provided it."""
Place = Callable[[slice], Floats]
"""Returns the memory for the result of a block."""


def make_all(
    rule: Rule, wanted: Iterator[slice], threads: int, *, place: Place | None = None, take: BlockHandler | None = None
) -> None:
    """Compute every block of ``wanted`` in several threads.

    Args:
        rule: computes each block.
        wanted: as returned by ``blocks``.
        threads: number of threads.
        place: memory for each block; None: a reused buffer.
        take: called with each block, in any order.

    Raises:
        Malformed: the first error of a block.
    """
    buffers = [Buffers() for _ in range(max(1, min(threads, THREADS_MAX)))]

    def work(some: Sequence[slice]) -> None:
        buffer = buffers.pop()
        try:
            rule.updates.prefetch(slice(some[0].start, some[-1].stop))
            for at in some:
                block = buffer.result[: at.stop - at.start] if place is None else place(at)
                rule.aggregate(at, block, buffer)
                if take is not None:
                    take(at, block)
        finally:
            buffers.append(buffer)

    all_wanted = list(wanted)
    some = [all_wanted[n : n + BLOCKS_AT_ONCE] for n in range(0, len(all_wanted), BLOCKS_AT_ONCE)]
    with ThreadPoolExecutor(len(buffers)) as pool:
        for _ in pool.map(work, some):
            pass


def within(values: Floats, start: int = 0) -> Place:
    """Place blocks in ``values``, whose first element is value ``start`` of the file."""
    return lambda at: values[at.start - start : at.stop - start]


def make_range(rule: Rule, chunks: range, descriptor: int, threads: int) -> int:
    """Write these chunks of the result's file; return their size in bytes.

    Raises:
        Malformed: as ``make_all``; or the file has fewer chunks.
    """
    head, size = head_of(rule.updates.like)
    start, stop = chunks.start * CHUNK_BYTES, min(chunks.stop * CHUNK_BYTES, len(head) + size)
    if not start < stop or chunks.stop * CHUNK_BYTES >= len(head) + size + CHUNK_BYTES:
        raise Malformed(f"{chunks} of the chunks of parameters of {len(head) + size} bytes")
    content = create_bytes(descriptor, stop - start)
    before = head[start:stop]
    content[: len(before)] = before
    values = np.frombuffer(content[len(before) :], "<f4")
    place = within(values, max(0, start - len(head)) // 4)
    make_all(rule, blocks(rule.updates.like, chunks), threads, place=place)
    return stop - start
