"""Status, last will and client ids, against Debian's mosquitto."""

import asyncio
import json
from contextlib import closing

import pytest

from agent.features.streams.logic.inbox import Inbox
from agent.features.streams.settings.sections import SinkSection, SourceSection
from agent.features.streams.workers.sinks.connections import connect
from agent.features.streams.workers.sinks.delivery import Delivery
from agent.features.streams.workers.sinks.mqtt_status import SourceStatus
from agent.features.streams.workers.sources.intake import Intake
from agent.features.streams.workers.sources.opening import open_source
from tests.mosquitto import Mosquitto
from tests.unit.features.streams.workers.sinks.test_sinks_delivery import problems, running
from tests.unit.virtual_time import until

pytestmark = pytest.mark.process
SITE, DOOR = "atoll-status/berlin", "atoll-status/berlin/visitors/door"


def door(is_alive):
    return {("visitors", "door"): SourceStatus("shop", ("DE",), {"alive": is_alive})}


def alive(subscription):
    return {topic: json.loads(text)["alive"] for topic, text in dict(subscription.messages()).items() if text}


async def test_the_status_is_retained_apart_from_events_and_ends_with_the_will(tmp_path):
    with Mosquitto(tmp_path) as broker:
        events, got = broker.subscribe("atoll/#"), broker.subscribe("atoll-status/#")
        async with running(tmp_path, {"shop": SinkSection(broker.url("atoll/{site}"))}) as delivery:
            for statuses, is_alive in ((door(True), True), (door(False), False)):
                await delivery.announce(statuses)
                await until(lambda is_alive=is_alive: alive(got) == {SITE: True, DOOR: is_alive})
        await until(lambda: not alive(got)[SITE])
        late = broker.subscribe("atoll-status/#")
        await until(lambda: alive(late) == {SITE: False, DOOR: False})
        assert events.messages() == []


async def test_the_late_will_of_an_earlier_connection_is_corrected(tmp_path):
    with Mosquitto(tmp_path) as broker:
        got = broker.subscribe(SITE)
        old, new = (connect(SinkSection(broker.url("a")), None, "berlin") for _ in range(2))
        old.close()
        await until(lambda: new.send([]) or new.send_status({}) or len(got.events()) == 4)
        assert [event["alive"] for event in got.events()] == [True, True, False, True]
        new.close()


@pytest.mark.parametrize(("rule", "topic"), [("acl_file {}", None), ("retain_available false", "events/status")])
async def test_a_broker_that_refuses_the_status_still_gets_events(tmp_path, rule, topic):
    (rules := tmp_path / "rules").write_text("topic readwrite events\n")
    with Mosquitto(tmp_path, more=[rule.format(rules)]) as broker:
        got = broker.subscribe("events")
        async with running(tmp_path, {"shop": SinkSection(broker.url("events"), status_topic=topic)}) as delivery:
            await delivery.announce(door(True))
            await delivery.add("visitors", "shop", [{"n": 1}])
            await until(lambda: got.events() and delivery.status()["sinks"]["shop"]["delivered"])
            assert ("gets no status" in str(problems(delivery))) == bool(topic)


async def test_a_public_sink_gets_the_status_that_it_asks_for_after_an_audit_entry(tmp_path):
    entries = asyncio.Queue()
    with Mosquitto(tmp_path) as broker:
        got = broker.subscribe("#")
        part = SinkSection(broker.url("a"), public=True, jurisdiction="DE", status_topic="up", status_events=True)
        async with running(tmp_path, {"shop": part}, entries.put) as delivery:
            await delivery.announce(door(False))
            await until(lambda: alive(got) == {"up": True, "up/visitors/door": False, "a": False})
    assert [entries.get_nowait().label for _ in range(2)] == [("DE",)] * 2


