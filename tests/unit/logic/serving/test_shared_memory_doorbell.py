"""Messages between gateway and workers are decoded as they were sent; anything else is malformed."""

import pytest

from agent.foundation.errors import Malformed
from agent.logic.serving.fair_queue import APPLICATIONS_MAX, WEIGHT_MAX, Priority, QueueTurn
from agent.logic.serving.shared_memory_doorbell import (
    JOINED_MAX,
    PACKET_BYTES_MAX,
    RING_BYTES_MAX,
    AnswerRing,
    CallRing,
    InferRing,
    MoreRing,
    Ring,
    RunStats,
    join_rings,
    unpack_ring,
    unpack_rings,
)

TURN = QueueTurn(0, 1, Priority.NORMAL, 1000)


@pytest.mark.parametrize(
    "ring",
    [
        InferRing(
            2**60,
            127,
            63,
            2**31,
            None,
            b"12345678",
            1234.5,
            1233.5,
            QueueTurn(APPLICATIONS_MAX, WEIGHT_MAX, Priority.LOW, 2**32 - 1),
        ),
        InferRing(1, 0, 0, 0, 0, b"12345678", 0.0, 0.0, TURN),
        InferRing(1, 0, 0, 70_000, 65_000, b"12345678", 0.0, 0.0, TURN),
        AnswerRing(2**60, 127, 504, None, 2**31, RunStats(12, 13, 2, False, 14, 15, 16, 17)),
        AnswerRing(1, 0, 200, 100, 5000),
        AnswerRing(1, 0, 200, 100, 5000, RunStats(is_first=False), is_last=False),
        AnswerRing(1, 0, 200, None, 9, RunStats(cached_tokens=3, is_estimate=True, error_status=500, server="s" * 112)),
        MoreRing(2**60, 1e9),
        CallRing(2**60, 7, 200, 256, 2**31, 100),
    ],
)
def test_a_ring_arrives_as_it_was_sent(ring: Ring) -> None:
    packet = ring.pack()
    assert len(packet) <= RING_BYTES_MAX
    assert unpack_ring(packet) == ring


def test_an_empty_packet_and_an_unknown_priority_are_malformed() -> None:
    with pytest.raises(Malformed):
        unpack_ring(b"")
    no_priority = bytearray(InferRing(1, 0, 0, 0, 0, b"12345678", 0.0, 0.0, TURN).pack())
    no_priority[1] = 7
    with pytest.raises(Malformed):
        unpack_ring(bytes(no_priority))


@pytest.mark.parametrize("count", [1, 2, JOINED_MAX])
def test_joined_messages_are_decoded_in_order(count) -> None:
    requests = [InferRing(number, 0, 0, 1, None, b"12345678", 2.0, 1.0, TURN) for number in range(count)]
    answers = [AnswerRing(number, 0, 200, None, 1) for number in range(count)]
    for rings in (requests, answers):
        packet = join_rings([ring.pack() for ring in rings])
        assert len(packet) <= PACKET_BYTES_MAX
        assert unpack_rings(packet) == rings
        with pytest.raises(Malformed):
            unpack_rings(packet[:-1])
