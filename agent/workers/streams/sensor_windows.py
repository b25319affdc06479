"""Gathers the readings of a stream into windows that its model can take, and says what it has left out."""

import math
from collections.abc import Iterator
from typing import Any, Final

from agent.foundation.errors import UsageError
from agent.serving.model_signature import Signature
from agent.streams.sensor_gaps import GapFiller, LeftOut
from agent.streams.source_spec import SourceSpec
from agent.streams.windows import DeviceTable, Windows
from agent.wire.documents.stream import Stream
from agent.wire.internal.stream_messages import StreamProblem
from agent.workers.streams.sinks.delivery import LOSS_SHOWN_S
from agent.workers.streams.sources.source import Reading

ERROR_CHARS_MAX: Final = 600
SEE_LIST: Final = "`atoll stream list` at that site shows the error"
_ANY_DEVICE: Final = ""
"""The key of a fault that the next usable reading of any device ends."""


class SensorWindows:
    """The windows of one stream and source."""

    def __init__(self, stream: Stream, spec: SourceSpec) -> None:
        self._stream, self._spec = stream, spec
        self.gaps, self.windows = GapFiller(stream.fields, spec.mapping), Windows(stream.window, stream.every)
        self._faults: DeviceTable[tuple[float, str, str]] = DeviceTable()
        self._lost_at = -math.inf

    def add(self, signature: Signature, reading: Reading, now: float) -> list[dict[str, Any]] | None:
        """Return the window that is now due; raises ``UsageError`` if the reading is left out."""
        key = reading.device or reading.topic
        try:
            row = self.gaps.row(signature, reading.values, key, reading.happened_at)
        except UsageError as error:
            is_gap = isinstance(error, LeftOut) and self.gaps.has_seen_fields
            if not is_gap or self.gaps.keeps_failing(key):
                self._note(key if is_gap else _ANY_DEVICE, now, "fails on the input", f"{key}: {error}")
            raise
        self._faults.pop(key)
        self._faults.pop(_ANY_DEVICE)
        if stale := self.gaps.stale_fields(reading.values, key):
            self._note(key, now, "goes on without some values", f"{key} no longer sends {', '.join(stale)}")
        elif reading.clock_problem:
            self._note(key, now, "uses the time of arrival for readings", f"{key}: {reading.clock_problem}")
        lost, rows = self.windows.lost, self.windows.add(row, key)
        if self.windows.lost > lost:
            self._lost_at = now
        return rows

    def problems(self, now: float) -> Iterator[StreamProblem]:
        """Yield the latest fault of each kind. Healthy devices do not hide a faulty one."""
        stream, source = self._stream.name, self._spec.name
        recent = {what: why for at, what, why in self._faults.values() if now - at < self._spec.silent_after_s}
        for what, why in recent.items():
            yield StreamProblem("stream-input", f"stream {stream} {what} from {source}", SEE_LIST, private=why)
        if now - self._lost_at < LOSS_SHOWN_S:
            evidence = f"stream {stream} drops readings of {source}: its windows exceed their limit"
            yield StreamProblem("stream-limit", evidence, "lower window, set fields, or narrow the topic")

    def _note(self, key: str, now: float, what: str, why: str) -> None:
        self._faults.put(key, (now, what, why[:ERROR_CHARS_MAX]), ERROR_CHARS_MAX)
