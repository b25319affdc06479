"""Streams of readings across restarts and failures, with Debian's mosquitto and a model that the test controls."""

import asyncio
import contextlib
import json
import shutil
from dataclasses import replace
from functools import cache, partial

import pytest
from paho.mqtt.enums import MQTTProtocolVersion

from agent.drivers.processes.gateway_client import Answer
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.drivers.inbox_store import InboxStore, keep_only_readings
from agent.features.streams.drivers.mqtt_client import Broker, Closed, MqttSession
from agent.features.streams.logic import inbox, late_answers, retries
from agent.features.streams.logic.liveness import Devices
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers import inboxes, stream_run
from agent.features.streams.workers.inboxes import Inboxes, Readers
from agent.features.streams.workers.person_search import PersonSearch
from agent.features.streams.workers.sources import inbox_reader, subscription
from agent.features.streams.workers.stream_model import InputRejected
from agent.foundation.backoff import Backoff
from agent.foundation.errors import NotFound, StoreFault
from agent.logic.serving.model_answers import Result
from agent.logic.serving.python_function_signature import read_signature
from agent.wire.documents.stream import Stream
from tests.mosquitto import Mosquitto
from tests.unit import virtual_time

pytestmark = pytest.mark.process
until = partial(virtual_time.until, limit_s=120)
BEGIN = 1.7e9
TIMED = {"time": "at", "fields": {"state": "state"}, "device": "topic[1]"}


def timed(*states, since=0):
    return [{"at": BEGIN + second, "state": state} for second, state in enumerate(states, since)]


@cache
def signature(name, version):
    def answer(readings: list) -> int: ...

    def misfit(readings: list, unit: str) -> int: ...

    return read_signature(misfit if version == "misfit" else answer, name, version).signature


class Plant:
    """A site's streams. Each model answers with the values of its window, unless it is missing or fails."""

    def __init__(self, folder, broker):
        self.path, self.broker = folder / "inbox.db", broker
        self.events, self.runs, self.inboxes = [], {}, None
        self.restored_s = 0.0
        self.missing, self.version, self.fails = set(), "1", lambda _: False

    async def add(self, stream, _sink, events, _label):
        self.events += [event | {"stream": stream} for event in events]

    def answers(self, stream="s"):
        return [event["answer"] for event in self.events if event["stream"] == stream]

    def changes(self, device="1"):
        """Return the answers as the device's page has them, with the seconds since ``BEGIN``."""
        return [(at - BEGIN, name) for at, name in self.runs["s"].watch.answers(device).changes]

    def problems(self, stream="s"):
        return {
            problem.code: f"{problem.evidence}; {problem.private}" for problem in self.runs[stream].status().problems
        }

    async def publish(self, *values, topic="pumps/1", options=()):
        await asyncio.to_thread(self.broker.publish, topic, *map(json.dumps, values), options=options)

    async def answered(self, count, stream="s"):
        await until(lambda: len(self.answers(stream)) >= count)
        return self.answers(stream)

    def has_session(self, client_id):
        with contextlib.closing(
            MqttSession(Broker(self.broker.url(""), client_id=client_id, is_persistent=True))
        ) as probe:
            return probe.is_resumed

    @contextlib.asynccontextmanager
    async def running(self, streams=("s",), *, source="pumps", topic="pumps/+", part=None, is_awaited=True, **keys):
        part = SourceSection(self.broker.url(topic), **part or {})
        self.inboxes = Inboxes(self.path)
        await self.inboxes.load()
        windows = dict.fromkeys(streams, keys.get("window", 1))
        devices = Devices(part.spec(source).silent_after_s, (), monotonic_s())
        readers = Readers(part.spec(source), part.residency, windows, devices)
        self.inboxes.follow({source: readers} if streams else {}, self.restored_s)
        tasks = [asyncio.create_task(self.inboxes.run())]
        for name in streams:
            stream = Stream("stream", name, source, name, **{"events": "all"} | keys)
            run = self.runs[name] = stream_run.StreamRun(stream, part, part.spec(source), self, self)
            run.devices = devices
            run.intake_of = partial(self.inboxes.intake_of, source, name)
            run.configure(stream, part, 1.0)
            tasks.append(asyncio.create_task(run.run()))
        try:
            if streams and is_awaited:
                await until(lambda: self.inboxes.intake_of(source, "")[0]._is_subscribed)
            yield
        finally:
            for task in reversed(tasks):
                task.cancel()
                await asyncio.wait([task])
            for intake in self.inboxes._intakes.values():
                await intake.close()


