from math import inf

import pytest

from agent.logic.distribution.coding_choice import CHUNKS_PER_TRIAL, CodingChoice


def coded(choice, link_bytes_per_s, saved_bytes, chunks=320):
    count = 0
    for _ in range(chunks):
        if choice.should_code(link_bytes_per_s):
            choice.note(saved_bytes, 0.0005)
            count += 1
    return count


@pytest.mark.parametrize(
    ("link_bytes_per_s", "saved_bytes", "count"),
    [(inf, 250_000, 0), (1e9, 250_000, 0), (1e8, 130_000, 320), (1e8, 15_000, 10), (1e6, 15_000, 320), (1e6, -20, 10)],
)
def test_chunks_are_coded_if_that_saves_more_time_than_it_takes(link_bytes_per_s, saved_bytes, count):
    assert coded(CodingChoice(is_metered=False), link_bytes_per_s, saved_bytes) == count


def test_a_metered_link_is_spared_however_fast_it_is():
    assert coded(CodingChoice(is_metered=True), inf, 100) == 320


def test_coding_begins_again_when_the_data_changes():
    choice = CodingChoice(is_metered=False)
    coded(choice, 1e7, 0)
    assert coded(choice, 1e7, 130_000) > 320 - CHUNKS_PER_TRIAL
