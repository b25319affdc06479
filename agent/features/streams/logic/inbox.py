"""The messages of one MQTT source, from their arrival until all its streams are done with them.

Each stream has a place in them, so a slow stream holds up no other. A few finished messages of each device stay as
*history*. A stream reads them again when it starts, which restores its windows and the last values of fields.

All of it is in memory. ``take_changes`` returns what the copy on disk lacks, as entries with a kind and a key.
"""

import hashlib
from collections import OrderedDict, deque
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from agent.features.streams.logic.broker_session import BrokerSession
from agent.features.streams.logic.frozen_sensors import FrozenSensors
from agent.features.streams.logic.late_answers import LateAnswers
from agent.features.streams.logic.liveness import Devices
from agent.features.streams.logic.losses import Loss, Losses
from agent.features.streams.logic.retries import Retries
from agent.features.streams.logic.settings_check import SettingsCheck

WAITING_MAX: Final = 100_000
WAITING_BYTES_MAX: Final = 32 << 20
"""A hundred times what a broker queues by default; about 60 MB of memory. Beyond either, the oldest are lost."""
HISTORY_MAX: Final = 50_000
HISTORY_BYTES_MAX: Final = 16 << 20
"""Beyond either, some windows begin incomplete after a restart."""
RECENT_MAX: Final = 32
"""Messages of each device that tell a repetition from a late reading after a restart, in up to half of the history."""
AGE_S_MAX: Final = 7 * 86_400.0
"""As for events."""

Key = tuple[str, str]
"""The kind of an entry, and its key."""
Place = tuple[int, int]
"""The number of a message, and how many rows have been completed since that message began to be read."""


class Message(NamedTuple):
    """A message as it has arrived."""

    topic: str
    payload: bytes
    arrived_at: float
    """On the monotonic clock."""
    unix_s: float
    is_retained: bool = False
    earliest_at: float = 0.0
    """If it has waited at the broker: the Unix time after which it was published."""
    epoch: int = 0
    """See ``BrokerSession.epoch``."""

    @property
    def size(self) -> int:
        """What counts towards the limits."""
        return len(self.topic) + len(self.payload)


@dataclass(slots=True)
class Cursor:
    """One stream's share of an inbox."""

    began_after: int
    """The last message from before the stream."""
    done: Place
    losses: Losses = field(default_factory=Losses)
    settings_check: SettingsCheck = field(default_factory=SettingsCheck)
    late_answers: LateAnswers = field(default_factory=LateAnswers)
    frozen_sensors: FrozenSensors = field(default_factory=FrozenSensors)
    retries: Retries[bytes] = field(init=False)
    """Each is a JSON object with ``failed_at``."""
    reading: int = 0
    """The first message that the stream still needs. After a start, that is before ``done``."""
    history_max: int = 0
    """How many messages of each device it needs for a start."""
    has_times: bool = False
    skipped: int = 0

    def __post_init__(self) -> None:
        """Begin without failed readings."""
        self.retries = Retries(self.losses)


