"""Turns a source's messages into rows: named fields, a device and a time.

A row is complete when each field has a new value. Otherwise it ends when a field arrives again, or after ``JOIN_S``,
and the other fields keep their last values unless those are stale. So topics that are sent together make one row.
"""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final
from zlib import crc32

import orjson

from agent.features.streams.logic.losses import Cause
from agent.features.streams.logic.seen_readings import SeenReadings
from agent.features.streams.logic.sensor_values import (
    ABSENT,
    DROPPED_JSON,
    MESSAGE_BYTES_MAX,
    begins_as_json,
    is_gap,
    number_of,
    read_message,
    unix_time,
    value_at,
)
from agent.features.streams.logic.windows import DeviceTable

JOIN_S: Final = 1.0
EARLY_S: Final = 60.0
"""How long a field that has not come since the subscription is waited for, before it counts as missing."""
LATE_SHARE: Final = 0.75
"""A field that joins rows only after this share of its own interval is sent together with the next row."""
LATE_S_MIN: Final = 0.02
"""Shorter waits occur within a burst, and say nothing."""
BATCH_BYTES_MAX: Final = 1 << 20
"""Room for Telegraf's default of 1,000 metrics in a message."""
DEVICE_CHARS_MAX: Final = 256
CLOCK_RESET_S: Final = 30.0
"""A device has had its clock set back if it sends only earlier times for so long, at the pace of a clock."""
PACE_TOLERANCE: Final = 0.1
"""Allows for delays in the network. A replay of old readings runs at the pace of the link instead."""
_UNKNOWN: Final = "\0"
_SHARED: Final = ""
"""Stands for the device of fields that belong to all devices."""


@dataclass(frozen=True, slots=True)
class SensorField:
    """An entry of a source's ``fields``."""

    path: str = "value"
    topic: str = ""
    scale: float | None = None
    on_change: bool = False

    def read(self, message: dict[str, Any]) -> Any:
        """Return the value, None for a gap, or ``ABSENT``."""
        return self._scaled(value_at(message, self.path))

    def _scaled(self, value: Any) -> Any:
        if self.scale is not None and isinstance(value, list):
            return [*map(self._scaled, value)]
        if self.scale is None or (number := number_of(value)) is None:
            return None if is_gap(value) else value
        return float(f"{number * self.scale:.15g}")  # 41 tenths are 4.1, and not 4.1000000000000005


@dataclass(slots=True)
class Row:
    """What a device has measured. A gap is None, and a stale field is left out."""

    values: dict[str, Any]
    topic: str
    device: str
    arrived_at: float
    """On the monotonic clock."""
    own_time: float = 0.0
    """Unix time by the device's clock; 0: unknown."""
    clock_problem: str = ""
    is_early: bool = False
    """It lacks fields that may not have been sent since the subscription."""
    has_joined_late: bool = False
    is_late: bool = False
    """It has arrived after a newer row of its device, as from the device's buffer."""

    def seconds_after(self, other: "Row") -> float:
        """Compare by the devices' times if both rows have one."""
        has_times = self.own_time and other.own_time
        return self.own_time - other.own_time if has_times else self.arrived_at - other.arrived_at


@dataclass(slots=True)
class _Latest:
    """The newest message with a field."""

    row: Row
    checksum: int
    size: int
    first_at: float
    """When the first of several equal messages arrived."""
    late_since: tuple[float, float] | None = None
    """The arrival and the own time of the older reading from which the pace is measured."""

    def is_clock_set_back(self, older: Row) -> bool:
        """Note a reading with an earlier time than this one."""
        arrived_at, own_time = self.late_since = self.late_since or (older.arrived_at, older.own_time)
        waited_s = older.arrived_at - arrived_at
        advanced_s = older.own_time - own_time
        if waited_s < CLOCK_RESET_S or not advanced_s:  # a clock may show only minutes
            return False
        self.late_since = older.arrived_at, older.own_time
        return abs(advanced_s - waited_s) <= PACE_TOLERANCE * waited_s


