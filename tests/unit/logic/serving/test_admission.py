"""The predicted waiting time limits the queue, for each application by its own share."""

from collections import deque
from contextlib import suppress
from dataclasses import astuple
from random import Random

import pytest

from agent.foundation.errors import Busy
from agent.logic.serving.admission import OTHERS, SERVICE_US_UNKNOWN, Admission, QueueTooLong, Ticket
from agent.logic.serving.fair_queue import APPLICATIONS_MAX, Priority, flow_requests_max
from agent.logic.serving.tenants import Tenants

KEY = b"k" * 8
HIGH, NORMAL, LOW = Priority


def admit(
    admission: Admission,
    application: str = "local",
    priority: Priority = NORMAL,
    *,
    runners: int = 1,
    left_s: float = 60,
    is_patient: bool = False,
) -> Ticket:
    return admission.admit(KEY, application, priority, runners=runners, left_s=left_s, is_patient=is_patient)


def fill(admission: Admission, application: str = "local", priority: Priority = NORMAL) -> int:
    """How many more are let in before one is refused."""
    for count in range(10_000):
        try:
            admit(admission, application, priority)
        except Busy:
            return count
    raise AssertionError("there is no bound")


def busy(service_us: int = 10_000, **weights: int) -> Admission:
    admission = Admission(queue_max_s=1.0, waiting_max=1000, tenants=Tenants(b"", weights.items()))
    admission.seed(KEY, service_us)
    return admission


def test_requests_are_admitted_until_the_wait_is_too_long() -> None:
    admission = busy(100_000)
    tickets = [admit(admission) for _ in range(11)]
    assert admission.wait_s(1) == pytest.approx(1.1)
    with pytest.raises(Busy) as caught:
        admit(admission)
    assert caught.value.retry_after_s == pytest.approx(0.6)
    admission.release(tickets.pop(), 100_000)
    admit(admission)


def test_who_is_patient_is_refused_only_if_the_answer_would_come_too_late() -> None:
    admission = busy(1_000_000)
    for _ in range(40):
        admit(admission, left_s=60, is_patient=True)
    with pytest.raises(QueueTooLong, match=r"would wait 40\.00 s, the limit is 1\.00 s"):
        admit(admission, left_s=60)
    with pytest.raises(Busy, match=r"would wait 40\.00 s, the limit is 39\.50 s") as caught:
        admit(admission, left_s=40.5, is_patient=True)
    assert not isinstance(caught.value, QueueTooLong)
    admit(admission, left_s=41.5, is_patient=True)


def test_more_runners_wait_less() -> None:
    admission = busy(1_000_000)
    for _ in range(5):
        admit(admission, runners=4)
    with pytest.raises(Busy):
        admit(admission, runners=4)


def test_while_a_runner_is_free_nobody_waits() -> None:
    admission = Admission(queue_max_s=0.03, waiting_max=1000)
    admission.seed(KEY, 500_000)
    admit(admission, runners=2)
    admit(admission, runners=2)
    with pytest.raises(Busy):
        admit(admission, runners=2)


def test_work_that_cannot_end_in_time_is_not_begun() -> None:
    admission = Admission(queue_max_s=10.0, waiting_max=1000)
    admission.seed(KEY, 500_000)
    admit(admission, left_s=0.1)  # nothing in front: the run itself is cut off
    with pytest.raises(Busy):
        admit(admission, left_s=0.9)
    admit(admission, left_s=1.1)


def test_an_idle_site_takes_a_request_however_slow_its_model() -> None:
    admit(busy(30_000_000))


def test_the_count_is_bounded_too() -> None:
    admission = Admission(queue_max_s=1000.0, waiting_max=2)
    admit(admission, "a")
    with pytest.raises(Busy, match="1 requests of a wait or run already"):
        admit(admission, "a")
    admit(admission, "b")
    assert admission.in_flight == 2
    with pytest.raises(Busy):
        admit(admission, "c")


def test_run_times_are_learnt_and_forgotten() -> None:
    admission = Admission(queue_max_s=1.0, waiting_max=1000)
    assert admission.service_us(KEY) == SERVICE_US_UNKNOWN
    admission.seed(KEY, 100)
    admission.seed(KEY, 7)
    assert admission.service_us(KEY) == 100
    admission.release(admit(admission), 2000)
    assert admission.service_us(KEY) == 2000  # the first real run replaces the warm-up's
    admission.release(admit(admission), 3000)
    assert admission.service_us(KEY) == 2100
    admission.release(admit(admission))
    assert admission.known_services() == {KEY: 2100}
    assert admission.wait_s(1) == 0
    admission.forget(set())
    assert admission.known_services() == {}


