import tracemalloc
from random import Random

from agent.logic.distribution import chunk_assembly
from agent.logic.distribution.chunk_assembly import CHUNKS_PER_MISS, FREE_MISSES, assemble, spans_of_equal_chunks
from agent.logic.distribution.manifest import build
from agent.logic.distribution.tensor_matching import Span

CHUNK = 1024
OLD = Random(1).randbytes(640 * CHUNK)


def run(new, spans, held=()):
    """Return the chunks that were put together, and the number of tries."""
    manifest, tries = build((new[at : at + CHUNK] for at in range(0, len(new), CHUNK)), CHUNK), []

    def store(index, data):
        tries.append(index)
        return manifest.is_chunk(index, data)

    return list(assemble(manifest, held, spans, lambda _, at, length: OLD[at : at + length], store)), len(tries)


def test_a_chunk_is_made_of_several_tensors_and_the_padding_between_them():
    new = OLD[5000:6500] + bytes(36) + OLD[7:1000] + bytes(3)
    spans = [Span(0, 1500, "old", 5000, is_same=True), Span(1536, 993, "old", 7, is_same=True)]
    assert run(new, spans) == ([0, 1, 2], 3)
    assert run(new, spans, held={1}) == ([0, 2], 2)


def test_a_tensor_that_has_changed_everywhere_is_only_sampled():
    found, tries = run(Random(2).randbytes(len(OLD)), [Span(0, len(OLD), "old", 0)])
    assert (found, tries) == ([], FREE_MISSES + 640 // CHUNKS_PER_MISS)


def test_the_unchanged_rows_of_a_changed_tensor_are_found():
    new = Random(2).randbytes(100 * CHUNK) + OLD[100 * CHUNK + 5 :]
    found, _ = run(new, [Span(0, len(new), "old", 5)])
    assert set(found) >= set(range(100 + CHUNKS_PER_MISS, 640))


def test_equal_chunks_of_a_large_base_are_found_with_a_small_table(monkeypatch):
    monkeypatch.setattr(chunk_assembly, "HASHES_INDEXED_MAX", 20)
    new = bytes(3 * CHUNK) + OLD[301 * CHUNK :] + OLD[: 70 * CHUNK] + b"x"
    manifest, known = build([new], CHUNK), build([OLD], CHUNK)
    tracemalloc.start()
    spans = list(spans_of_equal_chunks(manifest, {10}, "old", known))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    in_chunks = [(span.start / CHUNK, span.length / CHUNK, span.base_start / CHUNK) for span in spans]
    assert in_chunks == [(3, 7, 301), (11, 331, 309), (342, 70, 0)]
    assert peak_bytes < 32 * len(known.chunks)
