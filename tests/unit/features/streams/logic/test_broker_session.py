"""Which packet ids show that a broker has dropped messages."""

import pytest

from agent.features.streams.logic.broker_session import BrokerSession
from agent.features.streams.logic.losses import Losses


def test_an_absence_becomes_a_loss_when_a_device_turns_out_to_use_qos_0():
    session, losses = BrokerSession(complete_until=100.0), Losses()
    session.connected(200.0, losses, is_resumed=True)
    assert [*losses.recent(200.0)] == []
    session.take(0, "pumps", 300.0, losses, is_retained=False)
    assert [loss[:3] for loss in losses.recent(300.0)] == [("qos", 100.0, 200.0)]


@pytest.mark.parametrize(
    ("packet_ids", "dropped"),
    [
        ([1, 2, 3, 4, 10, 11, 13], [6]),
        ([65_533, 65_534, 65_535, 1, 2], []),
        ([65_532, 65_533, 65_534, 3], [3]),
        ([*range(1, 21), *range(1, 16), 21], []),  # a broker that takes the lowest free id
        ([7, 300, 5000, 20_000], []),
    ],
)
def test_only_a_jump_in_consecutive_ids_is_a_loss(packet_ids, dropped):
    session, losses = BrokerSession(), Losses()
    for packet_id in packet_ids:
        session.take(packet_id, "pumps", 100.0, losses, is_retained=False)
    assert [loss.inputs for loss in losses.recent(100.0)] == dropped


@pytest.mark.parametrize(("next_id", "causes"), [(7, ["rollback"]), (11, []), (1, [])])
def test_ids_that_go_back_in_a_resumed_session_are_a_crash_unless_they_begin_anew(next_id, causes):
    session, losses = BrokerSession(), Losses()
    for packet_id in range(1, 11):
        session.take(packet_id, "pumps", 100.0, losses, is_retained=False)
    session.connected(200.0, losses, is_resumed=True)
    session.take(next_id, "pumps", 200.0, losses, is_retained=False)
    assert [loss.cause for loss in losses.recent(200.0)] == causes