def test_a_site_where_nothing_is_under_way_tells_what_its_models_take_alone() -> None:
    """After a rush nobody asks it: it would be thought slow for ever."""
    admission = Admission(queue_max_s=10.0, waiting_max=1000)
    admission.release(admit(admission), 1000)
    rush = [admit(admission) for _ in range(40)]
    for ticket in rush[:-1]:
        admission.release(ticket, 3000)
    assert admission.known_services()[KEY] > 2500
    admission.release(rush[-1], 3000)
    assert admission.service_us(KEY) > 2500
    assert admission.known_services() == {KEY: 1060}  # the first of the rush had met nobody, and was an outlier


def test_one_that_has_nothing_waiting_is_let_in_however_much_another_sends() -> None:
    admission = busy()
    assert fill(admission, "flood") == 101
    admit(admission, "small")
    with pytest.raises(Busy):
        admit(admission, "flood")


def test_whose_turn_is_next_still_needs_the_time_until_a_run_ends() -> None:
    admission = busy(400_000)
    for _ in range(2):
        admit(admission, "flood")
    with pytest.raises(Busy, match=r"would wait 0\.20 s"):
        admit(admission, "small", left_s=0.55)
    admit(admission, "small", left_s=0.65)


def test_long_runs_of_one_do_not_keep_the_other_out() -> None:
    admission = Admission(queue_max_s=0.03, waiting_max=1000)
    admission.seed(KEY, 2_000_000)
    admit(admission, "flood")
    with pytest.raises(Busy):
        admit(admission, "flood")
    admit(admission, "small")


def test_two_that_flood_get_equal_parts_and_weights_count() -> None:
    admission = busy(camera=3)
    fill(admission, "flood")
    assert fill(admission, "other") == 51  # each of them waits for as much of the other
    admission = busy(camera=3)
    fill(admission, "flood")
    assert fill(admission, "camera") == 76


def test_the_wait_is_for_the_work_that_goes_before() -> None:
    admission = busy()
    for _ in range(20):
        admit(admission, "much")
    for _ in range(5):
        admit(admission, "little")
    share = admission._shares
    assert admission._ahead_us(share["little"], NORMAL) == 5 * 10_000 + 5 * 10_000
    assert admission._ahead_us(share["much"], NORMAL) == 20 * 10_000 + 5 * 10_000


def test_low_priority_is_not_refused_because_of_higher_ones() -> None:
    admission = busy()
    assert fill(admission, priority=HIGH) == 101
    assert 3 <= fill(admission, priority=LOW) <= 7
    assert 10 <= fill(admission, priority=NORMAL) <= 30


def test_a_ticket_says_whose_turn_it_is() -> None:
    admission = busy(camera=3)
    camera = admit(admission, "camera", LOW)
    other = admit(admission, "else")
    assert (camera.application, astuple(camera.turn)[1:4], camera.is_alone) == ("camera", (3, LOW, 10_000), True)
    assert astuple(other.turn)[1:4] == (1, NORMAL, 10_000)
    assert other.turn.application != camera.turn.application


def test_an_application_has_one_number_for_all_models_that_share_a_server():
    first = busy()
    admit(first, "batch")
    assert admit(first, "voice").turn.application == admit(busy(), "voice").turn.application


def test_only_made_up_names_beyond_the_bound_share_a_queue_and_never_a_cache():
    admission = Admission(queue_max_s=1000.0, waiting_max=2000, tenants=Tenants(b"", [("camera", 3)]))
    claimed = [admit(admission, f"~a{number}") for number in range(APPLICATIONS_MAX + 2)]
    assert [ticket.application for ticket in claimed[-3:]] == ["~a63", OTHERS, OTHERS]
    proven = [admit(admission, f"a{number}") for number in range(1000)]
    assert len({ticket.turn.application for ticket in proven}) == 1000
    assert admit(admission, "~camera").turn.weight == 3
    tickets = claimed + proven
    for ticket in tickets:
        admission.release(ticket)
    tickets.append(admit(admission, "~late"))
    assert tickets[-1].application == "~late"
    assert len({ticket.turn.cache_salt for ticket in tickets}) == len(tickets)


