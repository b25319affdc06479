"""The inboxes of a site's MQTT sources, their copy on disk, and the end of former sources' sessions."""

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import orjson

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.shielding import shield
from agent.features.streams.drivers.inbox_store import InboxStore
from agent.features.streams.drivers.mqtt_client import MqttSession
from agent.features.streams.logic.inbox import AGE_S_MAX, Inbox, Key
from agent.features.streams.logic.liveness import Devices
from agent.features.streams.logic.sensor_values import read_message
from agent.features.streams.logic.source_spec import SourceSpec
from agent.features.streams.settings.sink_addresses import topic_of
from agent.features.streams.workers.sources.intake import Intake, broker_of, login_of
from agent.features.streams.workers.stopped_streams import StoppedStreams
from agent.foundation.errors import AtollError, StoreFault

SAVE_EVERY_S: Final = 1.0
"""For what nobody waits for: messages with QoS 0, and readings without events."""
REWRITE_EVERY_S: Final = 10.0
"""While the disk refuses. Each attempt writes all inboxes."""
END_ATTEMPTS: Final = 3
END_PAUSE_S: Final = 5.0
"""A broker that stays away longer lets the session expire."""
_NO_SOURCE: Final = ""
_ENDED: Final = "ended", ""
Condition = Callable[[Mapping[str, Any]], bool | None]

_log = logging.getLogger("atoll.streams")
T = TypeVar("T")


class Readers(NamedTuple):
    """A source, and the streams that read it."""

    spec: SourceSpec
    residency: Sequence[str]
    windows: Mapping[str, int]
    """By the stream's name."""
    devices: Devices


