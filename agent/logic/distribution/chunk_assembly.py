"""Puts chunks of a new blob together from spans of bases, so that they need not be fetched."""

from bisect import bisect_right
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

from agent.foundation.ids import Digest
from agent.logic.distribution.manifest import Manifest
from agent.logic.distribution.tensor_matching import Span, joined

PADDING_BYTES_MAX: Final = 64 << 10
"""Bytes of a chunk that no span covers are taken for zeros up to this many: ONNX aligns large tensors to 64 KiB."""
FREE_MISSES: Final = 8
CHUNKS_PER_MISS: Final = 32
"""A tensor whose sample differs may still have unchanged rows. So many of its chunks pay for one wrong try, and each
right one pays for another. A model that has changed everywhere thus costs 3 % more hashing."""


def spans_of_equal_chunks(manifest: Manifest, held: Container[int], base: Digest, known: Manifest) -> list[Span]:
    """Return where a base with the manifest ``known`` has chunks that are not ``held``; this needs no layout."""
    places = {chunk: index for index, chunk in enumerate(known.chunks)}
    return joined(
        Span(manifest.offset(index), manifest.length(index), base, known.offset(places[chunk]), is_same=True)
        for index, chunk in enumerate(manifest.chunks)
        if chunk in places and index not in held
    )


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
