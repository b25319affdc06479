from itertools import pairwise

from agent.logic.hardware.free_power import RISE, UNKNOWN_S, FreePower


def test_without_a_supply_or_a_reading_nothing_is_known() -> None:
    assert not FreePower(0.0).drawn(10.0, 0.0)
    free = FreePower(100.0)
    assert not free.drawn(None, 0.0)
    assert free.drawn(30.0, 1.0)
    assert free.free_w == 70.0
    assert not free.drawn(None, 1.0 + UNKNOWN_S)
    assert free.drawn(None, 2.0 + UNKNOWN_S)
    assert free.free_w is None


def test_what_is_free_falls_at_once_and_rises_to_the_least_of_a_minute() -> None:
    free = FreePower(100.0)
    free.drawn(50.0, 0.0)
    assert not free.drawn(54.0, 1.0), "a step too small to tell"
    assert free.drawn(80.0, 2.0)
    assert free.free_w == 20.0
    assert not free.drawn(10.0, 3.0)
    assert not free.drawn(40.0, 4.0)
    assert not free.drawn(20.0, 3.0 + RISE.first_s - 1)
    assert free.drawn(20.0, 3.0 + RISE.first_s)
    assert free.free_w == 60.0
    assert free.drawn(500.0, 4.0 + RISE.first_s)
    assert free.free_w == 0.0


def test_a_load_that_comes_and_goes_with_what_it_frees_is_let_in_ever_more_rarely() -> None:
    free, now, rises = FreePower(100.0), 0.0, []
    free.drawn(80.0, now)
    while now < 4 * 3600:
        now += 5.0
        is_on = free.free_w is not None and free.free_w >= 50.0
        before = free.free_w
        if free.drawn(90.0 if is_on else 30.0, now) and before is not None and free.free_w > before:  # type: ignore[operator]
            rises.append(now)
    gaps = [later - earlier for earlier, later in pairwise(rises)]
    assert len(rises) < 12
    assert gaps == sorted(gaps)
    assert gaps[-1] >= 3600.0