class Inboxes:
    """While the disk refuses, the inboxes go on in memory."""

    def __init__(self, path: Path) -> None:
        self._store, self._thread = InboxStore(path), ThreadPoolExecutor(1, "inbox")
        self._stopped = StoppedStreams(path.with_name("stopped.json"))
        self._intakes: dict[str, Intake] = {}
        self._readers: Mapping[str, Readers] = {}
        self._ended: list[dict[str, str]] = []
        """The logins of the sessions that are yet to be ended."""
        self._saving = asyncio.Lock()
        self._is_loaded = asyncio.Event()
        self._must_rewrite = self._must_sync = False
        self._fault: StoreFault | None = None
        self._fault_at = 0.0
        self._lost_at = self._restored_s = 0.0
        self._was_empty = False

    async def load(self) -> None:
        """Read what an earlier worker has left."""
        await self._in_thread(self._stopped.read)
        try:
            stored = await self._in_thread(self._store.read)
            self._ended = orjson.loads(stored.pop(_NO_SOURCE, {}).get(_ENDED, b"[]"))
            inboxes = {name: Inbox.restored(entries, monotonic_s(), wall_s()) for name, entries in stored.items()}
        except (StoreFault, LookupError) as error:  # a damaged page may hide entries
            _log.error("the readings that waited are lost: %s", error)
            inboxes, self._lost_at = {}, wall_s()
        self._intakes = {name: Intake(inbox, self) for name, inbox in inboxes.items()}
        self._must_rewrite = self._was_empty = not inboxes
        self._is_loaded.set()

    def follow(self, readers: Mapping[str, Readers], restored_s: float = 0.0) -> None:
        """Keep the inboxes of these sources, and end all others. A renamed source keeps its inbox and session."""
        self._restored_s = restored_s
        self._readers = {name: source for name, source in readers.items() if _may_be_mqtt(source.spec)}
        for name in self._intakes.keys() - self._readers.keys():
            intake, self._must_rewrite = self._intakes.pop(name), True
            if successor := self._successor(intake.inbox):
                self._intakes[successor] = intake
                continue
            intake.stop()
            for stream in intake.inbox.cursors:
                self._note_stop(stream, name, intake.inbox)
            if intake.inbox.session.is_persistent:
                self.end_session(intake.inbox.session.login)
        for name in self._intakes:
            self._configure(name)

    def intake_of(self, source: str, stream: str) -> tuple[Intake, str]:
        """See ``IntakeOf``."""
        if source not in self._intakes:
            self._intakes[source] = Intake(inbox := Inbox(monotonic_s()), self)
            self._configure(source)
            if self._lost_at:
                inbox.losses.note("damage", 0.0, self._lost_at, self._lost_at)
            elif self._has_lost_session(source):
                inbox.losses.note("restore", 0.0, wall_s(), wall_s())
        return self._intakes[source], stream

    def end_session(self, login: dict[str, str]) -> None:
        """See ``InboxPersistence.end_session``."""
        self._ended.append(login)
        self._must_rewrite = True

    async def save(self, *, is_durable: bool = False) -> None:
        """See ``InboxPersistence.save``."""
        self._must_sync |= is_durable  # an earlier call may yet take these changes
        await shield(self._save())  # once taken, they must be written or marked as missing

    async def run(self) -> None:
        """Save changes and end sessions until cancelled."""
        ending = asyncio.create_task(self._end_sessions())
        try:
            while True:
                for intake in self._intakes.values():
                    intake.inbox.expire(monotonic_s(), wall_s())
                await self.save()
                await asyncio.sleep(SAVE_EVERY_S)
        finally:
            ending.cancel()
            for intake in self._intakes.values():
                intake.stop()
            await self.save()
            await self._in_thread(self._store.close)

    async def forget(self, meets: Condition, names_person: Condition) -> None:
        """Erase the readings that meet a condition as an event with their values would; raises ``StoreFault``.

        The notes on new devices and frozen sensors cover no definite time, so only ``names_person`` decides on them.
        """
        await self._is_loaded.wait()
        for name, intake in [*self._intakes.items()]:
            inbox = intake.inbox
            for number, message in inbox.messages():
                values = _values_of(message.payload)
                if meets({"source": name, "at": message.unix_s, "topic": message.topic, "answer": values}):
                    inbox.erase(number)
                await asyncio.sleep(0)  # the supervisor expects answers meanwhile
            for cursor in inbox.cursors.values():
                cursor.late_answers.forget(meets)
                cursor.frozen_sensors.forget(names_person)
            for retries in [cursor.retries for cursor in inbox.cursors.values()]:
                for failed in retries:
                    kept = orjson.loads(failed)
                    if meets(kept | {"source": name, "answer": kept["window"]}):
                        retries.remove(failed)
                    await asyncio.sleep(0)
        for readers in self._readers.values():
            readers.devices.forget(names_person)
        self._must_rewrite, self._fault_at = True, -math.inf
        await self.save()
        if self._fault:
            raise self._fault
        await self._in_thread(self._store.remove_damaged)

    def problems(self) -> Iterator[dict[str, str]]:
        """Yield the fields of each ``StreamProblem``."""
        if (fault := self._fault) and self._intakes:
            evidence = f"a restart would lose the readings that wait, because {fault.what}: {fault.why}"
            yield {"code": "inbox-disk", "evidence": evidence, "remedy": fault.mend}

    def _has_lost_session(self, source: str) -> bool:
        """A random client id goes with the disk, and so do the readings that the broker keeps for it."""
        is_recent = wall_s() - self._restored_s < AGE_S_MAX
        return self._was_empty and is_recent and not self._readers[source].spec.client_id

    def _configure(self, name: str) -> None:
        inbox, (spec, residency, windows, devices) = self._intakes[name].inbox, self._readers[name]
        inbox.residency = tuple(residency)
        inbox.keep_new_devices(devices, monotonic_s())
        has_last_values = bool(spec.mapping.get("fields") or spec.mapping.get("time"))
        address = f"{login_of(spec, spec.url)['url']}/{topic_of(spec.url)}"
        for stream, window in windows.items():
            is_new = stream not in inbox.cursors
            cursor = inbox.join(stream)
            cursor.history_max = max(window - 1, has_last_values)
            cursor.has_times = bool(spec.mapping.get("time"))
            if (stopped_at := self._stopped.take(stream, name, address)) and is_new:
                cursor.losses.note("stopped", stopped_at, wall_s(), wall_s())
        for stream in inbox.cursors.keys() - windows.keys():
            self._note_stop(stream, name, inbox)
            inbox.leave(stream)

    def _note_stop(self, stream: str, source: str, inbox: Inbox) -> None:
        """The gap begins with the oldest message that the stream has yet to get, here or at the broker."""
        if complete_until := inbox.session.complete_until:
            waiting = inbox.after(inbox.cursors[stream].done[0])
            since = (waiting[1].earliest_at or waiting[1].unix_s) if waiting else complete_until
            addresses = (f"{inbox.session.login['url']}/{topic}" for topic in inbox.session.topics)
            self._stopped.add(stream, source, addresses, since)

    def _successor(self, inbox: Inbox) -> str | None:
        """Return the new source that connects as this inbox's has, for the same streams or with the same client id."""
        for name, (spec, _, windows, _) in self._readers.items():
            login = login_of(spec, spec.url)
            is_same_broker = login["url"] == inbox.session.login.get("url")
            is_same_client = login["client_id"] == inbox.session.login.get("client_id")
            has_same_streams = not spec.client_id and windows.keys() & inbox.cursors.keys()
            is_same_topic = spec.url.partition(login["url"] + "/")[2] in inbox.session.topics
            if (
                name not in self._intakes
                and is_same_broker
                and (is_same_client or (has_same_streams and is_same_topic))
            ):
                return name
        return None

    async def _save(self) -> None:
        async with self._saving:
            if (stopped := self._stopped.take_changes()) is not None:
                await self._in_thread(partial(self._stopped.write, stopped))
            if self._fault is None or monotonic_s() - self._fault_at >= REWRITE_EVERY_S:
                await self._write()
                return
            for intake in self._intakes.values():
                intake.inbox.take_changes()  # the next attempt writes everything

    async def _write(self) -> None:
        is_complete, is_durable = self._must_rewrite, self._must_sync
        self._must_rewrite = self._must_sync = False
        entries: dict[str, dict[Key, bytes | None]] = {
            name: intake.inbox.take_changes(is_complete=is_complete) for name, intake in self._intakes.items()
        }
        if is_complete and self._ended:
            entries[_NO_SOURCE] = {_ENDED: orjson.dumps(self._ended)}
        if not (is_complete or any(entries.values())):
            return
        try:
            await self._in_thread(partial(self._store.write, entries, is_complete=is_complete, is_durable=is_durable))
        except StoreFault as error:
            self._fault, self._fault_at, self._must_rewrite = error, monotonic_s(), True
        else:
            self._fault = None

    async def _end_sessions(self) -> None:
        while True:
            await asyncio.sleep(SAVE_EVERY_S)  # first, so that the source's own connection has ended
            if not self._ended:
                continue
            for attempt in range(END_ATTEMPTS):
                await asyncio.sleep(END_PAUSE_S if attempt else 0)
                with suppress(AtollError):
                    if not self._is_in_use(self._ended[0]):
                        await asyncio.to_thread(_end_session, self._ended[0])
                    break
            else:
                _log.warning("a broker keeps the session of a former source: %s", self._ended[0]["client_id"])
            del self._ended[0]
            self._must_rewrite = True

    def _is_in_use(self, login: Mapping[str, str]) -> bool:
        """Whether a source has taken over the session. One with ``url_file`` may have any broker."""
        for name, (spec, *_) in self._readers.items():
            own_id = self._intakes[name].inbox.session.own_id if name in self._intakes else ""
            has_same_broker = not spec.url or login_of(spec, spec.url)["url"] == login["url"]
            if has_same_broker and (spec.client_id or own_id) == login["client_id"]:
                return True
        return False

    async def _in_thread(self, call: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)


def _may_be_mqtt(spec: SourceSpec) -> bool:
    return not spec.url or spec.url.lower().startswith("mqtt")


def _end_session(login: Mapping[str, str]) -> None:
    """A clean session replaces it, and ends with its connection."""
    MqttSession(broker_of(login)).close()


def _values_of(payload: bytes) -> Any:
    try:
        return read_message(payload, takes_text=True, bytes_max=len(payload))
    except ValueError:
        return payload.decode(errors="replace")
