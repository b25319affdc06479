"""When failed inputs are tried again, and when they are given up."""

from agent.features.streams.logic import retries
from agent.features.streams.logic.losses import SHOWN_S, Losses
from agent.features.streams.logic.retries import Retries


def due(failed, now):
    return [*iter(lambda: failed.take_due(now), None)]


def test_an_input_that_always_fails_is_tried_ever_more_rarely_and_again_with_a_new_version():
    failed = Retries(Losses())
    failed.add("poison", 0)
    times = [now for now in range(0, 3 * 86_400, 5) if due(failed, now)]
    assert (times[:3], len(times)) == ([5, 15, 35], retries.TRIES_MAX)
    failed.follow("version 2")
    assert due(failed, times[-1]) == ["poison"]


def test_an_answer_after_an_outage_begins_a_round_but_not_after_a_single_failure():
    failed = Retries(Losses())
    failed.add("a", 0)
    failed.note_answer()
    assert due(failed, 1) == []
    for name in "bcd":
        failed.add(name, 1)
    failed.note_answer()
    assert due(failed, 1) == [*"abcd"]


def test_inputs_beyond_the_limits_are_reported_as_lost_for_an_hour():
    failed = Retries(losses := Losses())
    for name in "abc":
        failed.add(name, 10, retries.BYTES_MAX // 2)
    assert ([*failed], [loss.inputs for loss in losses.recent(10)]) == ([*"bc"], [1])
    failed.expire(now := 11 + retries.AGE_S_MAX)
    assert ([*failed], [loss.inputs for loss in losses.recent(now)]) == ([], [2])
    assert [*losses.recent(now + SHOWN_S)] == []