@dataclass(slots=True)
class Outcome:
    """What one message has caused."""

    rows: list[Row] = field(default_factory=list)
    heard: list[str] = field(default_factory=list)
    """The devices that have sent something new."""
    skipped: int = 0
    """Readings that were repeated or are ``missed``, or name no device."""
    missed: list[tuple[Cause, float]] = field(default_factory=list)
    """The overtaken readings that make no row although they may be new, each with its own time."""
    has_shared_values: bool = False
    senders: set[tuple[str, ...]] = field(default_factory=set)
    """The device of each part that was used, and the source's fields that it has."""


def wildcard_levels(pattern: str, topic: str) -> list[str] | None:
    """Return the levels that the wildcards stand for; None unless it covers the topic, or other pattern."""
    wanted = re.sub(r"^\$(share/[^/]+|queue)/", "", pattern).split("/")
    levels = topic.split("/")
    rest: list[str] = []
    if wanted[-1] == "#":
        wanted.pop()
        levels, rest = levels[: len(wanted)], levels[len(wanted) :]
    pairs = [*zip(wanted, levels, strict=False)]
    if len(wanted) != len(levels) or "#" in levels or any(want not in ("+", level) for want, level in pairs):
        return None
    return [level for want, level in pairs if want == "+"] + rest


def _without_overlaps(patterns: Iterable[str]) -> list[str]:
    """Return patterns that cover these, and of which no two match the same topic."""
    apart: list[str] = []
    waiting = [*patterns]
    while waiting:
        pattern = waiting.pop()
        for other in apart:
            if merged := _merged(pattern, other):
                apart.remove(other)
                waiting.append(merged)
                break
        else:
            apart.append(pattern)
    return sorted(apart)


def _merged(first: str, second: str) -> str | None:
    """Return the narrowest pattern that covers both; None if no topic matches both."""
    for wide, narrow in ((first, second), (second, first)):
        if wildcard_levels(wide, narrow) is not None:
            return wide
    levels: list[str] = []
    for left, right in zip_longest(first.split("/"), second.split("/")):
        if "#" in (left, right):
            return "/".join([*levels, "#"])
        if None in (left, right) or (left != right and "+" not in (left, right)):
            return None
        levels.append(left if left == right else "+")
    return "/".join(levels)


