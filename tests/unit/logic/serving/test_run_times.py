"""A model's run times allow for the size of requests, ignore outliers, follow changes and age."""

import pytest

from agent.logic.serving.run_times import FORGET_S, RunTimes, size_class

SHORT, LONG = size_class(4), size_class(4000)


def after(*runs):
    times = RunTimes(10_000)
    for size, run_us in (*[(SHORT, 20_000)] * 5, *runs):
        times.add(size, run_us, 0.0, is_alone=True)
    return times


@pytest.mark.parametrize("size", [SHORT, LONG])
def test_one_long_run_does_not_make_the_site_look_slow(size):
    assert after((size, 20_000_000)).announced_us(0.0, is_idle=True) < 22_000


def test_sizes_between_measured_ones_are_interpolated():
    assert after((LONG, 20_000_000)).expected_us(size_class(400))[0] == pytest.approx(2_000_000, rel=0.3)
    assert after((LONG, 20_000)).expected_us(size_class(400))[0] == 20_000


def test_a_slow_spell_counts_for_all_sizes_and_ends_with_time_or_one_quick_run():
    times = after((LONG, 100_000), *[(SHORT, 600_000)] * 3)
    assert times.announced_us(1.0, is_idle=True) > 500_000
    assert times.typical_us[LONG] > 2_000_000
    assert times.announced_us(FORGET_S, is_idle=True) == 20_000
    times.add(SHORT, 20_000, 10.0, is_alone=True)
    assert times.typical_us == pytest.approx({SHORT: 20_000, LONG: 100_000}, rel=0.15)


def test_the_description_of_binary_inputs_does_not_count():
    assert size_class(204, "200") == SHORT
    assert {size_class(4000, header) for header in ("4000", "x", "-5", "9" * 5000)} == {LONG}
