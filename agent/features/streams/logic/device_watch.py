"""Remembers each device's last readings, and when the model's answer about it has changed, for the web UI."""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from agent.features.streams.logic.device_alarms import OTHER_CLASS, DatedClass, class_in
from agent.features.streams.logic.device_history import CURVES_MAX, Values
from agent.features.streams.logic.events import Event, may_be_overtaken
from agent.features.streams.logic.liveness import NAME_CHARS_MAX
from agent.features.streams.logic.sensor_values import number_of
from agent.features.streams.logic.window_requests import only_fields
from agent.features.streams.logic.windows import BYTES_MAX, DeviceTable
from agent.logic.serving.model_answers import Result
from agent.wire.documents.stream import Stream

READINGS_MAX: Final = 500
"""Of one device: more than a chart can show apart. Many devices share half of ``BYTES_MAX``, and get fewer each."""
CHANGES_MAX: Final = 100
"""Of one device: 50 alarms with their ends."""
ROW_BYTES, VALUE_BYTES, CHANGE_BYTES = 240, 56, 160
"""About what Python needs for each."""
_TIME: Final = itemgetter(0)


@dataclass(slots=True)
class Answers:
    """What the model has said about a device."""

    device: str
    changes: deque[DatedClass] = field(default_factory=lambda: deque(maxlen=CHANGES_MAX))
    answered_at: float | None = None
    """In monotonic time; None if it is known only from stored events."""
    late_until: float | None = None
    """The time of the change that only ends the last late answer."""


class DeviceWatch:
    """The devices of one stream and source. The driver keeps ``stream`` up to date."""

    def __init__(self, stream: Stream, unplotted: Iterable[str] = ()) -> None:
        """``unplotted``: the keys of a message that are no measurements."""
        self.stream = stream
        self._unplotted = frozenset(unplotted)
        self._readings: DeviceTable[deque[tuple[float, Values]]] = DeviceTable()
        self._answers: DeviceTable[Answers] = DeviceTable()

    def read(self, device: str, at: float, reading: dict[str, Any], *, is_late: bool = False) -> Values:
        """Keep the numbers of a reading that was measured at this Unix time, and return them."""
        device = device[:NAME_CHARS_MAX]
        chosen = only_fields(reading, self.stream.fields).items()
        numbers = ((name, number_of(value)) for name, value in chosen if name not in self._unplotted)
        values = dict(
            islice(((name[:NAME_CHARS_MAX], value) for name, value in numbers if value is not None), CURVES_MAX)
        )
        rows = self._readings.get(device) or deque()
        if is_late:
            insort(rows, (at, values), key=_TIME)
        else:
            rows.append((at, values))
        row_bytes = ROW_BYTES + VALUE_BYTES * len(values)
        fitting = BYTES_MAX // 2 // row_bytes // max(1, len(self._readings))
        while len(rows) > max(1, min(READINGS_MAX, fitting)):
            rows.popleft()
        self._readings.put(device, rows, row_bytes * len(rows))
        return values

    def answered(self, device: str, at: float, result: Result, now: float) -> None:
        """Note the answer to the reading of this Unix time. As in events, an unsure one changes nothing."""
        if result.label is not None and result.confidence is not None and result.confidence < self.stream.score_min:
            return
        self._add(device, at, _class_of(result)).answered_at = now

    def answered_late(self, device: str, at: float, result: Result, until: float) -> None:
        """Note the answer to a reading that is older than the newest answered one, which keeps the device's state.

        It lasts until the next reading, or until this Unix time if the readings of that time are forgotten.
        """
        device = device[:NAME_CHARS_MAX]
        if (answers := self._answers.get(device)) is None:
            return
        rows = self.readings(device)
        if 0 < (following := bisect_right(rows, at, key=_TIME)) < len(rows):
            until = rows[following][0]
        changes = [*answers.changes]
        place = bisect_right(changes, at, key=_TIME)
        afterwards = changes[place - 1][1] if place else None
        if place < len(changes) and changes[place][0] == answers.late_until:  # this answer prolongs that one
            _, afterwards = changes.pop(place)
        inserted = [(at, _class_of(result))]
        if place == len(changes) or until < changes[place][0]:
            inserted.append((until, afterwards))
            answers.late_until = until
        changes[place:place] = inserted
        # An earlier late answer has ended at this reading, and that end gives way.
        if place and changes[place - 1][0] == at:
            del changes[place - 1]
        answers.changes.clear()
        for change in changes:
            self._add(device, *change)

    def restore(self, events: Iterable[Event]) -> None:
        """Take the answers from before a restart out of the stream's events, the oldest first."""
        stream = self.stream
        if stream.events == "all" and stream.classes:  # no event tells when an alarm has ended
            return
        newer = [*self._answers.values()]
        self._answers = DeviceTable()
        by_device: defaultdict[str, list[DatedClass]] = defaultdict(list)
        for event in events:
            if event.get("model") == stream.model.partition(":")[0] and "topic" in event and "answer" in event:
                is_other_class = event["answer"] is None and bool(stream.classes)
                name = OTHER_CLASS if is_other_class else class_in(event.get("class", event["answer"]))
                classes = by_device[event.get("device") or event["topic"]]
                is_overtaken = may_be_overtaken(event) and classes and event["at"] <= classes[-1][0]
                place = bisect_left(classes, event["at"], key=_TIME) if is_overtaken else len(classes)
                classes.insert(place, (event["at"], name))
        for device, classes in by_device.items():
            for at, name in classes:
                self._add(device, at, name)
        for answers in newer:
            stored = self._answers.get(answers.device)
            stored_until = stored.changes[-1][0] if stored else 0.0
            # The last one stands in any case, because a device's clock may have been set back.
            *earlier, last = answers.changes
            for at, name in (*(change for change in earlier if change[0] > stored_until), last):
                self._add(answers.device, at, name).answered_at = answers.answered_at

    def forget(self, meets: Callable[[Event], bool | None]) -> None:
        """Drop the answers that name a person, and all readings, because any number in them may be the key."""
        self.forget_readings()
        for answers in [*self._answers.values()]:
            if meets({"device": answers.device, "answer": [name for _, name in answers.changes]}):
                self._answers.pop(answers.device)

    def forget_readings(self) -> None:
        """Drop the readings of all devices."""
        self._readings = DeviceTable()

    def readings(self, device: str) -> list[tuple[float, Mapping[str, float]]]:
        """Return the times and the numbers of a device's last readings, the oldest first."""
        return [*(self._readings.get(device) or ())]

    def answers(self, device: str) -> Answers | None:
        """Return what the model has said about a device, if anything."""
        return self._answers.get(device)

    def answered_since(self, since: float) -> Iterator[str]:
        """Yield the devices that have got an answer since this monotonic time."""
        for answers in self._answers.values():
            if answers.answered_at is not None and answers.answered_at >= since:
                yield answers.device

    def _add(self, device: str, at: float, name: str | None) -> Answers:
        device = device[:NAME_CHARS_MAX]
        answers = self._answers.get(device) or Answers(device)
        if not answers.changes or answers.changes[-1][1] != name:
            answers.changes.append((at, name))
        self._answers.put(device, answers, ROW_BYTES + CHANGE_BYTES * len(answers.changes))
        return answers


def _class_of(result: Result) -> str | None:
    return class_in(result.value if result.label is None else result.label)
