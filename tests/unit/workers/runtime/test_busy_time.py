"""Requests that run together share the time."""

from agent.workers.runtime.busy_time import BusyTime


def test_the_shares_add_up_to_the_time_in_which_the_model_was_busy():
    busy = BusyTime()
    first = busy.join(100)
    second = busy.join(102)
    assert busy.read(106) - first.first_reading_s == 2 + 2
    busy.leave(first, 106)
    assert busy.read(107) - second.first_reading_s == 2 + 1


def test_a_request_that_was_dropped_takes_nothing_from_later_ones():
    busy = BusyTime()
    busy.join(100)
    later = busy.join(200)
    assert busy.read(203) - later.first_reading_s == 3