def test_an_application_that_fills_the_queue_at_all_priorities_keeps_no_other_out():
    admission = Admission(queue_max_s=1000.0, waiting_max=64)
    assert sum(fill(admission, "batch", priority) for priority in Priority) == 64
    admit(admission, "voice")
    shared = Admission(queue_max_s=1000.0, waiting_max=64, tenants=Tenants(b"", [("voice", 1)]))
    assert sum(fill(shared, "batch", priority) for priority in Priority) == 56


def test_the_long_texts_of_another_application_are_no_wait_while_a_runner_is_kept():
    admission = busy()
    admission.keeps_runners = True
    for _ in range(8):
        admission.admit(KEY, "batch", NORMAL, runners=4, left_s=9000, is_patient=True, service_us=600_000_000)
    admit(admission, "voice", runners=4, left_s=1)
    with pytest.raises(Busy):
        admit(admission, "third", runners=4, left_s=1)


def test_a_name_that_stands_for_the_rest_belongs_to_the_rest() -> None:
    admission = busy()
    assert admit(admission, OTHERS).turn.application == APPLICATIONS_MAX


def test_some_places_are_kept_from_each_flow() -> None:
    assert [flow_requests_max(places) for places in (1, 2, 8, 16, 256, 1024)] == [1, 1, 7, 14, 224, 896]


def overloaded(spread: float, seed: int) -> tuple[int, int]:
    """Requests in time and late ones, of twice what one runner bears; runs take 10 ms, deadlines are 100 ms."""
    admission, random = busy(), Random(seed)
    running: deque[tuple[float, int, Ticket]] = deque()
    in_time = late = 0
    for now_us in range(0, 20_000_000, 5000):
        while running and running[0][0] <= now_us:
            _, run_us, ticket = running.popleft()
            admission.release(ticket, run_us)
        with suppress(Busy):
            ticket = admit(admission, left_s=0.1, is_patient=True)
            run_us = round(10_000 * random.uniform(1 - spread, 1 + spread))
            end_us = (running[-1][0] if running else now_us) + run_us
            running.append((end_us, run_us, ticket))
            is_late = end_us > now_us + 100_000
            in_time, late = in_time + (not is_late), late + is_late
    return in_time, late


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("spread", [0.0, 0.3, 0.8])
def test_an_overloaded_site_refuses_requests_instead_of_letting_them_time_out(spread, seed):
    in_time, late = overloaded(spread, seed)
    assert late <= 5
    assert in_time > 1900  # of 2,000: the runner is not left idle


def test_varying_run_times_at_most_halve_the_wait_that_a_deadline_allows():
    admission = busy()
    for run_us in (1_000, 2_000_000) * 20:
        admission.release(admit(admission), run_us)
    run_s = admission.service_us(KEY) / 1e6
    admit(admission)
    with pytest.raises(Busy):
        admit(admission, left_s=2.9 * run_s, is_patient=True)
    admit(admission, left_s=3.1 * run_s, is_patient=True)


def test_weights_change_while_requests_are_admitted() -> None:
    tenants = Tenants(b"", [("camera", 4)])
    admission = Admission(queue_max_s=60, waiting_max=1000, tenants=tenants)
    assert [admit(admission, name).turn.weight for name in ("camera", "a0")] == [4, 1]
    tenants.shares = {"a0": 2, "till": 3}
    admission.follow_tenants()
    assert [admit(admission, name).turn.weight for name in ("camera", "a0", "till")] == [1, 2, 3]


def test_a_long_list_on_one_runner_does_not_get_short_requests_refused():
    admission = busy()

    def admit_size(size, left_s=60.0):
        return admission.admit(KEY, "a", Priority.NORMAL, runners=2, left_s=left_s, size=size)

    for size, run_us in ((4, 20_000), (24, 20_000_000)):
        admission.release(admit_size(size), run_us)
    assert admit_size(24).turn.cost_us == 20_000_000
    assert [admit_size(4, left_s=0.5).turn.cost_us for _ in range(3)] == [20_000] * 3


def test_the_expected_wait_allows_for_the_runner_that_is_kept_for_others() -> None:
    admission = Admission(queue_max_s=1, waiting_max=1000, tenants=Tenants(b"", [("voice", 1)]))
    admission.keeps_runners = True
    admission.seed(KEY, 100_000)
    with suppress(QueueTooLong):
        while True:
            admit(admission, runners=2)
    assert admission.in_flight == 12
