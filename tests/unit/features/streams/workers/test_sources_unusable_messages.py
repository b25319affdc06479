"""Messages that make no rows do not go unnoticed."""

import asyncio
from functools import partial

import pytest
from paho.mqtt.client import MQTTMessage

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.logic.inbox import Inbox, Message
from agent.features.streams.logic.sensor_rows import RowMapper
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sources.inbox_reader import InboxReader
from agent.features.streams.workers.sources.intake import Intake
from agent.features.streams.workers.sources.sensors import _Watcher
from agent.features.streams.workers.sources.source import Source
from agent.features.streams.workers.sources.subscription import Arrival


def source_after(messages, **settings):
    source = Source(SourceSection(**settings).spec("pumps"))
    watcher = _Watcher(source, RowMapper("pumps", "+", source.spec.mapping))
    for topic, payload in messages:
        watcher.take(Message(topic, payload, monotonic_s(), wall_s()))
    return source


@pytest.mark.parametrize("settings", [{"fields": {"bar": "typo"}}, {"device": "typo"}])
def test_a_mapping_that_fits_no_message_is_reported_until_one_fits(settings):
    others = [("a", b'{"bar": 4}')] * 3
    assert "compare `fields`" in source_after(others, **settings).fault.remedy
    assert source_after([*others, ("b", b'{"typo": 1}'), *others], **settings).fault is None


def test_a_device_that_sends_only_broken_json_becomes_silent():
    source = source_after([("a", b'{"bar": 4,'), ("will", b"Offline")])
    assert source.devices.alive(monotonic_s() + 700) == {"a": False}


@pytest.mark.parametrize("settings", [{}, {"rows": "metrics"}, {"fields": {"bar": "value"}}])
@pytest.mark.parametrize("size", [100, 100_000, 1_100_000])
@pytest.mark.parametrize(
    ("start", "is_gap"),
    [
        (b'{"metrics": [', True),
        (b'\n [ {"bar": 4},', True),
        (b"[-4.1e3, 4.2,", True),
        ('{"bar":'.encode("utf-8-sig"), True),
        ('[{"bar":'.encode("utf-16"), True),
        (b"\xff\xd8\xff\xe0\0\x10JFIF", False),
        (b"[12:00:00] started", False),
    ],
)
async def test_an_unreadable_message_of_any_size_is_a_gap_if_it_began_as_json(start, is_gap, size, settings):
    source, intake = Source(SourceSection(**settings).spec("pumps")), Intake(Inbox(monotonic_s()))
    new_mapper = partial(RowMapper, "pumps", "+", source.spec.mapping)
    reader = InboxReader(source, intake, "s", new_mapper)
    intake.watchers.append(_Watcher(source, new_mapper(), reader))
    message = MQTTMessage(topic=b"a")
    message.payload = start.ljust(size, b"a")
    await intake.received([Arrival(message, monotonic_s(), wall_s())])
    assert source.counts.damaged == 1
    assert bool(source.devices.heard_at) == (is_gap and size == 100)
    await asyncio.wait_for(reader._read(*intake.inbox.after(0)), 5)
    assert [(loss.cause, loss.inputs) for loss in source.losses.recent(wall_s())] == [("unreadable", 1)] * is_gap