class Model(stream_run.StreamModel):
    async def signature(self, _caller):
        if self.name in self._client.missing:
            raise NotFound("it is not loaded yet")
        return signature(self.name, self._client.version)

    async def ask(self, caller, request_for):
        rows = json.loads(request_for(await self.signature(caller)).parts[0][4:])  # behind its length
        values = [value for row in rows for value in row.values()]
        if self._client.fails(values):
            raise InputRejected("division by zero")
        return Result(value=values if values[1:] else values[0]), Answer(b"", None, self._client.version, "", "", 0)


@pytest.fixture
def plant(tmp_path, monkeypatch, request):
    monkeypatch.setattr(stream_run, "StreamModel", Model)
    monkeypatch.setattr(stream_run, "VERSION_EVERY_S", 0.05)
    monkeypatch.setattr(stream_run, "RETRY_S", 0.05)
    monkeypatch.setattr(stream_run, "QUIET_S", 0.05)
    monkeypatch.setattr(late_answers, "QUIET_S", 0.05)
    monkeypatch.setattr(inbox_reader, "RETRIES_EVERY_S", 0.05)
    monkeypatch.setattr(inboxes, "SAVE_EVERY_S", 0.3)
    monkeypatch.setattr(subscription, "BACKLOG_S_MIN", 0.0)
    with Mosquitto(tmp_path, **getattr(request, "param", {})) as broker:
        yield Plant(tmp_path, broker)


@pytest.fixture(params=["5", "3.1.1"])
def protocol(request, monkeypatch):
    connect = MqttSession._connect

    def refuse_5(session, version):
        if version == MQTTProtocolVersion.MQTTv5:
            raise Closed("the broker is old")
        connect(session, version)

    if request.param != "5":
        monkeypatch.setattr(MqttSession, "_connect", refuse_5)


async def forget(plant, person, **conditions):
    search = PersonSearch([person], "who", conditions)
    await plant.inboxes.forget(search.meets, search.names_person)
    return search


@pytest.mark.usefixtures("protocol")
async def test_two_streams_get_what_was_published_during_a_restart_although_one_model_is_not_loaded(plant):
    async with plant.running(["s", "late"]):
        await plant.publish(0)
        await plant.answered(1)
        await plant.answered(1, "late")
    stopped_at = wall_s()
    await plant.publish(*range(1, 200))
    plant.missing = {"late"}
    async with plant.running(["s", "late"]):
        await plant.publish(200)
        assert await plant.answered(201) == [*range(201)]
        assert (plant.runs["s"].status().state, plant.problems()) == ("running", {})
    plant.missing = set()
    plant.broker.stop()
    async with plant.running(["s", "late"], is_awaited=False):
        assert await plant.answered(201, "late") == [*range(201)]
    for stream in ("s", "late"):
        first, *waited, last = (event for event in plant.events if event["stream"] == stream)
        assert ("earliest_at" in first, "earliest_at" in last) == (False, False)
        assert all(event["earliest_at"] <= stopped_at < event["at"] for event in waited)


async def test_no_reading_of_a_large_backlog_is_skipped(plant):
    async with plant.running(every=4000):
        pass
    await plant.publish(*range(12_001))
    async with plant.running(every=4000):
        assert await plant.answered(4) == [0, 4000, 8000, 12_000]
        assert "stream-gap" not in plant.problems()


