"""How long a frozen sensor is remembered."""

import pytest

from agent.streams.frozen_sensors import DAY_S, FrozenSensors
from agent.workers.streams.person_search import PersonSearch

FREEZING = [4.1, 4.2] * 20 + [4.3] * 31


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
