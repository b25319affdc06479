"""The two-level set of missing chunks agrees with plain sets."""

from random import Random

import pytest

from agent.logic.distribution.missing_chunks import PIECES_MAX, MissingChunks, first_run


@pytest.mark.parametrize("chunks", [1, 9, PIECES_MAX, PIECES_MAX + 1, 33_001])
def test_runs_are_taken_stored_and_released_as_in_a_set(chunks):
    rng = Random(chunks)
    wanted = {index for first in rng.choices(range(chunks), k=20) for index in range(first, min(first + 30, chunks))}
    missing, unasked = MissingChunks(chunks, set(range(chunks)) - wanted), set(wanted)
    everything = missing.bitmap_of(missing.all_chunks)
    assert missing.pieces <= PIECES_MAX
    while wanted:
        assert missing.unasked_pieces == sum({1 << index // missing.piece_chunks for index in unasked})
        most = rng.randrange(1, 40)
        first, count = missing.take_run(first_run(missing.unasked_pieces)[0], missing.all_pieces, everything, most)
        run = set(range(first, first + count))
        assert run <= unasked
        assert count == most or first + count not in unasked
        stored = rng.randrange(count + 1)
        assert missing.stored(first, stored) == stored
        assert missing.stored(first, stored) == 0
        missing.release(first, (1 << count) - 1)
        wanted -= set(range(first, first + stored))
        unasked = set(wanted)
        assert missing.count == len(wanted)
        assert missing.pieces_among(missing.all_chunks) == missing.unasked_pieces


def test_shares_cover_all_pieces_once():
    missing = MissingChunks(10, ())
    assert sum(missing.share(place, 7) for place in range(7)) == missing.all_pieces
