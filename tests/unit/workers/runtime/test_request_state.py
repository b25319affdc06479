"""Messages of a gateway to a worker, and the release of its memory."""

from collections.abc import Iterator
from dataclasses import fields, replace

import pytest

from agent.foundation.errors import Malformed
from agent.logic.serving.shared_memory_doorbell import AnswerRing, InferRing, MoreRing, RunStats
from tests.unit.workers.fake_gateway import TURN, FakeGateway


class Ends(FakeGateway):
    def ring(self, number: int, slot: int = 0, body_bytes: int = 0) -> None:
        ring = InferRing(number, slot, 0, body_bytes, None, b"12345678", 9.0, 1.0, TURN)
        self.doorbell.send(ring.pack())


@pytest.fixture
def ends() -> Iterator[Ends]:
    made = Ends(2, 4096)
    yield made
    made.doorbell.close()
    made.slots.close()
    made.link.doorbell.close()
    made.link.slots.close()


def test_requests_are_heard_in_order_and_silence_is_no_end(ends: Ends) -> None:
    assert ends.link.receive(is_waiting=False) is None
    ends.link.check_closed()
    assert not ends.link.is_over
    ends.ring(1)
    ends.ring(2, slot=1)
    works = [ends.link.receive(), ends.link.receive()]
    assert [work.ring.number for work in works if work is not None] == [1, 2]
    assert ends.link.pending.keys() == {1, 2}


def test_an_answer_has_all_that_the_run_has_measured(ends: Ends) -> None:
    ends.ring(1)
    work = ends.link.receive()
    assert work is not None
    ran = replace(RunStats(*range(2, 2 + len(fields(RunStats)))), is_first=False, is_estimate=True, server="rack:80")
    ran = replace(ran, called=RunStats().called)  # the gateway adds the calls
    work.input_us, work.rows = 70, 80
    work.answer(200, None, 0, ran)
    found = ends.answer()[0].ran
    compute_us = ran.run_us * 80 // ran.rows_together
    assert found == replace(ran, queue_us=found.queue_us, input_us=70, output_us=0, rows=80, compute_us=compute_us)


def test_a_request_is_cancelled_by_its_number_in_its_slot(ends: Ends) -> None:
    ends.ring(7)
    work = ends.link.receive()
    assert work is not None
    ends.slots.cancel(0, 6)
    assert not work.is_cancelled
    ends.slots.cancel(0, 7)
    assert work.is_cancelled


def test_the_end_is_noticed_although_nobody_listens_and_cancels_what_is_left(ends: Ends) -> None:
    ends.ring(1)
    work = ends.link.receive()
    ends.ring(2)
    ends.doorbell.close()
    assert work is not None
    ends.link.check_closed()
    assert work.is_cancelled
    late = ends.link.receive()
    assert late is not None
    assert late.is_cancelled
    assert ends.link.receive() is None


def test_memory_goes_with_the_last_request_and_the_last_listener(ends: Ends) -> None:
    ends.ring(1)
    ends.link.receive()
    ends.doorbell.close()
    assert ends.link.receive() is None
    ends.link.leave()
    assert ends.link.doorbell.fileno() >= 0, "a request is not answered"
    del ends.link.pending[1]
    ends.link.close_if_idle()
    assert ends.link.doorbell.fileno() == -1


@pytest.mark.parametrize(("slot", "body_bytes"), [(2, 0), (0, 4097)])
def test_memory_that_is_not_there_is_malformed(ends: Ends, slot: int, body_bytes: int) -> None:
    ends.ring(1, slot, body_bytes)
    with pytest.raises(Malformed, match="not there"):
        ends.link.receive()


def test_an_answer_is_no_request(ends: Ends) -> None:
    ends.doorbell.send(AnswerRing(1, 0, 200, None, 0).pack())
    with pytest.raises(Malformed, match="sent a response"):
        ends.link.receive()


def test_the_next_answer_waits_until_the_gateway_has_taken_the_last_one(ends: Ends) -> None:
    for number in (1, 2):
        ends.doorbell.send(MoreRing(number).pack())
    ends.link.wait_for_more(2)
    ends.doorbell.send(MoreRing(2).pack())
    ends.ring(3)
    work = ends.link.receive()
    assert work is not None
    assert work.ring.number == 3, "a late message for a request that was answered"
    ends.ring(4)
    with pytest.raises(Malformed, match="while another one runs"):
        ends.link.wait_for_more(3)
    ends.doorbell.close()
    ends.link.wait_for_more(3)
    assert ends.link.is_over
