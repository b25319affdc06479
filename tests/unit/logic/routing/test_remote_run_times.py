"""A sender predicts other sites' run times from their reports, which age."""

import pytest

from agent.logic.routing.remote_run_times import RemoteRunTimes
from tests.unit.logic.routing.test_site_selection import ONE, TWO


def told(*reports, runners=1):
    times = RemoteRunTimes()
    for report in reports:
        times.reported(ONE.site, report, runners, ONE.service_us, 0.0)
    return times


def test_a_site_that_has_run_no_long_list_does_not_look_faster_for_one():
    times = told("4=5000,24=5000000")
    assert times.sized(24, TWO, 0, 0.0).service_us == 10_000_000
    times.reported(TWO.site, "4=400000", 1, TWO.service_us, 0.0)
    assert times.sized(24, TWO, 0, 0.0).service_us == 400_000_000


def test_slowness_is_forgotten_and_later_each_time_that_it_is_confirmed():
    times = told("4=10000", "4=500000")
    assert [times.sized(4, ONE, 0, now_s).service_us for now_s in (20, 30)] == [500_000, 10_000]
    times.reported(ONE.site, "4=500000", 1, ONE.service_us, 30.0)
    assert [times.sized(4, ONE, 0, now_s).service_us for now_s in (70, 85)] == [500_000, 10_000]


@pytest.mark.parametrize(("runners", "wait_ms"), [(1, 4000), (2, 0)])
def test_a_long_request_holds_up_one_runner_until_its_end(runners, wait_ms):
    times = told("4=10000,24=5000000", runners=runners)
    end = times.sent(times.sized(24, ONE, 0, 0.0), 0.0)
    assert times.sized(4, ONE, 1, 1.0).own_wait_ms == wait_ms
    times.ended(ONE.site, end)
    assert times.sized(4, ONE, 1, 1.0).own_wait_ms <= 10


def test_a_site_that_stays_slow_gets_copies_of_about_a_tenth_of_the_requests():
    times, copies = told("4=10000", "4=500000"), 0
    chosen, slow = TWO.with_times(50_000, 50_000, 0.0), times.sized(4, ONE, 0, 0.0)
    for now_s in range(0, 10_000, 10):
        copies += times.is_trial_due(4, chosen, now_s) and times.choose_trial(chosen, [slow], now_s) is slow
    assert 100 <= copies <= 120


@pytest.mark.parametrize("report", ["", "4=0", "4=nan", "9999=1", "4=1,,", "4=" + "9" * 400])
def test_an_invalid_report_is_ignored(report):
    assert not told(report).sites


def test_a_site_whose_requests_keep_being_abandoned_is_slow_until_it_answers_in_time():
    times = told("4=10000")
    site = times.sized(4, ONE, 0, 0.0)
    for now_s in (1.0, 1.1):
        times.abandoned(site, 100.0, now_s)
    assert times.sized(4, ONE, 0, 2.0).service_us == 10_000, "one short pause"
    times.abandoned(site, 100.0, 5.0)
    assert times.sized(4, ONE, 0, 6.0).service_us > 100_000
    times.answered(site, 600.0)
    assert [times.sized(4, ONE, 0, now_s).service_us for now_s in (20, 40)] == [600_000, 10_000]
    times.answered(site, 11.0)
    assert times.sized(4, ONE, 0, 20.0).service_us == 10_000
