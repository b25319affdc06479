import pytest

from agent.drivers.system.ticks import find_next_tick


def test_loops_that_began_at_different_times_wake_up_together():
    assert {find_next_tick(now_s, 1.0) for now_s in (7.0, 7.2, 7.9)} == {8.0}
    assert find_next_tick(7.85, 0.2) == pytest.approx(8.0)


@pytest.mark.parametrize("late_s", [-0.001, 0.0, 0.03])
def test_a_loop_keeps_its_period_if_its_timer_fires_early_or_late(late_s):
    now_s = 100.37
    for _ in range(50):
        now_s = find_next_tick(now_s, 0.2) + late_s
    assert now_s == pytest.approx(110.2 + late_s)