class Inbox:
    """``now`` is on the monotonic clock."""

    def __init__(self, now: float) -> None:
        self.session = BrokerSession()
        self.losses = Losses()
        """Those of all its streams."""
        self.residency: tuple[str, ...] = ()
        self.cursors: dict[str, Cursor] = {}
        self.last_number = 0
        self._opened_at = now
        self._waiting: OrderedDict[int, Message] = OrderedDict()
        self._history: OrderedDict[int, Message] = OrderedDict()
        self._waiting_bytes = self._history_bytes = 0
        self._senders: dict[int, Hashable] = {}
        self._by_sender: dict[Hashable, deque[int]] = {}
        self._changes: dict[Key, Message | bytes | None] = {}
        self._saved_states: dict[Key, bytes] = {}
        self._devices: Devices | None = None
        self._saved_devices: set[tuple[str, str]] = set()
        """The new devices in the copy on disk, each as ``Devices.key`` and its name."""

    def keep_new_devices(self, devices: Devices, now: float) -> None:
        """Store the unsaved devices together with their messages, and give back those from before a restart."""
        if devices is self._devices:
            return
        self._devices = devices
        for key, name in sorted(self._saved_devices):
            if key == devices.key:
                devices.heard(name, now)

    def join(self, stream: str) -> Cursor:
        """Return a stream's cursor. A new stream begins with the next message."""
        if stream not in self.cursors:
            self._adopt(stream, Cursor(self.last_number, (self.last_number, 0)))
        return self.cursors[stream]

    def leave(self, stream: str) -> None:
        """Forget a stream, with its failed readings and the messages that wait only for it."""
        cursor = self.cursors.pop(stream)
        for failed in cursor.retries:
            cursor.retries.remove(failed)
        cursor.frozen_sensors.forget(lambda _: True)
        self._changes |= _changed_devices(stream, cursor, is_complete=False)
        self._saved_states.pop(("stream", stream), None)
        self._changes["stream", stream] = None
        self.release()

    def add(self, message: Message) -> None:
        """Let a message wait for all streams."""
        self.last_number += 1
        self._waiting[self.last_number] = self._changes[_message_key(self.last_number)] = message
        self._waiting_bytes += message.size
        while len(self._waiting) > WAITING_MAX or self._waiting_bytes > WAITING_BYTES_MAX:
            self._drop_oldest(message.unix_s)

    def history(self) -> list[tuple[int, Message]]:
        """Return the finished messages that are kept, with their numbers, oldest first."""
        return [*self._history.items()]

    def after(self, number: int) -> tuple[int, Message] | None:
        """Return the next waiting message, with its number."""
        first = next(iter(self._waiting), self.last_number + 1)
        numbers = range(max(number + 1, first), self.last_number + 1)
        return next(((later, self._waiting[later]) for later in numbers if later in self._waiting), None)

    def has(self, number: int) -> bool:
        """Whether a message has been neither erased nor dropped."""
        return number in self._waiting or number in self._history

    def note_sender(self, number: int, sender: Hashable) -> None:
        """Have a waiting message become part of this sender's history."""
        if number in self._waiting:
            self._senders[number] = sender

    def release(self) -> None:
        """End the wait of the messages that all streams have passed."""
        reading = min((cursor.reading for cursor in self.cursors.values()), default=self.last_number + 1)
        history_max = max((cursor.history_max for cursor in self.cursors.values()), default=0)
        recent_max = RECENT_MAX * any(cursor.has_times for cursor in self.cursors.values())
        while self._waiting and (number := next(iter(self._waiting))) < reading:
            if number not in self._senders:
                self._remove(number)
                continue
            message = self._history[number] = self._waiting.pop(number)
            self._waiting_bytes -= message.size
            self._history_bytes += message.size
            (numbers := self._by_sender.setdefault(self._senders[number], deque())).append(number)
            has_room = 2 * len(self._history) <= HISTORY_MAX and 2 * self._history_bytes <= HISTORY_BYTES_MAX
            while len(numbers) > max(history_max, recent_max * has_room):
                self._remove(numbers[0])
        while len(self._history) > HISTORY_MAX or self._history_bytes > HISTORY_BYTES_MAX:
            self._remove(next(iter(self._history)))

    def keep_failed(self, stream: str, failed: bytes, unix_s: float) -> None:
        """Keep a reading on which a stream's model has failed."""
        self._changes[_failed_key(stream, failed)] = failed
        self.cursors[stream].retries.add(failed, unix_s, len(failed))

    def expire(self, now: float, unix_s: float) -> None:
        """Delete what is too old. The time in which the site did not run is not held against waiting messages."""
        while self._history and now - next(iter(self._history.values())).arrived_at > AGE_S_MAX:
            self._remove(next(iter(self._history)))
        while self._waiting and now - max(next(iter(self._waiting.values())).arrived_at, self._opened_at) > AGE_S_MAX:
            self._drop_oldest(unix_s)
        for cursor in self.cursors.values():
            cursor.retries.expire(unix_s)
            cursor.frozen_sensors.expire(unix_s)

    def messages(self) -> list[tuple[int, Message]]:
        """Return all messages with their numbers."""
        return [*self._history.items(), *self._waiting.items()]

    def erase(self, number: int) -> None:
        """Delete a message, which is no loss."""
        if self.has(number):
            self._remove(number)

    def take_changes(self, *, is_complete: bool = False) -> dict[Key, bytes | None]:
        """Return the entries that have changed since the last call, or all. None stands for a deleted one."""
        changes, self._changes = self._changes, {}
        if is_complete:
            self._saved_states = {}
            changes = {_message_key(number): message for number, message in self.messages()}
            for stream, cursor in self.cursors.items():
                changes |= {_failed_key(stream, failed): failed for failed in cursor.retries}
        for stream, cursor in self.cursors.items():
            changes |= _changed_devices(stream, cursor, is_complete=is_complete)
        changes |= self._take_new_devices(is_complete=is_complete)
        states = {key: state for key, state in self._states() if state != self._saved_states.get(key)}
        self._saved_states |= states
        return {
            key: _encoded(value) if isinstance(value, Message) else value for key, value in changes.items()
        } | states

    @classmethod
    def restored(cls, entries: Mapping[Key, bytes], now: float, unix_s: float) -> "Inbox":
        """Return the inbox that has made these entries."""
        inbox = cls(now)
        source = orjson.loads(entries["source", ""])
        inbox.session = BrokerSession(**source["session"])
        inbox.losses = _losses(source["losses"])
        inbox.residency = tuple(source["residency"])
        inbox.last_number = source["last_number"]
        failures = []
        for (kind, key), value in sorted(entries.items()):
            if kind == "message":
                message = inbox._waiting[int(key)] = _decoded(value, now, unix_s)
                inbox._waiting_bytes += message.size
            elif kind == "stream":
                state = orjson.loads(value)
                check = SettingsCheck(**state.get("settings_check", {}))
                inbox._adopt(key, Cursor(state["began_after"], tuple(state["done"]), _losses(state["losses"]), check))
            elif kind == "device":
                inbox._saved_devices.add(tuple(orjson.loads(value)))
            elif kind == "failed":
                failures.append((orjson.loads(value)["failed_at"], key.partition(" ")[0], value))
        for failed_at, stream, failed in sorted(failures):
            inbox.cursors[stream].retries.add(failed, failed_at, len(failed))
        for (kind, key), value in entries.items():
            if kind == "answer":
                inbox.cursors[key.partition(" ")[0]].late_answers.restore(value)
            elif kind == "wavering":
                inbox.cursors[key.partition(" ")[0]].frozen_sensors.restore(value)
        return inbox

    def _take_new_devices(self, *, is_complete: bool) -> dict[Key, bytes | None]:
        before = self._saved_devices
        if devices := self._devices:
            self._saved_devices = {(devices.key, name) for name in devices.unsaved}
        added = self._saved_devices if is_complete else self._saved_devices - before
        changes: dict[Key, bytes | None] = {_device_key(device): None for device in before - self._saved_devices}
        return changes | {_device_key(device): orjson.dumps(device) for device in added}

    def _states(self) -> Iterator[tuple[Key, bytes]]:
        source = {"residency": self.residency, "last_number": self.last_number, "losses": self.losses.as_rows()}
        yield ("source", ""), orjson.dumps(source | {"session": self.session})
        for stream, cursor in self.cursors.items():
            state = {"began_after": cursor.began_after, "done": cursor.done, "losses": cursor.losses.as_rows()}
            yield ("stream", stream), orjson.dumps(state | {"settings_check": cursor.settings_check})

    def _adopt(self, stream: str, cursor: Cursor) -> None:
        self.cursors[stream] = cursor
        cursor.retries.on_removed = partial(self._remove_failed, stream)

    def _remove_failed(self, stream: str, failed: bytes) -> None:
        self._changes[_failed_key(stream, failed)] = None

    def _drop_oldest(self, unix_s: float) -> None:
        number, message = next(iter(self._waiting.items()))
        for cursor in self.cursors.values():
            if number > cursor.done[0] and not message.is_retained:
                cursor.skipped += 1
                cursor.losses.note("overflow", message.earliest_at or message.unix_s, message.unix_s, unix_s, inputs=1)
        self._remove(number)

    def _remove(self, number: int) -> None:
        sender = self._senders.pop(number, None)
        if number in self._waiting:
            self._waiting_bytes -= self._waiting.pop(number).size
        else:
            self._history_bytes -= self._history.pop(number).size
            self._by_sender[sender].remove(number)
            if not self._by_sender[sender]:
                del self._by_sender[sender]
        if self._changes.pop(key := _message_key(number), None) is None:  # otherwise it was never written
            self._changes[key] = None


