"""What a stream remembers of its devices."""

import pytest

from agent.features.streams.logic.device_alarms import OTHER_CLASS, AlarmRule
from agent.features.streams.logic.device_watch import READINGS_MAX, DeviceWatch
from agent.features.streams.logic.events import event_machine
from agent.logic.serving.model_answers import Result
from agent.wire.documents.stream import Stream


def watch_of(**keys):
    return DeviceWatch(Stream("stream", "s", "rooms", "m:1", **keys), unplotted=["time"])


def changes(watch, device="a"):
    return [*answers.changes] if (answers := watch.answers(device)) else []


def events_of(stream, labels):
    machine = event_machine(stream.events, classes=stream.classes)
    steps = ((at, machine.step(Result(label=label, value=label), at, key="a")) for at, label in enumerate(labels))
    return [event | {"model": "m", "topic": "t", "device": "a", "at": at} for at, events in steps for event in events]


def test_only_the_numbers_of_the_latest_readings_are_kept():
    watch = watch_of()
    for at in range(READINGS_MAX + 5):
        watch.read("a", at, {"time": at, "air": "3.5", "door": "ON", "name": "Ada", "amps": None})
    assert watch.readings("a") == [(at, {"air": 3.5, "door": 1}) for at in range(5, READINGS_MAX + 5)]


def test_many_devices_get_fewer_readings_each_and_none_is_dropped():
    watch = watch_of()
    for at in range(12):
        for device in range(3000):
            watch.read(str(device), at, {"air": 3})
    assert {len(watch.readings(str(device))) for device in range(3000)} == {9}


def test_an_unsure_answer_ends_no_alarm():
    watch = watch_of(score_min=0.8)
    for at, (label, confidence) in enumerate([("hot", 0.9), ("ok", 0.6), ("hot", 0.9), ("ok", 0.9)]):
        watch.answered("a", at, Result(label=label, confidence=confidence), 0)
    assert changes(watch) == [(0, "hot"), (3, "ok")]


@pytest.mark.parametrize(("value", "is_alarm"), [(True, True), (False, False), (0, False), (2, True), (0.7, None)])
def test_truth_values_and_whole_numbers_are_classes(value, is_alarm):
    watch = watch_of()
    watch.answered("a", 0, Result(value=value), 0)
    ((_, name),) = changes(watch)
    assert (name and AlarmRule(("0",)).is_alarm(name)) is is_alarm


@pytest.mark.parametrize(
    ("keys", "restored"),
    [
        ({"events": "all"}, [(0, "ok"), (1, "hot"), (3, "ok")]),
        ({"events": "changes"}, [(0, "ok"), (1, "hot"), (3, "ok")]),
        ({"events": "changes", "classes": ("hot",)}, [(0, OTHER_CLASS), (1, "hot"), (3, OTHER_CLASS)]),
        ({"events": "all", "classes": ("hot",)}, []),
    ],
)
def test_events_restore_the_answers_unless_they_leave_out_the_ends_of_alarms(keys, restored):
    watch = watch_of(**keys)
    watch.restore(events_of(watch.stream, ["ok", "hot", "hot", "ok"]))
    assert changes(watch) == restored


def test_restored_events_do_not_replace_a_newer_answer_or_come_from_another_model():
    watch = watch_of()
    watch.answered("a", 9, Result(label="hot"), 0)
    watch.restore([*events_of(watch.stream, ["ok"]), {"model": "old", "topic": "b", "at": 1, "answer": "hot"}])
    assert (changes(watch), changes(watch, "b")) == ([(0, "ok"), (9, "hot")], [])


def test_an_erasure_drops_all_readings_but_not_the_alarms_of_others():
    watch = watch_of()
    for device in ("ada", "pump"):
        watch.read(device, 0, {"patient": 7})
        watch.answered(device, 0, Result(label="hot"), 0)
    watch.forget(lambda event: event["device"] == "ada")
    assert (watch.readings("ada"), watch.readings("pump")) == ([], [])
    assert (changes(watch, "ada"), changes(watch, "pump")) == ([], [(0, "hot")])


def test_late_alarms_among_forgotten_readings_make_one_period():
    watch = watch_of()
    watch.answered("a", 0, Result(label="ok"), 0)
    watch.read("a", 9000, {"air": 3})
    for at in (10, 20):
        watch.answered_late("a", at, Result(label="hot"), at + 600)
    assert changes(watch) == [(0, "ok"), (10, "hot"), (620, "ok")]
