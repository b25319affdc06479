"""``agent.logic.federation.rounds.job_failure_conditions``: jobs that do not begin or end in time."""

from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.job_failure_conditions import ends_at_s, over_because
from agent.logic.federation.state.events import Paused
from tests.unit.logic.federation.federated_site import job, value
from tests.unit.logic.federation.test_job_state_machine import a_round, alone


def test_a_job_without_a_round_fails_at_its_date_and_not_before() -> None:
    bench = alone(begin_by_s=10_800)
    bench.run_to(10_700.0)
    assert not bench.machine.is_over
    bench.run_to(10_810.0)
    assert bench.machine.value is not None
    assert bench.machine.value.state == "failed"
    assert bench.machine.value.reason == ("no round was made by 1970-01-01 03:00 UTC, its latest start date")


def test_a_pause_does_not_count_against_the_time_to_begin() -> None:
    bench = alone(begin_by_s=60)
    bench.step(Paused(is_paused=True, begin_by_s=60))
    bench.run_to(1000.0)
    bench.step(Paused(is_paused=False, begin_by_s=2000))
    bench.run_to(1990.0)
    assert not bench.machine.is_over
    bench.run_to(2010.0)
    assert bench.machine.is_over


def test_a_job_that_has_begun_goes_on_until_its_end() -> None:
    bench = alone(begin_by_s=60, end_by_s=7200)
    a_round(bench, 1)
    bench.run_to(7100.0)
    assert not bench.machine.is_over
    bench.run_to(7210.0)
    assert bench.machine.value is not None
    assert bench.machine.value.reason == ("its end date, 1970-01-01 02:00 UTC, has passed after 1 of 3 rounds")


def test_a_job_whose_training_is_over_or_that_names_no_date_has_none() -> None:
    assert ends_at_s(job(), value()) == NEVER
    assert over_because(job(end_by_s=1), value(state="exporting", round=3), 1e9) == ""