def _message_key(number: int) -> Key:
    return "message", f"{number:016d}"


def _failed_key(stream: str, failed: bytes) -> Key:
    return "failed", f"{stream} {hashlib.sha256(failed).hexdigest()[:32]}"


def _device_key(device: tuple[str, str]) -> Key:
    return "device", hashlib.sha256(orjson.dumps(device)).hexdigest()[:32]


def _changed_devices(stream: str, cursor: Cursor, *, is_complete: bool) -> dict[Key, bytes | None]:
    entries_by_kind = {
        "answer": cursor.late_answers.take_changes(is_needed=bool(cursor.retries), is_complete=is_complete),
        "wavering": cursor.frozen_sensors.take_changes(is_complete=is_complete),
    }
    return {
        (kind, f"{stream} {hashlib.sha256(device.encode()).hexdigest()[:32]}"): entry
        for kind, entries in entries_by_kind.items()
        for device, entry in entries.items()
    }


def _losses(rows: list[list[Any]]) -> Losses:
    return Losses(*(Loss(*row) for row in rows))


def _encoded(message: Message) -> bytes:
    head = message.topic, message.unix_s, message.is_retained, message.earliest_at, message.epoch
    return b"%b\n%b" % (orjson.dumps(head), message.payload)


def _decoded(entry: bytes, now: float, unix_s: float) -> Message:
    head, _, payload = entry.partition(b"\n")
    topic, at, *rest = orjson.loads(head)
    return Message(topic, payload, now - max(0.0, unix_s - at), at, *rest)
