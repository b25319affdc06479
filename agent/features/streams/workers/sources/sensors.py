"""Reads an MQTT source for one stream.

Each message is mapped twice: at its arrival, to see which devices are alive however far the stream is behind, and when
the stream gets to it in the inbox.
"""

import asyncio
from functools import partial
from typing import Final

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.logic.inbox import Inbox, Message
from agent.features.streams.logic.sensor_rows import RowMapper
from agent.features.streams.logic.source_spec import Fault
from agent.features.streams.settings.sink_addresses import topic_of
from agent.features.streams.workers.sources.inbox_reader import InboxReader
from agent.features.streams.workers.sources.intake import Intake, IntakeOf
from agent.features.streams.workers.sources.sharing import stop
from agent.features.streams.workers.sources.source import Source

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


class Sensors:
    """Lasts for all connections of a source, so that waiting readings go on while the broker is away."""

    def __init__(self, source: Source, intake_of: IntakeOf | None) -> None:
        """Without ``intake_of``, nothing is stored, and the broker keeps no session."""
        self._source, self._intake_of = source, intake_of
        self._topic = ""
        self._open: tuple[Intake, _Watcher, asyncio.Task[None]] | None = None

    async def read(self, url: str) -> None:
        """Deliver readings, and raise ``SourceError`` when the connection ends."""
        source = self._source
        source.is_queued, source.is_subscribing, source.codec = True, True, "json"
        if self._open and (self._topic != topic_of(url) or self._open[2].done()):
            await self.close()
        self._topic = topic_of(url)
        intake, watcher, reading = self._open = self._open or self._begin()
        listening = asyncio.create_task(intake.listen(source.spec, url, watcher.topics, watcher))
        try:
            for ended in (await asyncio.wait([listening, reading], return_when=asyncio.FIRST_COMPLETED))[0]:
                ended.result()
        finally:
            await stop(listening)
            if not listening.cancelled():
                listening.exception()  # it may have ended just when this was cancelled

    async def close(self) -> None:
        """Stop reading."""
        if self._open:
            (intake, watcher, reading), self._open = self._open, None
            intake.watchers.remove(watcher)
            try:
                await stop(reading)
            finally:
                if self._intake_of is None:
                    await intake.close()

    def _begin(self) -> tuple[Intake, "_Watcher", asyncio.Task[None]]:
        intake, stream = self._intake_of() if self._intake_of else (Intake(Inbox(monotonic_s())), "")
        new_mapper = partial(RowMapper, self._source.spec.name, self._topic, self._source.spec.mapping)
        reader = InboxReader(self._source, intake, stream, new_mapper)
        intake.watchers.append(watcher := _Watcher(self._source, new_mapper(), reader))
        return intake, watcher, asyncio.create_task(reader.run())


class _Watcher:
    def __init__(self, source: Source, mapper: RowMapper, reader: InboxReader | None = None) -> None:
        self._source, self._mapper, self._reader = source, mapper, reader
        self.topics = mapper.topics
        self._unused = 0

    def expect_reading(self) -> None:
        self._source.is_subscribing = False
        after_s = self._source.spec.silent_after_s
        remedy = "check the sensor and the topic in url, or raise silent_after_s"
        self._source.set_fault(Fault("silent", f"no reading has arrived for {after_s:g} s", remedy), after_s)

    def take(self, message: Message) -> None:
        source, is_retained = self._source, message.is_retained
        if self._reader:
            self._reader.has_news.set()
            self._reader.count_skipped()
        try:
            outcome = self._mapper.take(
                message.topic, message.payload, message.arrived_at, message.unix_s, is_retained=is_retained
            )
        except Exception:  # noqa: BLE001 - no message may end the connection
            outcome = None
        if is_retained or not message.payload:  # an empty message only deletes a retained one
            return
        source.counts.received += 1
        source.counts.damaged += outcome is None
        source.counts.skipped += outcome.skipped if outcome else 0
        source.last_message = message.payload
        self._unused += not (outcome and (outcome.heard or outcome.has_shared_values))
        if outcome is None and (sender := self._mapper.sender_of_broken(message.topic, message.payload)):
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
