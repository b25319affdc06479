"""Gathers the readings of a stream into windows that its model can take, and says what it has left out."""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from agent.features.streams.logic.sensor_gaps import LEFT_OUT_MAX, GapFiller, LeftOut
from agent.features.streams.logic.source_spec import SourceSpec
from agent.features.streams.logic.stream_messages import StreamProblem
from agent.features.streams.logic.windows import DeviceTable, Windows
from agent.features.streams.workers.sinks.delivery import LOSS_SHOWN_S
from agent.features.streams.workers.sources.source import Reading
from agent.foundation.errors import UsageError
from agent.logic.serving.model_signature import Signature
from agent.wire.documents.stream import Stream

ERROR_CHARS_MAX: Final = 600
SEE_LIST: Final = "`atoll stream list` at that site shows the error"
_ANY_DEVICE: Final = ""
"""The key of a fault that the next usable reading of any device ends."""
_LATE: Final = "\0"
"""Begins the key under which the gaps of a device's late readings are filled."""
BEHIND_S: Final = 60.0
"""A longer wait for the model is more than a burst. It is also how long that stays reported."""
_FAILS: Final = "fails on the input"
_HAS_LOST: Final = "goes on without some values"
_NEVER_HAD: Final = "has never got some values"
"""Only advice, because a device may lack a sensor on purpose."""


class _Fault(NamedTuple):
    device: str
    at: float
    what: str
    why: str
    times: int = 1
    fields: tuple[str, ...] = ()


class SensorWindows:
    """The windows of one stream and source."""

    def __init__(self, stream: Stream, spec: SourceSpec) -> None:
        self._stream = stream
        self._spec = spec
        self.gaps = GapFiller(stream.fields, spec.mapping, stream.window)
        self.windows = Windows(stream.window, stream.every)
        self._faults: DeviceTable[_Fault] = DeviceTable()
        self._rejections: DeviceTable[_Fault] = DeviceTable()
        self._lost_at = self._behind_at = -math.inf
        self._fitting: Signature | None = None
        """Of the version that has last taken a reading."""

    def add(self, signature: Signature, reading: Reading, now: float) -> list[dict[str, Any]] | None:
        """Return the window that is now due; raises ``UsageError`` if the reading is left out.

        A late reading must be new, and the stream's window must be 1.
        """
        key = reading.device or reading.topic
        if reading.is_late:  # it says nothing about the sensors' present state, and must fill no newer gap
            return self.windows.add(self._row(signature, reading, _LATE + key), key)
        if reading.is_repeated:
            with suppress(UsageError):
                self.windows.add(self._row(signature, reading, key), key, is_repeated=True)
            return None
        if now - reading.arrived_at > BEHIND_S:
            self._behind_at = now
        try:
            row = self._row(signature, reading, key)
        except UsageError as error:
            is_gap = isinstance(error, LeftOut) and self.gaps.has_seen_fields
            if not is_gap or self.gaps.keeps_failing(key):
                self._note(key if is_gap else _ANY_DEVICE, now, _FAILS, f"{key}: {error}")
            raise
        self._faults.pop(key)
        self._faults.pop(_ANY_DEVICE)
        if stale := self.gaps.stale_fields(reading.values, key, reading.happened_at):
            self._note(key, now, _HAS_LOST, f"{key} no longer sends {', '.join(stale)}", stale)
        elif reading.clock_problem:
            self._note(key, now, "uses the time of arrival for readings", f"{key}: {reading.clock_problem}")
        elif empty := self.gaps.empty_fields(key):
            self._note(key, now, _NEVER_HAD, f"{key} sends no {', '.join(empty)}; check the sensor and `fields`", empty)
        lost = self.windows.lost
        rows = self.windows.add(row, key)
        if self.windows.lost > lost:
            self._lost_at = now
        return rows

    def _row(self, signature: Signature, reading: Reading, key: str) -> dict[str, Any]:
        """A reading that only a new version cannot take is not left out. It fails there, and so waits for a repair."""
        row_for = partial(
            self.gaps.row, reading=reading.values, key=key, at=reading.happened_at, is_early=reading.is_early
        )
        try:
            row = row_for(signature)
        except UsageError:
            if self._fitting is None or self._fitting == signature:
                raise
            return row_for(self._fitting)
        self._fitting = signature
        return row

    def rejected(self, reading: Reading, why: str, now: float) -> None:
        """Note that the model has failed on the window that ends with this reading."""
        key = reading.device or reading.topic
        self.windows.drop_gaps(key)
        times = before.times + 1 if (before := self._rejections.get(key)) else 1
        self._rejections.put(key, _Fault(key, now, _FAILS, f"{key}: {why}"[:ERROR_CHARS_MAX], times), ERROR_CHARS_MAX)

    def answered(self, reading: Reading) -> None:
        """Note that the model has answered for this reading's device."""
        self._rejections.pop(reading.device or reading.topic)

    def failing_devices(self, now: float) -> set[str]:
        """Return the devices that send, but get no answers or have lost a sensor."""
        return {fault.device for fault in self._recent_faults(now) if fault.what in (_FAILS, _HAS_LOST)}

    def sensor_faults(self, now: float) -> dict[str, tuple[str, ...]]:
        """Return the fields that each faulty device has no values for; none if its readings cannot be used at all."""
        kinds = (_FAILS, _HAS_LOST, _NEVER_HAD)
        return {fault.device: fault.fields for fault in self._recent_faults(now) if fault.what in kinds}

    def is_behind(self, now: float) -> bool:
        """Whether readings have lately waited long for the model."""
        return now - self._behind_at < BEHIND_S

    def _recent_faults(self, now: float) -> list[_Fault]:
        lasting = (fault for fault in self._rejections.values() if fault.times > LEFT_OUT_MAX)
        return [fault for fault in (*self._faults.values(), *lasting) if now - fault.at < self._spec.silent_after_s]

    def problems(self, now: float) -> Iterator[StreamProblem]:
        """Yield the latest fault of each kind. Healthy devices do not hide a faulty one."""
        stream = self._stream.name
        source = self._spec.name
        recent = {fault.what: fault.why for fault in self._recent_faults(now)}
        for what, why in recent.items():
            evidence = f"stream {stream} {what} from {source}"
            yield StreamProblem("stream-input", evidence, SEE_LIST, private=why, is_advice=what == _NEVER_HAD)
        if self.is_behind(now):
            evidence = f"stream {stream} has fallen behind the readings of {source}, so events are late"
            yield StreamProblem("stream-rate", evidence, "if this lasts, raise its `every` or use a faster model")
        if now - self._lost_at < LOSS_SHOWN_S:
            evidence = f"stream {stream} drops readings of {source}: its windows exceed their limit"
            yield StreamProblem("stream-limit", evidence, "lower window, set fields, or narrow the topic")

    def _note(self, key: str, now: float, what: str, why: str, fields: Sequence[str] = ()) -> None:
        self._faults.put(key, _Fault(key, now, what, why[:ERROR_CHARS_MAX], fields=tuple(fields)), ERROR_CHARS_MAX)
