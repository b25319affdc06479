"""Subscribes to a source's MQTT topics, and delivers the rows that their messages make."""

import asyncio
import math
from contextlib import suppress
from typing import Final

import orjson
from paho.mqtt.client import MQTTMessage

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.streams.sensor_rows import Row, RowMapper
from agent.streams.sink_addresses import topic_of
from agent.streams.source_spec import Fault
from agent.workers.streams.sources.source import Reading, Source
from agent.workers.streams.sources.subscription import subscribe

UNUSED_MAX: Final = 2
"""If more of the first messages give no value, the mapping is probably wrong."""
_NOT_JSON: Final = Fault(
    "unreadable",
    "the topic's messages are not JSON, nested too deep, or larger than 64 KiB",
    'publish readings like {"celsius": 21.5}',
)
_NO_FIELDS: Final = Fault(
    "silent",
    "messages arrive, but none has a new value of the source's fields and a device",
    "compare `fields`, `device` and `rows` with the message that `atoll source try` shows",
)


async def read_sensors(source: Source, url: str) -> None:
    """Deliver the readings of one connection; raise ``SourceError`` when it ends."""
    source.is_queued, source.is_subscribing, source.codec = True, True, "json"
    mapper = RowMapper(source.spec.name, topic_of(url), source.spec.mapping)
    reader = _Reader(source, mapper)
    try:
        await subscribe(source.spec, url, mapper.topics, reader.take, reader.expect_reading)
    finally:
        reader.deliver(mapper.due(math.inf))


class _Reader:
    def __init__(self, source: Source, mapper: RowMapper) -> None:
        self._source, self._mapper = source, mapper
        self._timer: asyncio.TimerHandle | None = None
        self._unused = 0

    def expect_reading(self) -> None:
        self._source.is_subscribing = False
        after_s = self._source.spec.silent_after_s
        remedy = "check the sensor and the topic in url, or raise silent_after_s"
        self._source.set_fault(Fault("silent", f"no reading has arrived for {after_s:g} s", remedy), after_s)

    def take(self, message: MQTTMessage) -> None:
        source, is_retained = self._source, message.retain
        try:
            outcome = self._mapper.take(
                message.topic, bytes(message.payload), monotonic_s(), wall_s(), is_retained=is_retained
            )
        except ValueError:
            outcome = None
        if outcome is not None:
            self.deliver(outcome.rows)
        if is_retained or not message.payload:  # an empty message only deletes a retained one
            return
        source.counts.received += 1
        source.counts.damaged += outcome is None
        source.counts.skipped += outcome.skipped if outcome else 0
        source.last_message = bytes(message.payload)
        self._unused += not (outcome and (outcome.heard or outcome.has_shared_values))
        if outcome is None:
            with suppress(UnicodeError):  # of the topic
                if sender := self._mapper.sender_of_broken(message.topic, bytes(message.payload)):
                    source.devices.expect(sender, monotonic_s())
        if outcome and outcome.heard:
            self.expect_reading()
            for device in outcome.heard:
                source.heard(device)
        elif (
            source.fault
            or source.counts.damaged == source.counts.received
            or UNUSED_MAX < self._unused == source.counts.received
        ):
            source.set_fault(_NO_FIELDS if outcome else _NOT_JSON)

    def deliver(self, rows: list[Row]) -> None:
        for row in rows:
            at = row.arrived_at
            reading = Reading(row.values, row.topic, at, at, row.own_time, row.device, row.clock_problem, row.is_early)
            self._source.put(reading, len(orjson.dumps(row.values)) + len(row.topic))
        if self._timer:
            self._timer.cancel()
        if (wait_s := self._mapper.wake_at() - monotonic_s()) < math.inf:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(wait_s, lambda: self.deliver(self._mapper.due(monotonic_s())))
