"""Which fields count as frozen, and how long that is remembered."""

import math
from itertools import accumulate
from random import Random

import pytest

from agent.features.streams.logic.frozen_sensors import DAY_S, FrozenSensors
from agent.features.streams.workers.person_search import PersonSearch

FREEZING = [4.1, 4.6, 4.2, 4.7, 4.0, 4.5] * 7 + [4.3] * 31


def frozen(device="pump", field="bar"):
    sensors = FrozenSensors()
    for value in FREEZING:
        sensors.read(device, {field: value}, 0)
    assert sensors.take_changes(is_complete=False)[device]
    return sensors


def test_a_field_that_comes_only_with_every_sixtieth_reading_is_watched():
    sensors = FrozenSensors()
    for minute, value in enumerate(FREEZING):
        for second in range(60):
            sensors.read("pump", {"shake": second} | ({} if second else {"bar": value}), 60 * minute + second)
    assert sensors.fields("pump") == ["bar"]


def test_a_field_that_is_no_longer_sent_stops_being_frozen_after_a_day():
    sensors = frozen()
    sensors.read("pump", {"amps": 1}, DAY_S)
    assert sensors.fields("pump") == ["bar"]
    sensors.read("pump", {"amps": 1}, DAY_S + 1)
    assert (sensors.fields("pump"), sensors.take_changes(is_complete=False)) == ([], {"pump": None})


def test_the_name_of_a_silent_device_is_deleted_after_a_week_also_across_a_restart():
    sensors = FrozenSensors()
    sensors.restore(frozen().take_changes(is_complete=True)["pump"])
    sensors.expire(7 * DAY_S)
    assert sensors.fields("pump") == ["bar"]
    sensors.expire(8 * DAY_S)
    assert sensors.take_changes(is_complete=False) == {"pump": None}


@pytest.mark.parametrize(
    ("device", "field", "person", "is_erased"),
    [
        ("ward/3", "pulse_lovelace", "Lovelace", True),
        ("badge/4711", "pulse", "4711", True),
        ("ward/3", "pulse", "Lovelace", False),
    ],
)
def test_an_erasure_drops_a_device_if_its_name_or_a_field_may_be_the_persons(device, field, person, is_erased):
    sensors = frozen(device, field)
    sensors.forget(PersonSearch([person], "who", {}).names_person)
    assert (sensors.take_changes(is_complete=True) == {device: None}) == is_erased


def verdicts(values, sensors=None):
    """Return whether the field is frozen after each value, and after 40 repeats of the last."""
    sensors, found = sensors or FrozenSensors(), []
    for value in [*values, *values[-1:] * 40]:
        sensors.read("pump", {"bar": value}, 0)
        found.append(bool(sensors.fields("pump")))
    return found


def wave(count, random, noise=0.05):
    return [round(50 + 20 * math.sin(step / 8) + random.gauss(0, noise), 2) for step in range(count)]


def flow(count, rate, random):
    return [rate * random.uniform(0.9, 1.1) for _ in range(count)]


HEALTHY = {
    "switch": lambda _: [0, 0, 1, 1] * 12,
    "selector": lambda random: random.choices([1, 2, 3], k=60),
    "five stages": lambda random: random.choices([1, 2, 3, 4, 5], k=60),
    "last digit": lambda random: random.choices([12.0, 12.1], k=60),
    "last digit after a ramp": lambda _: [*range(12), *[12.0, 12.1] * 10],
    "counter": lambda random: [*accumulate(random.choices(range(1, 9), k=60))],
    "counter that is reset": lambda random: [*accumulate(flow(60, 5, random)), 1],
    "ramps and a new set point": lambda random: [*range(40), *range(40, random.randrange(15, 35), -1), 70],
    "tank that rests": lambda random: wave(random.randrange(40, 140), random),
    "tank that is refilled": lambda random: [*accumulate([*flow(40, 2, random), *flow(15, -1, random), 30])],
}


@pytest.mark.parametrize("kind", HEALTHY)
def test_a_healthy_field_that_comes_to_rest_is_not_frozen(kind):
    assert not any(any(verdicts(HEALTHY[kind](Random(seed)))) for seed in range(20))


def test_a_smooth_field_that_jumps_to_one_value_is_frozen_until_it_changes_also_after_a_restart():
    sensors, restarted = FrozenSensors(), FrozenSensors()
    assert verdicts([*wave(100, Random(1)), 41.7], sensors) == [False] * 130 + [True] * 11
    restarted.restore(sensors.take_changes(is_complete=True)["pump"])
    assert all(verdicts([41.7], restarted))
    assert not any(verdicts([42.0], restarted))


def test_a_switch_that_was_stored_as_frozen_is_normal_from_its_next_change():
    sensors = FrozenSensors()
    sensors.restore(b'["pump", {"bar": true}, 0]')
    assert not any(verdicts([1] + [0, 1] * 20, sensors)[1:])
