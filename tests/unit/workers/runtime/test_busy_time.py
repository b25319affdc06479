"""Requests that run together share the time."""

from unittest.mock import Mock

import pytest

from agent.logic.serving.shared_memory_doorbell import RunStats, unpack_ring
from agent.workers.runtime.busy_time import BusyTime
from agent.workers.runtime.request_state import Work


def test_the_shares_add_up_to_the_time_in_which_the_model_was_busy():
    busy = BusyTime()
    first = busy.join(100)
    second = busy.join(102)
    assert busy.read(106) - first.first_reading_s == 2 + 2
    busy.leave(first, 106)
    assert busy.read(107) - second.first_reading_s == 2 + 1


def answer(work, ran):
    work.ring.number = work.ring.slot = 0
    work.answer(200, None, 0, ran)
    return unpack_ring(work.link.send.call_args.args[0]).ran.compute_us


def test_the_time_of_a_batch_is_divided_by_rows():
    works = [Work(Mock(), Mock(received_at=0), 0, rows=rows) for rows in (1, 3)]
    assert [answer(work, RunStats(run_us=400, together=2, rows_together=4)) for work in works] == [100, 300]


def test_only_requests_at_the_same_server_share_its_time(virtual_clock):
    works = [Work(Mock(), Mock(received_at=0), 0) for _ in range(3)]
    for work, server in zip(works, ("gpu-1", "gpu-1", "gpu-2"), strict=True):
        work.begin_run(server)
    virtual_clock.advance(2)
    assert [answer(work, work.stats()) for work in works] == pytest.approx([1e6, 1e6, 2e6], rel=1e-3)


def test_a_request_that_was_dropped_takes_nothing_from_later_ones():
    busy = BusyTime()
    busy.join(100)
    later = busy.join(200)
    assert busy.read(203) - later.first_reading_s == 3
