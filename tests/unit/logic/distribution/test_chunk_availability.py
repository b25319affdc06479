"""What a site tells others of its part of a blob: chunks as bits, and the other readers."""

import pytest

from agent.foundation.errors import Malformed
from agent.logic.distribution.chunk_availability import ChunkAvailability, encode_holding, parse_holding


def test_a_holding_travels() -> None:
    holding = ChunkAvailability(b"\x05\x80", readers=20, place=7)
    assert parse_holding(encode_holding(holding)) == holding
    assert holding.mask == 1 << 0 | 1 << 2 | 1 << 15


@pytest.mark.parametrize("data", [b"", b"\xff", bytes(10_000), encode_holding(ChunkAvailability(b""))[:-1]])
def test_what_is_no_holding_is_refused(data: bytes) -> None:
    with pytest.raises(Malformed):
        parse_holding(data)
