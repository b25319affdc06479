import struct
import tracemalloc
from random import Random

import numpy as np
import pytest
import zstandard

from agent.foundation.errors import Malformed
from agent.logic.distribution.chunk_coding import PIECES_MAX, ChunkDecoder, ChunkEncoder
from agent.logic.distribution.tensor_layout import WIDTHS, Tensor
from agent.logic.distribution.tensor_matching import Span

CHUNK = 1 << 16
RANDOM = np.random.default_rng(1)


def reader(*bases):
    return lambda number, at, length: bases[number][at : at + length] if number < len(bases) else b""


def sent(new, layout, *bases, shift=0):
    """Return the share of the bytes that travel; each chunk must come back as it was."""
    spans = {number: [Span(shift, len(base), b"", 0)] for number, base in enumerate(bases)}
    encoder, decoder, total = ChunkEncoder(layout, spans, reader(*bases)), ChunkDecoder(reader(*bases)), 0
    for at in range(0, len(new), CHUNK):
        payload = encoder.encode(at, memoryview(new)[at : at + CHUNK])
        assert decoder.decode(payload, len(new[at : at + CHUNK])) == new[at : at + CHUNK]
        total += len(payload)
    return total / len(new)


def tensor(start, length, width):
    return Tensor(start, length, width, b"", b"")


def stepped(width, count=CHUNK):
    """Return random numbers, and the same after steps of -2 to 2, which take 2.3 bits each."""
    old = np.frombuffer(RANDOM.bytes(count * width), f"<u{width}")
    return old.tobytes(), (old + RANDOM.integers(-2, 3, count).astype(old.dtype)).tobytes()


@pytest.mark.parametrize("width", WIDTHS)
@pytest.mark.parametrize("shift", [0, 3])
def test_small_steps_cost_few_bits_also_where_chunks_cut_numbers(width, shift):
    old, new = stepped(width)
    assert sent(bytes(shift) + new, (tensor(shift, len(new), width),), old, shift=shift) * width * 8 < 2.7


def test_the_nearest_base_is_chosen_and_an_equal_one_is_not_sent():
    old, new = stepped(2)
    layout, other = (tensor(0, len(new), 2),), RANDOM.bytes(len(new))
    assert sent(new, layout, other, old) == sent(new, layout, old) < 0.2
    assert sent(new, layout, other, old, new) < 0.001


def test_floats_shrink_without_a_useful_base_and_without_a_layout():
    new = (RANDOM.standard_normal(CHUNK) * 0.02).astype(np.float32).tobytes()
    alone = sent(new, (tensor(0, len(new), 4),))
    assert alone == sent(new, ()) == sent(new, (), RANDOM.bytes(len(new))) < 0.86


def test_text_shrinks_and_noise_hardly_grows():
    assert sent(b"".join(b'"token%d", ' % number for number in range(9000)), ()) < 0.3
    assert sent(RANDOM.bytes(CHUNK), ()) < 1.001


def test_any_layout_and_any_spans_give_the_chunk_back():
    random = Random(1)
    old, new = stepped(2, 5000)
    for count in (1, 2, 7, PIECES_MAX // 2, PIECES_MAX, 10 * PIECES_MAX):
        edges = sorted(random.sample(range(len(new)), 2 * count))
        pairs = zip(edges[::2], edges[1::2], strict=True)
        layout = tuple(tensor(start, end - start, random.choice(WIDTHS)) for start, end in pairs)
        sent(new, layout, old[: random.randrange(len(old))], old, shift=random.randrange(3))


def test_a_missing_base_and_a_damaged_payload_are_refused():
    old, new = stepped(2, 500)
    payload = ChunkEncoder((), {0: [Span(0, len(old), b"", 0)]}, reader(old)).encode(0, new)
    with pytest.raises(Malformed, match="base"):
        ChunkDecoder(reader(old[:-1])).decode(payload, len(new))
    for damaged, length in ((payload[:-1], 1000), (payload + b"x", 1000), (payload, 999), (payload, 1001), (b"", 1)):
        with pytest.raises(Malformed):
            ChunkDecoder(reader(old)).decode(damaged, length)


@pytest.mark.parametrize("window_log", [17, 25])
def test_a_frame_that_holds_far_more_than_the_chunk_is_not_unpacked(window_log):
    parameters = zstandard.ZstdCompressionParameters.from_level(1, window_log=window_log)
    frame = zstandard.ZstdCompressor(compression_params=parameters).compress(bytes(32 << 20))
    payload = struct.pack("<IBBBBQI", 1000, 1, 1, 0, 0, 0, len(frame)) + frame
    tracemalloc.start()
    try:
        outcome = ChunkDecoder(reader()).decode(payload, 1000)
    except Malformed:
        outcome = None
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    assert outcome == (bytes(1000) if window_log == 17 else None)
    assert peak < 1 << 20