class RowMapper:
    """The mapping of one source. ``settings`` are ``SourceSpec.mapping``, and ``topic`` is that of its address."""

    def __init__(self, source: str, topic: str, settings: Mapping[str, Any]) -> None:
        self._source = source
        self._topic = topic
        self._device = settings.get("device", "")
        self._time = settings.get("time", "")
        self._zone = settings.get("time_zone", "")
        self._batch = settings.get("rows", "")
        self._stale_after_s = settings.get("stale_after_s", math.inf)
        self._fields = {name: _read_field(given, topic) for name, given in settings.get("fields", {}).items()}
        patterns = sorted({entry.topic for entry in self._fields.values()}) or [topic]
        self._is_joined = len(patterns) > 1
        self.topics = _without_overlaps(patterns)
        """What to subscribe to. A broker may send a message once for each subscription that covers it."""
        self.checksums = crc32(repr((topic, settings)).encode()), crc32(repr(self.topics).encode())
        """Of all settings, and of the topics."""
        fixed = {name for name, entry in self._fields.items() if not {"+", "#"} & {*entry.topic}}
        self._shared = fixed if len(fixed) < len(self._fields) else set()
        level = re.fullmatch(r"topic\[(-?\d+)\]", self._device)
        self._level = int(level[1]) if level else None
        self._latest: DeviceTable[dict[str, _Latest]] = DeviceTable()
        self._seen = SeenReadings()
        self._open: dict[str, Row] = {}
        """The rows that wait for further fields, oldest first."""
        self._first_at = math.inf

    def take(self, topic: str, payload: bytes, now: float, wall_s: float, *, is_retained: bool = False) -> Outcome:
        """Read a message; raises ``ValueError`` if it is unreadable."""
        bytes_max = BATCH_BYTES_MAX if self._batch else MESSAGE_BYTES_MAX
        messages = [_as_object(read_message(payload, takes_text=bool(self._fields), bytes_max=bytes_max))]
        if self._batch and isinstance(batch := value_at(messages[0], self._batch), list):
            messages = [*map(_as_object, batch)]
        parts = [(part, message) for message in messages for part in self._parts(topic, message, now, wall_s)]
        outcome = Outcome(self.due(now))
        for part, message in sorted(parts, key=lambda pair: pair[0].own_time):
            checksum = hash(orjson.dumps(message)) if part.own_time else 0
            if part.device == _UNKNOWN or self._is_outdated(part, checksum):
                if not is_retained:
                    self._take_outdated(part, checksum, outcome)
                continue
            if part.own_time:
                self._seen.add(part.device, part.own_time, checksum)
            outcome.senders.add((part.device, *(part.values if self._fields else ())))
            if is_retained:  # the broker repeats it at each subscription, however old it is
                part.arrived_at -= wall_s - part.own_time
                self._remember(part, checksum)
            elif part.device == _SHARED:
                outcome.has_shared_values = True
                self._remember(part, checksum)
            else:
                outcome.heard.append(part.device)
                outcome.rows += self._join(part, checksum)
        return outcome

    def sender_of_broken(self, topic: str, payload: bytes) -> str | None:
        """Return the device whose unreadable message was meant as JSON, if its topic tells."""
        levels = wildcard_levels(self._topic, topic)
        is_too_large = len(payload) > MESSAGE_BYTES_MAX or payload == DROPPED_JSON
        if levels is None or is_too_large or not begins_as_json(payload):
            return None
        return None if (device := self._device_of(topic, levels, {})) == _UNKNOWN else device

    def wake_at(self) -> float:
        """Return when ``due`` has the next row."""
        return next((row.arrived_at + JOIN_S for row in self._open.values()), math.inf)

    def due(self, now: float) -> list[Row]:
        """Return the rows that have waited long enough."""
        rows = []
        while self._open and self.wake_at() <= now:
            rows.append(self._close(next(iter(self._open))))
        return rows

    def _parts(self, topic: str, message: dict[str, Any], now: float, wall_s: float) -> list[Row]:
        """Return what one message says about each device."""
        by_device = {}
        if not self._fields:
            device = self._device_of(topic, [], message)
            by_device[device] = message
        needs_time = not self._is_joined
        for name, entry in self._fields.items():
            levels = wildcard_levels(entry.topic, topic)
            if levels is None:
                continue
            value = entry.read(message)
            if value is ABSENT:
                continue
            device = self._device_of(topic, levels, message)
            is_in_payload = device != _UNKNOWN and self._device and self._level is None
            if name in self._shared and not is_in_payload:
                device = _SHARED
            by_device.setdefault(device, {})[name] = value
            needs_time |= entry.topic == self._topic
        own_time, problem = self._read_time(message, wall_s, is_needed=needs_time)
        return [Row(values, topic, device, now, own_time, problem) for device, values in by_device.items()]

    def _read_time(self, message: dict[str, Any], wall_s: float, *, is_needed: bool) -> tuple[float, str]:
        """Return ``Row.own_time`` and ``Row.clock_problem``."""
        if not self._time:
            return 0.0, ""
        stamp = value_at(message, self._time)
        if stamp is ABSENT and not is_needed:
            return 0.0, ""
        try:
            return unix_time(stamp, self._zone, wall_s), ""
        except ValueError as error:
            return 0.0, str(error)

    def _device_of(self, topic: str, levels: list[str], message: dict[str, Any]) -> str:
        if not self._device:
            return ("/".join(levels) or self._source) if self._is_joined else topic
        if self._level is not None:
            key = value_at({"topic": topic.split("/")}, self._device)
        else:
            key = value_at(message, self._device)
        name = " ".join(str(key).split())
        return name if isinstance(key, str | int) and 0 < len(name) <= DEVICE_CHARS_MAX else _UNKNOWN

    def _names(self, part: Row) -> list[str]:
        return [*part.values] if self._fields else [part.topic] * bool(self._time)

    def _is_outdated(self, part: Row, checksum: int) -> bool:
        known = self._latest.get(part.device) or {}
        for name in self._names(part) if part.own_time else ():
            if latest := known.get(name):
                if checksum == latest.checksum:  # with a clock of whole seconds, a steady value looks like a repetition
                    latest.late_since = None  # any earlier times were a buffer that was sent again
                    return bool(part.own_time % 1) or part.arrived_at - latest.first_at >= 1
                if part.own_time < latest.row.own_time:
                    return not latest.is_clock_set_back(part)
        return False

    def _take_outdated(self, part: Row, checksum: int, outcome: Outcome) -> None:
        """Make a late row of a reading that has not come before. The last values of other fields are too new for it."""
        if part.device in (_UNKNOWN, _SHARED):
            outcome.skipped += 1
            return
        verdict = self._seen.judge(part.device, part.own_time, checksum)
        if verdict == "new":
            self._seen.add(part.device, part.own_time, checksum)
        if verdict == "new" and part.values.keys() >= self._fields.keys():
            part.is_late = True
            outcome.heard.append(part.device)
            outcome.rows.append(part)
            return
        outcome.skipped += 1
        if verdict != "repeated":
            outcome.missed.append(("late" if verdict == "new" else "old", part.own_time))

    def _remember(self, part: Row, checksum: int) -> None:
        if names := self._names(part):
            before = (self._latest.get(part.device) or {}).get(names[0])
            first_at = before.first_at if before and before.checksum == checksum else part.arrived_at
            latest = _Latest(part, checksum, len(orjson.dumps(part)), first_at)
            known = (self._latest.get(part.device) or {}) | dict.fromkeys(names, latest)
            self._latest.put(part.device, known, sum({id(kept): kept.size for kept in known.values()}.values()))

    def _join(self, part: Row, checksum: int) -> list[Row]:
        rows = []
        device = part.device
        self._first_at = min(self._first_at, part.arrived_at)
        if (row := self._open.get(device)) and self._begins_next_row(part, row):
            rows.append(self._close(device))
        self._remember(part, checksum)
        if not self._fields:
            return [part]
        row = self._open.setdefault(device, Row({}, part.topic, device, part.arrived_at))
        row.values |= part.values
        row.own_time = max(row.own_time, part.own_time)
        row.clock_problem = row.clock_problem or part.clock_problem
        if row.values.keys() | (self._latest.get(_SHARED) or {}) >= self._fields.keys():
            rows.append(self._close(device))
        return rows

    def _begins_next_row(self, part: Row, row: Row) -> bool:
        wait_s = part.seconds_after(row)
        if row.values.keys() & part.values or wait_s > JOIN_S:
            return True
        # After one lost message, a device that sends each second would have two moments in each row for ever.
        if (before := (self._latest.get(part.device) or {}).get(next(iter(part.values)))) is None:
            return False
        part.has_joined_late = wait_s > max(LATE_S_MIN, LATE_SHARE * part.seconds_after(before.row))
        return part.has_joined_late and before.row.has_joined_late  # once may be a delay in the network

    def _close(self, device: str) -> Row:
        row = self._open.pop(device)
        known = (self._latest.get(_SHARED) or {}) | (self._latest.get(device) or {})
        values = {
            name: latest.row.values[name]
            for name, latest in known.items()
            if self._fields[name].on_change or abs(row.seconds_after(latest.row)) <= self._stale_after_s
        } | row.values
        row.values = {name: values[name] for name in self._fields if name in values}
        is_new = row.arrived_at - self._first_at < min(EARLY_S, self._stale_after_s)
        row.is_early = is_new and len(row.values) < len(self._fields)
        return row


def _read_field(setting: str | dict[str, Any], default_topic: str) -> SensorField:
    if isinstance(setting, dict):
        return SensorField(**{"topic": default_topic, **setting})
    return SensorField(path=setting, topic=default_topic)


def _as_object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {"value": value}
