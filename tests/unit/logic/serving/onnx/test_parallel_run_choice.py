"""Several threads are used for a run only while that is measured to be faster."""

import pytest

from agent.logic.serving.onnx.parallel_run_choice import ParallelChoice

SMALL, LARGE = 1000, 1_000_000


def measured() -> ParallelChoice:
    choice = ParallelChoice()
    choice.record_single(SMALL, 300)
    choice.record_single(LARGE, 100_000)
    return choice


def test_only_sizes_that_took_long_on_one_thread_get_several() -> None:
    sizes = (0, SMALL, 30_000, LARGE - 100_000, LARGE)
    assert [size for size in sizes if measured().is_worthwhile(size, 0.0)] == [900_000, LARGE]


def test_several_threads_stay_while_they_are_faster_even_after_one_slow_run() -> None:
    choice = measured()
    for run_us in (150_000, *[60_000] * 50, 150_000):
        assert choice.record_parallel(LARGE, run_us, 0.0) == 100_000
        assert choice.is_worthwhile(LARGE, 0.0)


@pytest.mark.parametrize(("run_us", "pause_s"), [(100_000, 5), (900_000, 10)])
def test_several_threads_that_gain_nothing_pause_and_are_tried_again(run_us, pause_s) -> None:
    choice, runs = measured(), 0
    choice.record_parallel(LARGE, 300_000, 0.0)  # the first pause, which is short
    while choice.is_worthwhile(LARGE, 5.0) and runs < 100:
        choice.record_parallel(LARGE, run_us, 5.0)
        runs += 1
    assert runs < 10
    assert not choice.is_worthwhile(LARGE, 4.0 + pause_s)
    assert choice.is_worthwhile(LARGE, 5.0 + pause_s)


def test_a_passing_disturbance_causes_only_a_short_pause() -> None:
    choice = measured()
    for now in (0.0, 60.0):
        choice.record_parallel(LARGE, 300_000, now)
        assert not choice.is_worthwhile(LARGE, now + 1)
        assert choice.is_worthwhile(LARGE, now + 2)
        for _ in range(20):
            choice.record_parallel(LARGE, 60_000, now + 2)


def test_a_time_that_was_measured_too_long_is_corrected() -> None:
    choice, runs = measured().copy(), 0
    while choice.is_worthwhile(LARGE, 0.0) and runs < 10_000:
        choice.record_parallel(LARGE, 1000, 0.0)
        runs += 1
    assert 200 < runs < 10_000
    choice.record_single(LARGE, 1500)
    assert not choice.is_worthwhile(LARGE, 0.0)


def test_a_model_without_input_bytes_is_measured_too() -> None:
    choice = ParallelChoice()
    choice.record_single(0, 100_000)
    assert choice.is_worthwhile(0, 0.0)
    assert choice.record_parallel(0, 50_000, 0.0) == 100_000
