"""Turns the messages of an inbox into one stream's readings, as fast as the stream takes them."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import orjson

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.streams.logic.inbox import Message, Place
from agent.features.streams.logic.sensor_rows import Outcome as MessageOutcome
from agent.features.streams.logic.sensor_rows import Row, RowMapper
from agent.features.streams.logic.sensor_values import begins_as_json
from agent.features.streams.workers.sources.intake import Intake
from agent.features.streams.workers.sources.source import Outcome, Reading, Source

RETRIES_EVERY_S: Final = 1.0
"""How often an idle stream looks whether a failed reading is due."""
TURN_S: Final = 2.0
"""Failed and new readings take turns of this length, so that neither waits for all of the others."""


class InboxReader:
    """Begins with the inbox's history, whose readings only restore what the stream has known."""

    def __init__(self, source: Source, intake: Intake, stream: str, new_mapper: Callable[[], RowMapper]) -> None:
        self._source, self._intake, self._stream, self._new_mapper = source, intake, stream, new_mapper
        self._inbox = intake.inbox
        self._cursor = self._inbox.join(stream)
        self._mapper = new_mapper()
        self._epoch = 0
        self._place: Place = 0, 0
        self._late: Message | None = None
        """The latest message that has waited at the broker."""
        self._retries_at = 0.0
        self.has_news = asyncio.Event()
        source.retries = self._cursor.retries
        source.losses = self._cursor.losses
        source.shared_losses = self._inbox.losses
        source.late_answers = self._cursor.late_answers
        source.frozen_sensors = self._cursor.frozen_sensors
        source.settings_check = self._cursor.settings_check
        source.settings_check.follow(*self._mapper.checksums, wall_s(), source.losses)

    async def run(self) -> None:
        """Run until cancelled."""
        self._cursor.reading = 0
        for number, message in self._inbox.history():
            if self._inbox.has(number):
                await self._read(number, message, is_history=True)
        while True:
            self.has_news.clear()
            if monotonic_s() >= self._retries_at:
                await self._retry()
            if following := self._inbox.after(self._place[0]):
                await self._read(*following)
                continue
            await self._offer(self._mapper.due(monotonic_s()))
            self._release()
            self._retries_at = 0.0
            wait_s = min(self._mapper.wake_at() - monotonic_s(), RETRIES_EVERY_S if self._cursor.retries else math.inf)
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s if wait_s < math.inf else None):
                    await self.has_news.wait()

    def count_skipped(self) -> None:
        """Count the messages that the inbox has dropped before this stream got to them."""
        self._source.counts.skipped += self._cursor.skipped
        self._cursor.skipped = 0

    async def _read(self, number: int, message: Message, *, is_history: bool = False) -> None:
        await self._offer(self._mapper.due(message.arrived_at if message.epoch == self._epoch else math.inf))
        if message.epoch != self._epoch:  # a value that is sent only when it changes may have changed unseen
            self._mapper, self._epoch = self._new_mapper(), message.epoch
        if not self._inbox.has(number):  # erased or dropped meanwhile
            return
        is_unfinished = not is_history and number >= self._cursor.done[0]
        self._place = number, 0
        self._cursor.done = max(self._cursor.done, self._place)
        self._late = message if message.earliest_at else self._late
        is_retained = message.is_retained or number <= self._cursor.began_after
        try:
            outcome = self._mapper.take(
                message.topic, message.payload, message.arrived_at, message.unix_s, is_retained=is_retained
            )
        except Exception:  # noqa: BLE001 - no message may hold up the later ones; it is counted as damaged
            outcome = MessageOutcome()
            if begins_as_json(message.payload):
                outcome.missed.append(("unreadable", message.unix_s))
        if outcome.senders:
            self._inbox.note_sender(number, (message.topic, message.is_retained, *sorted(outcome.senders)))
        if is_unfinished and not is_retained:
            self._note_unused(outcome)
        await self._offer(outcome.rows)
        self._release()
        if not outcome.rows:
            await asyncio.sleep(0)  # a backlog without rows must not hold up other streams

    def _note_unused(self, outcome: MessageOutcome) -> None:
        for cause, own_time in outcome.missed:  # an old reading may be a repetition, and so is not counted
            self._cursor.losses.note(cause, own_time, own_time, wall_s(), inputs=int(cause != "old"))
        if not (outcome.senders or outcome.heard):
            self._cursor.settings_check.note_input(is_usable=False)

    def _release(self) -> None:
        has_open_rows = self._mapper.wake_at() < math.inf
        self._cursor.reading = self._place[0] + (not has_open_rows)
        self._inbox.release()

    async def _offer(self, rows: list[Row]) -> None:
        for row in rows:
            self._place = place = self._place[0], self._place[1] + 1
            reading = replace(self._reading_of(row), is_repeated=place <= self._cursor.done, is_late=row.is_late)
            outcome = await self._answer(reading)
            if reading.is_repeated:
                continue
            self._cursor.settings_check.note_input(is_usable=not outcome.is_left_out)
            if outcome.failure and self._inbox.has(place[0]):  # it may have been erased meanwhile
                self._inbox.keep_failed(self._stream, _encoded(outcome.failure, place), wall_s())
                self._cursor.late_answers.note_failure(reading.device or reading.topic)
            elif outcome.is_answered:
                self._cursor.retries.note_answer()
            self._cursor.done = place
            if outcome.has_events:  # or a kill would repeat them
                await self._intake.save()

    async def _retry(self) -> None:
        retries, ends_at = self._cursor.retries, monotonic_s() + TURN_S
        while monotonic_s() < ends_at and (failed := retries.take_due(wall_s())) is not None:
            outcome = await self._answer(_decoded(failed))
            if outcome.is_answered:
                retries.note_repaired(failed)
            if outcome.has_events:
                await self._intake.save()
        self._retries_at = monotonic_s() + TURN_S if retries.is_in_round else 0.0

    async def _answer(self, reading: Reading) -> Outcome:
        self._source.outcome = Outcome()
        self._source.put(reading)
        await self._source.drained()
        return self._source.outcome

    def _reading_of(self, row: Row) -> Reading:
        at, late = row.arrived_at, self._late
        earliest_at = late.earliest_at if late and at <= late.arrived_at and not row.own_time else 0.0
        return Reading(
            row.values, row.topic, at, at, row.own_time, row.device, row.clock_problem, row.is_early, earliest_at
        )


def _encoded(reading: Reading, place: Place) -> bytes:
    """The place tells equal readings apart."""
    about = {"topic": reading.topic, "device": reading.device, "at": reading.happened_at, "place": place}
    more = {"earliest_at": reading.earliest_at, "failed_at": wall_s(), "window": reading.failed_window}
    return orjson.dumps(about | more)


def _decoded(failed: bytes) -> Reading:
    kept, now = orjson.loads(failed), monotonic_s()
    about = {"device": kept["device"], "earliest_at": kept["earliest_at"], "failed_window": kept["window"]}
    return Reading(kept["window"][-1], kept["topic"], now, now, kept["at"], **about)
