"""The states of devices, with a run whose source and answers the test supplies."""

from dataclasses import replace
from random import Random

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.device_states import DEVICES_SHOWN, DeviceStates
from agent.features.streams.workers.sources.source import Reading, Source
from agent.features.streams.workers.stream_run import StreamRun
from agent.foundation.errors import UsageError
from agent.logic.serving.model_answers import Result
from agent.logic.serving.python_function_signature import read_signature
from agent.wire.documents.stream import Stream

STREAM = Stream("stream", "s", "rooms", "m")


class Rooms:
    def __init__(self, normal=("ok",), **keys):
        self.part = SourceSection(**keys)
        self.run = StreamRun(STREAM, self.part, self.part.spec("rooms"), None, None)
        self.run.source = Source(self.run.spec)
        self.run.source.is_queued = True
        self.run.configure(STREAM, self.part, 1.0)
        self.states = DeviceStates(self.run, None)
        self.states.configure(STREAM, self.part, normal)

    def answer(self, device, label, ago_s=0):
        self.run.devices.heard(device, monotonic_s() - ago_s)
        self.run.watch.answered(device, 0, Result(label=label), monotonic_s() - ago_s)

    def listed(self, find=""):
        return [(row["device"], row["state"]) for row in self.states.listing(find)["devices"]]


def test_a_silent_device_is_not_normal_and_keeps_its_alarm():
    rooms = Rooms()
    for device, label, ago_s in (("a", "ok", 0), ("b", "ok", 700), ("c", "hot", 700)):
        rooms.answer(device, label, ago_s)
    assert rooms.listed() == [("c", "alarm"), ("b", "silent"), ("a", "normal")]


@pytest.mark.parametrize(("normal", "rate_share"), [((), 1.0), (("ok",), 0.0)])
def test_no_device_is_normal_without_normal_answers_or_while_the_stream_pauses(normal, rate_share):
    rooms = Rooms(normal)
    rooms.answer("a", "ok")
    rooms.run.configure(STREAM, rooms.part, rate_share)
    assert rooms.listed() == [("a", "unknown")]


def test_no_device_stays_normal_when_no_reading_fits_the_model():
    def answer(air: float, amps: float) -> str: ...

    rooms = Rooms()
    rooms.answer("a", "ok")
    reading = Reading({"x": 1}, "a", 0, monotonic_s())
    with pytest.raises(UsageError):
        rooms.run.sensors.add(read_signature(answer, "m", "1").signature, reading, reading.arrived_at)
    assert rooms.listed() == [("a", "unknown")]


def noise(count, spread=1.0, digits=2):
    random = Random(1)
    return [round(random.gauss(4, spread), digits) for _ in range(count)]


@pytest.mark.parametrize(
    ("values", "frozen"),
    [
        pytest.param(noise(40) + [4.13] * 31, ["bar"], id="frozen"),
        pytest.param(noise(40) + [4.13] * 600, ["bar"], id="for longer than the curve"),
        pytest.param(noise(40) + [4.13] * 31 + [4.2], [], id="repaired"),
        pytest.param(noise(40) + [0] * 100, [], id="switched off"),
        pytest.param([*range(50)] + [50] * 100, [], id="a ramp to a set point"),
        pytest.param([value for value in noise(40) for _ in range(40)], [], id="slower than the other fields"),
        pytest.param(noise(2000, spread=0.2, digits=0) + [4] * 40, [], id="coarse"),
    ],
)
def test_a_sensor_is_frozen_if_it_wavered_and_now_repeats_one_value(values, frozen):
    rooms = Rooms()
    for at, value in enumerate(values):
        rooms.run.watch_reading(Reading({"bar": value, "count": at}, "a", at, monotonic_s()))
    rooms.answer("a", "ok")
    (row,) = rooms.states.listing()["devices"]
    assert (row["frozen"], row["state"]) == (frozen, "sensor_fault" if frozen else "normal")


def test_a_frozen_sensor_stays_so_when_the_readings_are_forgotten():
    rooms = Rooms()

    def frozen_after(*readings):
        for values in readings:
            rooms.run.watch_reading(Reading(values, "a", 0, monotonic_s()))
        return rooms.run.source.frozen_sensors.fields("a")

    assert frozen_after(*({"bar": value} for value in noise(40) + [4.13] * 31)) == ["bar"]
    rooms.run.forget_readings()
    assert frozen_after({"bar": 4.13}, {"amps": 1}) == ["bar"]


def test_a_device_that_is_not_expected_can_raise_an_alarm():
    rooms = Rooms(expected_devices=("a",))
    rooms.answer("b", "hot")
    assert rooms.listed() == [("b", "alarm"), ("a", "unknown")]


def test_the_revision_tells_when_another_device_has_the_alarm():
    rooms = Rooms()
    rooms.answer("a", "hot")
    rooms.answer("b", "ok")
    before = rooms.states.counts()
    assert rooms.states.counts() == before
    rooms.answer("a", "ok")
    rooms.answer("b", "hot")
    assert rooms.states.counts() == replace(before, revision=before.revision + 1)


def test_a_search_finds_a_device_beyond_the_list():
    rooms = Rooms()
    for number in range(100, 200):
        rooms.answer(f"Room-{number}", "ok")
    assert (len(rooms.listed()), rooms.states.listing()["matching"]) == (DEVICES_SHOWN, 100)
    assert rooms.listed("room-199") == [("Room-199", "normal")]


def test_another_residency_empties_the_memory():
    rooms = Rooms(residency=("DE",))
    rooms.run.watch.read("a", 0, {"air": 3})
    rooms.answer("a", "hot")
    rooms.states.configure(STREAM, SourceSection(), ("ok",))
    details = rooms.states.details("a")
    assert (details["recent"], details["changes"]) == ([], [])
