"""Messages that make no rows do not go unnoticed."""

import pytest

from agent.config.sections.streams import SourcePart
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.streams.inbox import Message
from agent.streams.sensor_rows import RowMapper
from agent.workers.streams.sources.sensors import _Watcher
from agent.workers.streams.sources.source import Source


def source_after(messages, **settings):
    source = Source(SourcePart(**settings).spec("pumps"))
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
