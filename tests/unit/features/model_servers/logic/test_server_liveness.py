"""When silence shows that a server is frozen."""

import math

import pytest

from agent.features.model_servers.logic.server_liveness import FROZEN_S, PROBE_EVERY_S, ServerLiveness


def test_a_server_has_one_probe_at_a_time_and_a_pause_after_each():
    liveness = ServerLiveness()
    assert [liveness.take_probe(now) for now in (0, 100)] == [True, False]
    liveness.end_probe(100)
    assert [liveness.take_probe(now) for now in (101, 100 + PROBE_EVERY_S)] == [False, True]


@pytest.mark.parametrize(("progress_at", "frozen_at"), [(-math.inf, [70, 130]), (25, [85, 145])])
def test_a_server_is_found_frozen_after_each_minute_without_a_sign_of_life(progress_at, frozen_at):
    liveness = ServerLiveness(is_concurrent=True)
    liveness.take_probe(10)
    found = []
    for now in range(10, 160):
        liveness.check(progress_at, FROZEN_S, now)
        if liveness.frozen_at == now:
            found.append(now)
    assert found == frozen_at


@pytest.mark.parametrize(
    ("begun_at", "responded_at", "other_ended_at", "now", "is_concurrent"),
    [
        (0, 10.1, 5, 12, True),
        (0, 10.1, 10.5, 12, True),
        (9.9, 10.1, 5, 12, False),  # the probe may have overtaken the request
        (0, 10.1, 5, 10.2, False),  # the answer may be on its way
        (0, 10.1, 10.05, 12, False),  # it has responded between two answers
        (0, 10.1, 9.95, 12, False),
        (0, 10.1, 10.15, 12, False),
        (0, 30, 5, 32, False),  # the same, but the first answer was for another client
    ],
)
def test_only_a_response_during_an_answer_shows_concurrency(begun_at, responded_at, other_ended_at, now, is_concurrent):
    liveness = ServerLiveness()
    events = {10: liveness.take_probe, other_ended_at: liveness.note_request_ended, responded_at: liveness.end_probe}
    for at in sorted(events):
        events[at](at)
    liveness.note_writing(begun_at, now)
    assert liveness.is_concurrent == is_concurrent