async def test_a_sink_and_two_streams_of_a_source_log_in_by_id_and_certificate(tmp_path):
    with Mosquitto(tmp_path, tls=True, more=["require_certificate true", "log_type all"]) as broker:
        log, url = broker.folder / "log", broker.url("pumps")
        files = {"ca_file": broker.ca_file, "certificate_file": broker.ca_file, "key_file": broker.key_file}
        spec = SourceSection(url, client_id="{site}-in", **files).spec("pumps", "berlin")
        intake = Intake(Inbox(0.0))
        async with (
            open_source(spec, lambda: (intake, "first")) as first,
            open_source(spec, lambda: (intake, "second")) as second,
        ):
            await until(lambda: "SUBACK to berlin-in" in log.read_text())
            sink = connect(SinkSection(url, client_id="{site}-out", **files), None, "berlin")
            sink.send([b'{"bar": 4}'])
            sink.close()
            assert [(await source.next()).values for source in (first, second)] == [{"bar": 4}] * 2
        await intake.close()
        assert [log.read_text().count(f" as berlin-{way} ") for way in ("in", "out")] == [1, 1]


async def test_a_stream_that_has_ended_while_the_site_was_away_does_not_stay_alive(tmp_path):
    with Mosquitto(tmp_path) as broker:
        got = broker.subscribe(DOOR)
        for statuses in (door(True), {}):
            async with running(tmp_path, {"shop": SinkSection(broker.url("a"))}) as delivery:
                await delivery.announce(statuses)
                await until(lambda statuses=statuses: alive(got) == ({DOOR: True} if statuses else {}))


def test_an_idle_sink_keeps_up_with_the_statuses_of_another_on_its_broker(tmp_path):
    with Mosquitto(tmp_path) as broker:
        idle, busy = (connect(SinkSection(broker.url("a")), None, "berlin") for _ in range(2))
        busy.send_status({("visitors", str(number)): SourceStatus("busy", (), {}) for number in range(10)})
        busy.send([b"{}"])  # the broker has passed the statuses on when it confirms this
        idle.send([])
        idle.close()
        busy.close()
        assert idle.status.received >= 10


@pytest.mark.parametrize("ended", ["stream", "sink"])
async def test_nothing_stays_retained_after_the_last_stream_or_the_sink_is_removed(tmp_path, ended):
    with Mosquitto(tmp_path) as broker:
        got, sinks = broker.subscribe("atoll-status/#"), {"shop": SinkSection(broker.url("a"))}
        async with running(tmp_path, sinks) as delivery:
            for _ in range(2):
                delivery.configure(sinks, None)
                await delivery.announce(door(True))
                await until(lambda: alive(got) == {SITE: True, DOOR: True})
                delivery.configure({} if ended == "sink" else sinks, None, has_streams=ended != "stream")
                await delivery.announce({})
                await until(lambda: not (alive(got) or delivery.status()["has_status"]))
        assert not any('"alive":false' in text for topic, text in got.messages() if topic == SITE)


async def test_a_renamed_site_removes_the_status_of_its_former_name(tmp_path):
    (tmp_path / "outbox").mkdir()
    with Mosquitto(tmp_path) as broker:
        got, sinks = broker.subscribe("atoll-status/#"), {"shop": SinkSection(broker.url("a"))}
        async with running(tmp_path, sinks) as delivery:
            await delivery.announce({("visitors", str(number)): door(True)["visitors", "door"] for number in range(60)})
            await until(lambda: len(alive(got)) == 61)
        await until(lambda: not alive(got)[SITE])
        renamed = Delivery(tmp_path / "outbox", "bonn", None)
        renamed.configure(sinks, None)
        delivering = asyncio.create_task(renamed.run())
        await until(lambda: alive(got) == {"atoll-status/bonn": True})
        delivering.cancel()
        await asyncio.wait([delivering])


async def test_a_renamed_site_leaves_the_status_of_a_site_that_has_taken_its_name(tmp_path):
    with Mosquitto(tmp_path) as broker:
        got, part = broker.subscribe("atoll-status/#"), SinkSection(broker.url("a"))
        with closing(connect(part, None, "berlin")), closing(connect(part, None, "bonn", "berlin")):
            await until(lambda: alive(got) == {SITE: True, "atoll-status/bonn": True})