async def test_a_backlog_keeps_its_devices_times_its_windows_and_a_value_that_is_sent_on_change(plant):
    fields = {"bar": "bar", "on": {"topic": "switch/+", "on_change": True}}
    settings = {"part": {"fields": fields, "time": "at", "device": "topic[1]"}, "window": 2}
    async with plant.running(**settings):
        await plant.publish(7, topic="switch/1")
        await plant.publish(*({"bar": bar, "at": 1.7e9 + 60 * bar} for bar in (1, 2)))
        await until(lambda: plant.answers()[-1:] == [[1, 7, 2, 7]])
    plant.events.clear()
    await plant.publish({"bar": 3, "at": 1.7e9 + 180})
    await plant.publish({"bar": 4, "at": 1.7e9 + 240}, options=["--retain"])
    async with plant.running(**settings):
        assert await plant.answered(2) == [[2, 7, 3, 7], [3, 7, 4, 7]]
    assert [(event["at"] - 1.7e9, "earliest_at" in event) for event in plant.events] == [(180, False), (240, False)]


@pytest.mark.usefixtures("protocol")
async def test_messages_that_were_stored_but_not_acknowledged_count_once(plant, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(MqttSession, "acknowledge", lambda *_: None)
        async with plant.running():
            await plant.publish(5, 5, 5)
            await plant.answered(3)
    async with plant.running():
        await plant.publish(5, 6)
        await until(lambda: 6 in plant.answers())
        assert (plant.answers(), plant.problems()) == ([5, 5, 5, 5, 6], {})


async def test_a_message_is_on_disk_before_it_is_acknowledged(plant, monkeypatch, tmp_path):
    acknowledge, copies = MqttSession.acknowledge, []

    def copy_first(session, message):
        for file in tmp_path.glob("inbox.db*"):
            shutil.copy(file, file.with_name(f"killed-{file.name}"))
        copies.append(message)
        acknowledge(session, message)

    monkeypatch.setattr(MqttSession, "acknowledge", copy_first)
    monkeypatch.setattr(inboxes, "SAVE_EVERY_S", 1000)
    plant.missing = {"s"}
    async with plant.running():
        await plant.publish(1)
        await until(lambda: copies)
    plant.path, plant.missing = tmp_path / "killed-inbox.db", set()
    plant.broker.stop()
    async with plant.running(is_awaited=False):
        assert await plant.answered(1) == [1]


async def test_a_session_that_the_broker_has_lost_is_a_gap_also_after_another_restart(plant):
    async with plant.running():
        pass
    plant.broker.stop()
    (plant.broker.folder / "mosquitto.db").unlink()
    plant.broker.start()
    for _ in range(2):
        async with plant.running():
            assert "had no session" in plant.problems()["stream-gap"]
            assert plant.runs["s"].status().state == "failing"


@pytest.mark.parametrize(("later_qos", "has_gap"), [("0", True), ("1", False)])
async def test_a_restart_is_a_gap_while_a_device_publishes_with_qos_0(plant, later_qos, has_gap):
    async with plant.running():
        await plant.publish(1, options=["-q", "0"])
        await plant.publish(2, options=["-q", later_qos])
        await plant.answered(2)
        assert plant.problems() == {}
    async with plant.running():
        assert ("QoS 0" in str(plant.problems())) == has_gap
        assert plant.runs["s"].status().state != "failing"


@pytest.mark.parametrize("plant", [{"queued_max": 30}], indirect=True)
@pytest.mark.usefixtures("protocol")
async def test_messages_that_overflow_the_brokers_queue_are_counted(plant):
    async with plant.running():
        pass
    await plant.publish(*range(100))
    async with plant.running():
        await plant.publish(100)
        await until(lambda: 100 in plant.answers())
        assert f"dropped messages; {101 - len(plant.answers())} between" in plant.problems()["stream-gap"]


@pytest.mark.parametrize("plant", [{"queued_max": 1000}], indirect=True)
async def test_a_full_queue_of_the_usual_size_is_reported_before_another_message_comes(plant):
    async with plant.running():
        pass
    await plant.publish(*range(1200))
    async with plant.running():
        assert "may have missed" in plant.problems()["stream-gap"]


async def test_a_stream_without_its_model_loses_the_oldest_readings_and_holds_up_no_other(plant, monkeypatch):
    monkeypatch.setattr(inbox, "WAITING_MAX", 3)
    plant.missing = {"late"}
    async with plant.running(["s", "late"]):
        for number in range(8):
            await plant.publish(number)
            await plant.answered(number + 1)
        skipped = plant.runs["late"].status().skipped
        assert (plant.problems(), "too many have waited" in plant.problems("late")["stream-gap"]) == ({}, True)
        plant.missing = set()
        await until(lambda: 7 in plant.answers("late"))
        assert (plant.answers("late")[-3:], len(plant.answers("late")) + skipped) == ([5, 6, 7], 8)


@pytest.mark.parametrize("part", [{}, {"client_id": "plant"}])
async def test_a_renamed_source_keeps_its_session_and_a_removed_one_leaves_nothing(plant, part):
    async with plant.running(part=part):
        client_id = plant.inboxes.intake_of("pumps", "")[0].inbox.session.login["client_id"]
    await plant.publish(1)
    async with plant.running(source="renamed", part=part):
        assert (await plant.answered(1), plant.problems()) == ([1], {})
    async with plant.running(streams=()):
        await until(lambda: not plant.path.exists())
    assert not plant.has_session(client_id)


async def test_a_changed_topic_ends_the_former_subscription_and_a_changed_id_the_former_session(plant):
    async with plant.running(part={"client_id": "first"}):
        pass
    async with plant.running(part={"client_id": "first"}, topic="fans/+"):
        await plant.publish(1)
        await plant.publish(2, topic="fans/1")
        assert (await plant.answered(1), plant.problems()) == ([2], {})
    async with plant.running(part={"client_id": "second"}, topic="fans/+"):
        await until(lambda: not plant.inboxes._ended)
        assert "stream-gap" in plant.problems()
    assert (plant.has_session("first"), plant.has_session("second")) == (False, True)


async def test_a_damaged_inbox_is_a_gap(plant):
    async with plant.running():
        pass
    plant.path.write_bytes(b"x" * 5000)
    async with plant.running():
        await plant.publish(1)
        assert (await plant.answered(1), "was damaged" in plant.problems()["stream-gap"]) == ([1], True)


@pytest.mark.parametrize("client_id", ["", "pumps-at-plant"])
async def test_the_backlog_of_a_lost_disk_is_a_gap_unless_the_source_has_a_client_id(plant, client_id):
    async with plant.running(part={"client_id": client_id}):
        pass
    await plant.publish(1)
    plant.path, plant.restored_s = plant.path.with_name("new.db"), wall_s()
    async with plant.running(part={"client_id": client_id}):
        await plant.publish(2)
        await until(lambda: 2 in plant.answers())
        has_gap = "was restored" in plant.problems().get("stream-gap", "")
        assert (plant.answers(), has_gap) == (([1, 2], False) if client_id else ([2], True))


async def test_readings_go_on_while_the_disk_refuses_and_are_stored_afterwards(plant, monkeypatch):
    def refuse(*_, **__):
        raise StoreFault("the inbox cannot be used", why="the disk is full")

    monkeypatch.setattr(inboxes, "REWRITE_EVERY_S", 0.0)
    plant.missing = {"late"}
    async with plant.running(["s", "late"]):
        with monkeypatch.context() as patch:
            patch.setattr(InboxStore, "write", refuse)
            await plant.publish(1, 2)
            await plant.answered(2)
            await until(lambda: [problem["code"] for problem in plant.inboxes.problems()] == ["inbox-disk"])
        await until(lambda: not [*plant.inboxes.problems()])
    plant.missing = set()
    async with plant.running(["s", "late"]):
        assert (await plant.answered(2, "late"), plant.answers()) == ([1, 2], [1, 2])


async def test_failed_windows_outlast_a_restart_and_are_answered_by_a_new_version(plant):
    plant.fails = lambda _: plant.version == "1"
    async with plant.running(window=2):
        await plant.publish(1, 2, 3)
        await until(lambda: "2 wait" in plant.problems().get("stream-retry", ""))
    failed_at = wall_s()
    async with plant.running(window=2):
        plant.version = "2"
        assert await plant.answered(2) == [[1, 2], [2, 3]]
        await until(lambda: not plant.problems())
    assert all(event["retried"] and event["at"] < failed_at for event in plant.events)


async def test_readings_that_do_not_fit_a_new_version_wait_for_the_next(plant):
    async with plant.running():
        await plant.publish(1)
        await plant.answered(1)
        plant.version = "misfit"
        await plant.publish(2, 3)
        await until(lambda: "2 wait" in plant.problems().get("stream-retry", ""))
        assert "has no field" in plant.problems()["stream-input"]
        plant.version = "3"
        assert sorted(await plant.answered(3)) == [1, 2, 3]


async def test_a_repair_without_a_new_version_is_found_by_a_probe(plant, monkeypatch):
    monkeypatch.setattr(retries, "PAUSE", Backoff(0.05, retries.PAUSE.max_s))
    monkeypatch.setattr(stream_run, "VERSION_EVERY_S", 1000)
    plant.fails = lambda _: True
    async with plant.running():
        await plant.publish(1, 2)
        await until(lambda: "2 wait" in plant.problems().get("stream-retry", ""))
        plant.fails = lambda _: False
        assert (sorted(await plant.answered(2)), plant.runs["s"].status().failed) == ([1, 2], 2)


async def test_a_late_alarm_is_followed_by_the_devices_present_state(plant):
    plant.fails = lambda values: values == ["warm"] and plant.version == "1"
    async with plant.running(events="changes"):
        await plant.publish("cold", "warm", "cold")
        await until(lambda: plant.runs["s"].status().analysed == 2)
        plant.version = "2"
        assert await plant.answered(3) == ["cold", "warm", "cold"]
    assert ["retried" in event for event in plant.events] == [False, True, False]


async def test_a_buffer_that_follows_a_live_reading_is_answered_once_and_leaves_the_present_state(plant):
    buffer = timed("ok", "hot", "hot", since=1)
    async with plant.running(part=TIMED, events="changes"):
        await plant.publish(*timed("ok"), *timed("ok", since=9), *buffer, *buffer)
        await until(lambda: plant.runs["s"].status().analysed == 5 and plant.events[-1]["at"] == BEGIN + 9)
        assert (plant.answers()[:2], plant.answers()[-1]) == (["ok", "hot"], "ok")
        assert [plant.events[1].get("late"), plant.events[-1].get("late")] == [True, None]
        assert plant.changes() == [(0, "ok"), (2, "hot"), (9, "ok")]
        await until(lambda: plant.runs["s"].status().skipped == 3)
        assert (plant.runs["s"].status().analysed, plant.problems()) == (5, {})


async def test_a_buffer_that_comes_between_live_readings_repeats_no_alarm(plant):
    live, buffer = timed(*["hot"] * 12, since=100), timed(*["ok"] * 8, *["hot"] * 4, since=1)
    async with plant.running(part=TIMED, events="changes"):
        await plant.publish(*timed("ok"), *(reading for pair in zip(live, buffer, strict=True) for reading in pair))
        await until(lambda: plant.runs["s"].status().analysed == 25)
    late = [(event["at"] - BEGIN, event["answer"]) for event in plant.events if "late" in event]
    assert (late, plant.answers()) == ([(1, "ok"), (9, "hot")], ["ok", "hot", "ok", "hot", "hot"])


async def test_a_device_on_whose_newest_readings_the_model_fails_stays_faulty_after_a_restart(plant):
    plant.fails = lambda values: values == ["hot"]
    async with plant.running(part=TIMED):
        await plant.publish(*timed("ok", *["hot"] * 4))
        await plant.publish(*timed(*["hot"] * 4, "ok"), topic="pumps/2")
        await until(lambda: plant.runs["s"].status().analysed == 2)
    async with plant.running(part=TIMED):
        run = plant.runs["s"]
        await until(lambda: run.sensors.failing_devices(monotonic_s()) and not run.source.retries.is_in_round)
        assert run.sensors.failing_devices(monotonic_s()) == {"1"}


@pytest.mark.parametrize(
    ("payload", "is_gap"),
    [('{"state": "ho', True), (json.dumps({"state": "hot", "spectrum": [1.5] * 20_000}), True), ("went off", False)],
    ids=["cut", "large", "words"],
)
async def test_a_reading_that_cannot_be_read_is_a_gap(plant, payload, is_gap):
    async with plant.running():
        await plant.publish(1)
        await asyncio.to_thread(plant.broker.publish, "pumps/1", payload)
        await plant.publish(2)
        assert await plant.answered(2) == [1, 2]
        assert ("broken JSON, or too large; 1 between" in plant.problems().get("stream-gap", "")) == is_gap


async def test_a_restart_still_tells_repeated_readings_from_buffered_ones(plant):
    before = timed(*["ok"] * 10) + timed("ok", since=20)
    async with plant.running(part=TIMED):
        await plant.publish(*before)
        await plant.answered(11)
    async with plant.running(part=TIMED):
        await plant.publish(*before[-6:-1], *timed("hot", since=15), *timed("end", since=21))
        await until(lambda: "end" in plant.answers())
        assert (plant.answers()[11:], plant.problems()) == (["hot", "end"], {})


@pytest.mark.parametrize(("window", "second", "why"), [(2, 5, "too late"), (1, -5, "older than all")])
async def test_a_late_reading_that_cannot_be_answered_is_a_gap(plant, window, second, why):
    async with plant.running(part=TIMED, window=window):
        await plant.publish(*timed("ok"), *timed("ok", since=9), *timed("hot", since=second), *timed("end", since=10))
        await until(lambda: "end" in str(plant.answers()))
        assert ("hot" in str(plant.answers()), why in plant.problems()["stream-gap"]) == (False, True)
        assert (plant.runs["s"].status().state, plant.runs["s"].status().skipped) == ("failing", 1)


@pytest.mark.parametrize("events", ["all", "changes"])
async def test_a_retried_answer_is_the_devices_state_only_if_it_is_the_newest(plant, events):
    plant.fails = lambda values: values == ["hot"] and plant.version == "1"
    async with plant.running(part=TIMED, events=events):
        await plant.publish(*timed("ok", "hot", "hot", "ok"))
        await plant.publish(*timed("ok", "hot", "hot"), topic="pumps/2")
        await until(lambda: "4 wait" in plant.problems().get("stream-retry", ""))
        plant.version = "2"
        await until(lambda: "stream-retry" not in plant.problems())
        assert plant.changes("1") == [(0, "ok"), (1, "hot"), (3, "ok")]
        assert plant.changes("2") == [(0, "ok"), (1, "hot")]
    async with plant.running(part=TIMED, events=events):
        plant.runs["s"].watch.restore(plant.events)
        assert [name for _, name in plant.changes("1")] == ["ok", "hot", "ok"]
        assert [name for _, name in plant.changes("2")] == ["ok", "hot"]


@pytest.mark.parametrize("is_late", [False, True])
async def test_the_present_state_follows_an_alarm_that_is_retried_after_a_restart(plant, is_late):
    plant.fails = lambda values: values == ["hot"] and plant.version == "1"
    first, alarm, last = timed("ok", "hot", "ok")
    async with plant.running(part=TIMED, events="changes"):
        await plant.publish(*([first, last] if is_late else [first, alarm, last]))
        await until(lambda: plant.runs["s"].status().analysed == 2)
        await plant.inboxes.save()
        if is_late:
            await plant.publish(alarm)
        await until(lambda: "stream-retry" in plant.problems())
    async with plant.running(part=TIMED, events="changes"):
        plant.version = "2"
        assert await plant.answered(3) == ["ok", "hot", "ok"]
        await until(lambda: "stream-retry" not in plant.problems())
    assert [event["at"] - BEGIN for event in plant.events] == [0, 1, 2]
    with contextlib.closing(InboxStore(plant.path)) as store:
        assert "answer" not in {kind for kind, _ in store.read()["pumps"]}


async def test_an_erasure_reaches_the_answers_that_are_stored_beside_failed_readings(plant, tmp_path):
    def stored():
        return b"".join(file.read_bytes() for file in tmp_path.glob("inbox.db*"))

    plant.fails = lambda values: values == ["hot"]
    async with plant.running(events="changes"):
        await plant.publish("hot", "Lovelace")
        await plant.answered(1)
    async with plant.running(events="changes"):
        await forget(plant, "Babbage")
        assert b'"value":"Lovelace"' in stored()
        await forget(plant, "Lovelace")
        assert b"Lovelace" not in stored()


@pytest.mark.parametrize(
    ("wrong", "extent"), [({"part": {"device": "typo"}}, "2 between"), ({"topic": "typo/+"}, "an unknown number")]
)
async def test_the_readings_that_a_mistyped_source_has_cost_are_a_gap(plant, wrong, extent):
    async with plant.running():
        await plant.publish(1)
        await until(lambda: plant.runs["s"].source.settings_check.has_worked)
    async with plant.running(**wrong):
        await plant.publish(2, 3)
        await until(lambda: "topic" in wrong or plant.inboxes.intake_of("pumps", "")[0].inbox.cursors["s"].reading > 3)
    async with plant.running():
        assert f"former settings; {extent}" in plant.problems()["stream-gap"]
        assert plant.runs["s"].status().state == "failing"


async def test_the_readings_that_mistyped_fields_of_a_stream_have_cost_are_a_gap(plant):
    async with plant.running():
        run = plant.runs["s"]
        right = run._stream
        await plant.publish(1)
        await until(lambda: run.source.settings_check.has_worked)
        run.configure(replace(right, fields=("typo",)), run._part, 1.0)
        await plant.publish(2, 3)
        await until(lambda: run.source.settings_check.unusable == 2)
        run.configure(right, run._part, 1.0)
        assert "former settings; 2 between" in plant.problems()["stream-gap"]


async def test_other_messages_on_the_topic_make_no_gap_of_changed_settings(plant):
    for number in range(3):
        async with plant.running(part={"fields": {"bar": "bar"}, "stale_after_s": 60 + number}):
            await plant.publish({"lamp": 1}, {"bar": number}, {"lamp": 2})
            await plant.answered(number + 1)
            await until(lambda: not plant.runs["s"].source.settings_check.changed_at)
            assert "stream-gap" not in plant.problems()


@pytest.mark.parametrize(("others", "source"), [((), "pumps"), (("other",), "pumps"), ((), "renamed")])
async def test_a_stream_that_was_stopped_reports_that_time_as_a_gap(plant, others, source):
    async with plant.running(["s", *others]):
        pass
    async with plant.running(others):
        await until(lambda: others or not plant.path.exists())
    async with plant.running(["s", *others], source=source):
        await until(lambda: "was inactive" in plant.problems().get("stream-gap", ""))
        assert plant.runs["s"].status().state != "failing"
        assert not any(plant.problems(other) for other in others)
    assert not plant.path.with_name("stopped.json").exists()


def crash(broker):
    broker.process.kill()
    broker.process.wait()
    broker.start()


async def test_a_broker_that_has_crashed_back_to_an_earlier_state_is_a_gap(plant):
    for numbers in (range(5), range(5, 10)):
        plant.broker.stop()  # it stores its sessions
        plant.broker.start()
        async with plant.running():
            await plant.publish(*numbers)
            await plant.answered(numbers.stop)
            assert plant.problems() == {}
    await plant.publish(10)
    crash(plant.broker)
    async with plant.running():
        await plant.publish(11)
        await until(lambda: 11 in plant.answers())
        assert (10 in plant.answers(), "earlier state" in plant.problems()["stream-gap"]) == (False, True)


@pytest.mark.parametrize("plant", [{"more": ["autosave_on_changes true", "autosave_interval 1"]}], indirect=True)
async def test_a_broker_with_the_manuals_settings_loses_nothing_in_a_crash(plant):
    async with plant.running():
        await plant.publish(*range(5))
        await plant.answered(5)
    await plant.publish(*range(5, 10))
    await plant.publish(0, topic="other")  # the broker has saved before it takes another connection
    crash(plant.broker)
    async with plant.running():
        await plant.publish(10)
        await until(lambda: 10 in plant.answers())
        assert (plant.answers(), plant.problems()) == ([*range(11)], {})


async def test_an_erasure_reaches_waiting_and_failed_readings(plant, tmp_path):
    plant.missing, plant.fails = {"late"}, lambda _: True
    async with plant.running(["s", "late"]):
        await plant.publish({"who": "Lovelace"}, {"who": "Babbage"})
        await until(lambda: "2 wait" in plant.problems().get("stream-retry", ""))
        search = await forget(plant, "Lovelace")
        for run in plant.runs.values():
            run.forget(search.names_person)
        stored = b"".join(file.read_bytes() for file in tmp_path.glob("inbox.db*"))
        assert (b"Lovelace" in stored, b"Babbage" in stored) == (False, True)
        plant.missing, plant.fails, plant.version = set(), lambda _: False, "2"
        assert (await plant.answered(1), await plant.answered(1, "late")) == (["Babbage"], ["Babbage"])


@pytest.mark.parametrize("place", ["DE", "US"])
async def test_a_move_erases_the_readings_that_may_not_be_in_the_new_place(plant, place):
    plant.fails = lambda _: True
    async with plant.running(part={"residency": ("DE",)}):
        await plant.publish({"who": "Lovelace"})
        await until(lambda: "stream-retry" in plant.problems())
    keep_only_readings(plant.path, lambda residency: place in residency)
    assert (b"Lovelace" in plant.path.read_bytes()) == (place == "DE")
    async with plant.running(part={"residency": ("DE",)}):
        assert ("stream-retry" in plant.problems()) == (place == "DE")


async def test_a_frozen_sensor_is_known_after_a_restart_until_it_is_repaired_or_its_device_erased(plant, tmp_path):
    def frozen():
        return plant.runs["s"].source.frozen_sensors.fields("pumps/Lovelace")

    async def send(*pressures):
        count = len(plant.answers()) + len(pressures)
        await plant.publish(*({"bar": pressure} for pressure in pressures), topic="pumps/Lovelace")
        await plant.answered(count)

    async with plant.running():
        await send(*[4.1, 4.6, 4.2, 4.7, 4.0, 4.5] * 7)
    async with plant.running():
        await send(*[4.3] * 31)
        assert frozen() == ["bar"]
    async with plant.running():
        await send(4.3)
        assert frozen() == ["bar"]
        await send(4.4, 4.1)
        assert frozen() == []
        await send(*[4.1, 4.6, 4.2, 4.7, 4.0, 4.5] * 7)
        await forget(plant, "Lovelace", before=wall_s())
        assert b"Lovelace" not in b"".join(file.read_bytes() for file in tmp_path.glob("inbox.db*"))
