"""Run times of a language model follow from measured times for each token."""

import pytest

from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.logic.serving.token_cost import TokenMeter, TokenTimes, assumed_times


def ran(prompt: int, answer: int, times: TokenTimes) -> RunStats:
    prompt_us = round(prompt * times.prompt_us)
    run_us = prompt_us + round((answer - 1) * times.answer_us)
    return RunStats(run_us=run_us, prompt_tokens=prompt, prompt_us=prompt_us, answer_tokens=answer)


def test_a_long_prompt_and_a_long_answer_cost_what_they_take() -> None:
    times = TokenTimes(1000, 5000)
    assert times.run_us(10, 2) == 20_000
    assert times.run_us() == 256 * 1000 + 128 * 5000
    assert assumed_times(times.run_us()).run_us() == times.run_us()


def test_both_times_and_the_length_of_answers_are_measured() -> None:
    meter, times = TokenMeter(1_000_000), TokenTimes(1000, 16_000)
    for prompt, answer in ((100, 20), (1, 1), (2000, 300)):
        meter.add(ran(prompt, answer, times), together=3)
    assert tuple(meter.times(3)) == pytest.approx(tuple(times), rel=0.01)
    assert 20 < meter.answer_tokens < 300
    # A few new tokens of a known prompt wait for others' turns, which says little about the time for each.
    meter.add(RunStats(run_us=90_000, prompt_tokens=3, prompt_us=90_000), together=3)
    assert meter.times(3).prompt_us < 1.1 * times.prompt_us


def test_requests_that_run_together_take_longer_also_before_there_were_any() -> None:
    meter, alone, shared = TokenMeter(1), TokenTimes(10, 40), TokenTimes(20, 80)
    meter.add(ran(1000, 1000, alone))
    assert tuple(meter.times(5)) == pytest.approx((30, 120), rel=0.01)
    for _ in range(50):
        meter.add(ran(10, 10, shared), together=3)
    assert tuple(meter.times()) == pytest.approx(tuple(alone), rel=0.01)
    assert tuple(meter.times(3)) == pytest.approx(tuple(shared), rel=0.01)
    assert tuple(meter.times(5)) == pytest.approx((30, 120), rel=0.01)


def test_an_idle_site_forgets_that_it_was_slow_but_not_that_it_is_fast() -> None:
    meter, slow, fast = (TokenMeter(assumed_run_us := 768_000), TokenTimes(5000, 20_000), TokenTimes(500, 2000))
    first = assumed_times(assumed_run_us)
    meter.add(ran(1000, 1000, slow))
    assert tuple(meter.times()) == pytest.approx(tuple(slow), rel=0.01)
    assert tuple(meter.times(idle_s=3600)) == pytest.approx(tuple(first), rel=0.01)
    for _ in range(50):
        meter.add(ran(1000, 1000, fast))
    assert tuple(meter.times(idle_s=3600)) == pytest.approx(tuple(fast), rel=0.01)


def test_a_run_without_a_time_for_its_prompt_teaches_nothing() -> None:
    meter = TokenMeter(1_000_000)
    before = meter.times(), meter.answer_tokens
    meter.add(RunStats(run_us=9_000_000, prompt_tokens=300, answer_tokens=2))
    assert (meter.times(), meter.answer_tokens) == before


@pytest.mark.parametrize(("slow_runs", "expected"), [(3, (500, 2000)), (40, (50_000, 200_000))])
def test_a_stall_is_forgotten_but_lasting_slowness_is_not(slow_runs, expected) -> None:
    meter = TokenMeter(1_000_000)
    for times in [TokenTimes(500, 2000)] * 5 + [TokenTimes(50_000, 200_000)] * slow_runs:
        meter.add(ran(100, 100, times))
    meter.forget_stall()
    assert tuple(meter.times()) == pytest.approx(expected, rel=0.01)


def test_a_few_short_answers_after_a_full_batch_do_not_inherit_its_slowness() -> None:
    meter, alone, full = TokenMeter(1, slowing=0.05), TokenTimes(100, 10_000), TokenTimes(400, 40_000)
    meter.add(ran(1000, 1000, alone))
    for _ in range(20):
        meter.add(ran(4000, 4000, full), together=256)
    for _ in range(15):
        meter.add(ran(6, 6, alone), together=2)
    assert tuple(meter.times(256)) == pytest.approx(tuple(full), rel=0.1)
    assert tuple(meter.times(2)) == pytest.approx(tuple(alone), rel=0.1)


def test_the_slowness_of_two_requests_is_not_multiplied_for_a_full_batch() -> None:
    measured, unmeasured = TokenMeter(1, slowing=0.05), TokenMeter(1, slowing=0.05)
    for meter in (measured, unmeasured):
        meter.add(ran(1000, 1000, TokenTimes(100, 10_000)))
    pair = TokenTimes(190, 19_000)
    measured.add(ran(100, 100, pair), together=2)
    assert tuple(measured.times(2)) == pytest.approx(tuple(pair), rel=0.01)
    assert tuple(measured.times(256)) == pytest.approx(tuple(unmeasured.times(256)), rel=0.1)
