"""One change for each crossing of a limit, whatever the sensor's noise."""

from random import Random

from agent.logic.hardware.load_shedding import POWER_REST_S, UNKNOWN_S, Throttle, Throttling
from agent.logic.hardware.machine_type_profiles import ThermalSection

HOT = ThermalSection(zones=("*",), warn_c=80, throttle_c=88, stop_c=95, hysteresis_c=6)


def steps(throttle, readings):
    return [throttle.now.step for at, value in enumerate(readings) if throttle.measured(value, None, float(at))]


def test_each_limit_takes_away_more_and_gives_it_back_well_below():
    rising_and_falling = [70, 80, 87.9, 88, 95, 89.1, 89, 82.1, 82, 74.1, 74]
    assert steps(Throttle(HOT, 0), rising_and_falling) == [1, 2, 3, 2, 1, 0]


def test_a_jump_is_one_change():
    assert steps(Throttle(HOT, 0), [40, 96, 40]) == [3, 0]


def test_noise_around_a_limit_changes_nothing_more():
    rng = Random(1)
    noisy = [88 + rng.uniform(-2.9, 2.9) for _ in range(10_000)]
    assert steps(Throttle(HOT, 0), [70, 85, *noisy]) == [1, 2]


def test_a_sensor_that_is_gone_limits_nothing_after_a_while():
    throttle = Throttle(HOT, 0)
    assert throttle.measured(96, None, 0.0)
    assert not throttle.measured(None, None, UNKNOWN_S)
    assert throttle.measured(None, None, UNKNOWN_S + 1)
    assert throttle.now == Throttling()


def test_the_power_budget_gives_work_back_one_step_after_the_other():
    throttle = Throttle(None, 100.0)
    found = [
        (at, throttle.now.step)
        for at in range(int(5 * POWER_REST_S))
        if throttle.measured(None, 101.0 if at < 5 else 50.0, float(at))
    ]
    assert found == [(0, 3), (65, 2), (125, 1), (185, 0)]


def test_the_higher_step_counts_and_says_why():
    throttle = Throttle(HOT, 100.0)
    assert throttle.measured(81, 96.0, 0.0)
    why = "the machine draws too much power: 96 W (the limit is 95 W)"
    assert throttle.now == Throttling(2, why)
    assert throttle.measured(96, 96.0, 1.0)
    assert throttle.now == Throttling(3, "the machine is too hot: 96 °C (the limit is 95 °C)")


def test_the_reason_has_the_latest_reading():
    throttle = Throttle(HOT, 100.0)
    assert throttle.measured(81, 50.0, 0.0)
    assert not throttle.measured(86, 50.0, 1.0)
    assert throttle.now.reason == "the machine is too hot: 86 °C (the limit is 80 °C)"
    assert not throttle.measured(73, 91.0, 2.0)
    assert throttle.now.reason == "the machine draws too much power: 91 W (the limit is 90 W)"


def test_below_the_limit_the_reason_says_what_is_waited_for():
    heat, power = Throttle(HOT, 0.0), Throttle(None, 100.0)
    for now, (celsius, watts) in enumerate([(81, 101.0), (79, 40.0)]):
        heat.measured(celsius, None, now)
        power.measured(None, watts, now)
    assert heat.now.reason == "the machine was too hot: 79 °C now (it reached 80 °C and has to fall to 74 °C)"
    assert power.now.reason == (
        "the machine drew too much power: 40 W now (it reached 100 W and has to stay at 90 W or less for 60 s)"
    )


def test_without_limits_nothing_is_given_up():
    throttle = Throttle(None, 0.0)
    assert not throttle.is_limited
    assert not throttle.measured(200.0, 1e5, 0.0)
