"""Subscribes to an MQTT topic, and reads each message as JSON."""

import contextlib
from typing import Final

import orjson
from paho.mqtt.client import MQTTMessage

from agent.drivers.system.clock import monotonic_s
from agent.streams.sink_addresses import topic_of
from agent.streams.source_spec import Fault
from agent.workers.streams.sources.source import Reading, Source
from agent.workers.streams.sources.subscription import subscribe

READING_BYTES_MAX: Final = 64 << 10
"""Room for some thousand samples of a vibration sensor."""
NESTING_MAX: Final = 100
"""Levels of lists and objects. orjson reads more of them than it writes."""
_NOT_JSON: Final = Fault(
    "unreadable",
    "the topic's messages are not JSON, nested too deep, or larger than 64 KiB",
    'publish readings like {"celsius": 21.5}',
)


async def read_sensors(source: Source, url: str) -> None:
    """Deliver the readings of one connection; raise ``SourceError`` when it ends."""
    spec = source.spec
    source.is_queued, source.codec = True, "json"
    silent = Fault(
        "silent",
        f"no reading has arrived for {spec.silent_after_s:g} s",
        "check the sensor and the topic in url, or raise silent_after_s",
    )

    def take(message: MQTTMessage) -> None:
        if message.retain:  # an old reading, which the broker repeats at each subscription
            return
        source.counts.received += 1
        if reading := _reading(message):
            source.heard(reading.topic)
            source.put(reading, len(message.payload) + len(reading.topic))
            source.set_fault(silent, spec.silent_after_s)
        else:
            source.counts.damaged += 1
            if source.fault or source.counts.damaged == source.counts.received:
                source.set_fault(_NOT_JSON)

    await subscribe(spec, url, [topic_of(url)], take, lambda: source.set_fault(silent, spec.silent_after_s))


def _reading(message: MQTTMessage) -> Reading | None:
    if len(message.payload) <= READING_BYTES_MAX:
        with contextlib.suppress(ValueError):
            value, now = orjson.loads(message.payload), monotonic_s()
            if not _is_too_deep(value):
                return Reading(value if isinstance(value, dict) else {"value": value}, message.topic, now, now)
    return None


def _is_too_deep(value: object, levels: int = NESTING_MAX) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return not levels or any(_is_too_deep(one, levels - 1) for one in inner if isinstance(one, dict | list))
