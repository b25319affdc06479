"""Puts chunks of a new blob together from spans of bases, so that they need not be fetched."""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import groupby
from typing import Final

from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import Manifest
from agent.logic.distribution.tensor_matching import Span

PADDING_BYTES_MAX: Final = 64 << 10
"""Bytes of a chunk that no span covers are taken for zeros up to this many: ONNX aligns large tensors to 64 KiB."""
FREE_MISSES: Final = 8
CHUNKS_PER_MISS: Final = 32
"""A tensor whose sample differs may still have unchanged rows. So many of its chunks pay for one wrong try, and each
right one pays for another. A model that has changed everywhere thus costs 3 % more hashing."""
HASHES_INDEXED_MAX: Final = 32_768
"""Hashes of a manifest that are kept in a table (5 MiB). Of a blob above 8 GiB that is only every n-th, so equal chunks
may be overlooked unless they are at least n in a row: 8 MiB in the largest blob."""


def sample_of(manifest: Manifest) -> dict[bytes, int]:
    """Return the hashes by which a blob's chunks are recognized in others, each with its index."""
    count = len(manifest.chunks)
    return {manifest.chunks[index]: index for index in range(0, count, -(-count // HASHES_INDEXED_MAX) or 1)}


def spans_of_equal_chunks(manifest: Manifest, held: Container[int], base: Digest, known: Manifest) -> Iterator[Span]:
    """Yield where a base with the manifest ``known`` has chunks that are not ``held``; this needs no layout."""
    for run, shift in _equal_runs(manifest, known):
        last = run.start - 1
        for is_held, part in groupby(run, held.__contains__):
            first, last = last + 1, max(part)
            if not is_held:
                length = manifest.offset(last) + manifest.length(last) - manifest.offset(first)
                yield Span(manifest.offset(first), length, base, known.offset(first + shift), is_same=True)


def _equal_runs(manifest: Manifest, known: Manifest) -> Iterator[tuple[range, int]]:
    """Yield runs of chunks in order, each with how many places later ``known`` has it."""
    places, new, old = sample_of(known), manifest.chunks, known.chunks
    new_count, old_count = len(new), len(old)
    done = index = 0
    while index < new_count:
        if (place := places.get(new[index])) is None:
            index += 1
            continue
        first, stop, shift = index, index + 1, place - index
        while first > max(done, -shift) and new[first - 1] == old[first - 1 + shift]:
            first -= 1
        while stop < min(new_count, old_count - shift) and new[stop] == old[stop + shift]:
            stop += 1
        yield range(first, stop), shift
        done = index = stop


def assemble(
    manifest: Manifest,
    held: Container[int],
    spans: Sequence[Span],
    read: Callable[[Digest, int, int], bytes],
    store: Callable[[int, bytes], bool],
) -> Iterator[int]:
    """Try the chunks that the spans cover; yield those that were right.

    Args:
        manifest: of the new blob.
        held: the chunks that are not needed.
        spans: in the order of the new blob, without overlaps.
        read: takes a base, a position and a length; returns fewer bytes if it cannot read them.
        store: verifies and stores a chunk; False if it is wrong.
    """
    tries_left = float(FREE_MISSES)
    for index in chunks_of(spans, manifest.chunk_bytes):
        if index in held:
            continue
        start, length = manifest.offset(index), manifest.length(index)
        parts = list(_within(spans, start, start + length))
        if length - sum(part.length for part in parts) > PADDING_BYTES_MAX:
            continue
        is_doubtful = not all(part.is_same for part in parts)
        tries_left += is_doubtful / CHUNKS_PER_MISS
        if is_doubtful and tries_left < 1:
            continue
        pieces, at = list[bytes](), start
        for part in parts:
            pieces += bytes(part.start - at), read(part.base, part.base_start, part.length)
            at = part.end
        is_right = store(index, b"".join(filter(None, pieces)).ljust(length, b"\0"))
        if is_doubtful:
            tries_left += 1 if is_right else -1
        if is_right:
            yield index


def chunks_of(spans: Sequence[Span], chunk_bytes: int) -> Iterator[int]:
    """Yield each chunk that the spans touch, once; they are in the order of the blob."""
    following = 0
    for span in spans:
        stop = -(-span.end // chunk_bytes)
        yield from range(max(following, span.start // chunk_bytes), stop)
        following = max(following, stop)


def _within(spans: Sequence[Span], start: int, end: int) -> Iterator[Span]:
    """Yield the parts of the spans that are in a range."""
    for number in range(bisect_right(spans, start, key=lambda span: span.end), len(spans)):
        span = spans[number]
        if span.start >= end:
            return
        skipped = max(0, start - span.start)
        length = min(span.end, end) - span.start - skipped
        yield span._replace(start=span.start + skipped, length=length, base_start=span.base_start + skipped)
