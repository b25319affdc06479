"""Keeps a device's state right when a reading is answered after newer ones, because it has failed or arrived late.

Its answer may be a change, and a receiver takes the last event of a device for its state. So the device's newest answer
is then reported again. Failed readings outlast a restart, so the newest answers are stored while any of them waits.
"""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import orjson

from agent.features.streams.logic.events import Event, may_be_overtaken
from agent.features.streams.logic.windows import DeviceTable
from agent.logic.serving.model_answers import Result

ANSWER_BYTES: Final = 1024
"""What an answer counts towards the limit of the table."""
QUIET_S: Final = 2.0
"""After a late change, the present answer waits for so long, because further ones usually follow."""
BUFFER_PAUSE_S_MAX: Final = 60.0
"""A device that has sent no late reading for longer has emptied its buffer."""


class Newest(NamedTuple):
    """The answer to a device's newest reading."""

    device: str
    about: Event
    """What its events say about the reading."""
    result: Result | None
    """None if the stream reports every answer anyway."""


class LateAnswers:
    """The newest answers of one stream and source. ``now`` is on the monotonic clock."""

    def __init__(self) -> None:
        self._newest: DeviceTable[Newest] = DeviceTable()
        self._due_at: dict[str, float] = {}
        """When the newest answer of a device is to be reported again."""
        self._late_at: dict[str, float] = {}
        self._changed: set[str] = set()
        self._stored: set[str] = set()

    def note(self, device: str, about: Event, result: Result | None, now: float) -> float | None:
        """Take an answer. Return the Unix time of the device's newest answered reading, unless it is this one."""
        newest = self._newest.get(device)
        if newest and may_be_overtaken(about) and _order(newest.about) > _order(about):
            self._due_at.setdefault(device, now + QUIET_S * ("late" in about))
            return float(newest.about["at"])
        self._due_at.pop(device, None)
        self._changed.add(device)
        for dropped in self._newest.put(device, Newest(device, about, result), ANSWER_BYTES):
            self._drop(dropped.device)
        return None

    def continues_buffer(self, device: str, now: float) -> bool:
        """Note an overtaken late reading, and return whether the device has lately sent another."""
        before, self._late_at[device] = self._late_at.get(device, -math.inf), now
        return now - before <= BUFFER_PAUSE_S_MAX

    def has_newer(self, device: str, at: float) -> bool:
        """Whether a reading of the device has been answered that is not older than this Unix time."""
        newest = self._newest.get(device)
        return newest is not None and newest.about["at"] >= round(at, 3)

    def note_failure(self, device: str) -> None:
        """Have a device's newest answer stored, because its failed reading may be a late one."""
        if self._newest.get(device):
            self._changed.add(device)

    def take_overtaken(self, now: float) -> list[Newest]:
        """Return the newest answers that an older one has followed, and that are due."""
        due = [device for device, due_at in self._due_at.items() if due_at <= now]
        for device in due:
            del self._due_at[device]
        return [newest for device in due if (newest := self._newest.get(device))]

    def forget(self, meets: Callable[[Event], bool | None]) -> None:
        """Drop the answers that meet a condition, or may meet it."""
        for device, about, result in [*self._newest.values()]:
            answer = [result.label, result.value] if result else None
            if meets(about | {"answer": answer}) is not False:
                self._drop(device)

    def take_changes(self, *, is_needed: bool, is_complete: bool) -> dict[str, bytes | None]:
        """Return what the copy on disk lacks, by device. None deletes an entry, and all go unless ``is_needed``."""
        devices = self._changed if is_needed else set()
        if is_complete or not is_needed:
            devices |= self._stored
        self._changed = set()
        entries = {device: _encoded(self._newest.get(device)) if is_needed else None for device in devices}
        self._stored -= devices
        self._stored |= {device for device, entry in entries.items() if entry}
        return entries

    def restore(self, entry: bytes) -> None:
        """Take an entry that ``take_changes`` has made."""
        device, about, fields = orjson.loads(entry)
        self._newest.put(device, Newest(device, about, Result(**fields) if fields else None), ANSWER_BYTES)
        self._stored.add(device)

    def _drop(self, device: str) -> None:
        self._newest.pop(device)
        self._late_at.pop(device, None)
        self._due_at.pop(device, None)
        if device in self._stored:
            self._changed.add(device)
        else:
            self._changed.discard(device)


def _order(about: Event) -> tuple[float, bool]:
    """Of two readings with the same time, one that has not failed came later, because the other was waiting then."""
    return about["at"], not may_be_overtaken(about)


def _encoded(newest: Newest | None) -> bytes | None:
    """Keep only the part of a result that a stream of changes reports."""
    if newest is None:
        return None
    result = newest.result
    fields: Event | None = None
    if result and result.label is not None:
        fields = {"label": result.label, "confidence": result.confidence}
    elif result and result.detections is None:
        fields = {"value": result.value}
    return orjson.dumps([newest.device, newest.about, fields])
