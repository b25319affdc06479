"""Deals with a reading's gaps before it enters a window, where one gap would spoil many requests."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import orjson

from agent.features.streams.logic.sensor_values import is_gap, number_of
from agent.features.streams.logic.window_requests import READINGS, Binding, bindings, only_fields
from agent.features.streams.logic.windows import DeviceTable
from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import MISSING
from agent.logic.serving.model_signature import Signature

LEFT_OUT_MAX: Final = 2
"""More readings of a device in a row are a fault, and no longer a gap."""


class LeftOut(UsageError):
    """A reading lacks what the model needs."""

    def __init__(self, name: str, reading: dict[str, Any]) -> None:
        if name in reading:
            what = f"field {name!r} is {orjson.dumps(reading[name]).decode():.60}"
            mend = "check the sensor"
            super().__init__(what, why="the model cannot take that", mend=mend)
        else:
            super().__init__(f"a reading has no field {name!r}", mend="check the sensor, `fields` and the topic")


@dataclass(slots=True)
class _Device:
    last: dict[str, tuple[Any, float]] = field(default_factory=dict)
    """The last usable value of each field, and its time."""
    left_out: int = 0
    gaps: dict[str, int] = field(default_factory=dict)
    """In how many successive readings each field has had no value."""


class GapFiller:
    """Prepares the readings of one stream and source."""

    def __init__(self, stream_fields: Sequence[str], mapping: Mapping[str, Any], window: int = 1) -> None:
        self._window = window
        source_fields = [*mapping.get("fields", ())]
        stale_after_s = mapping.get("stale_after_s", math.inf)
        # A table has no order, so only the stream can choose several fields for one input.
        self.fields = stream_fields or (source_fields if len(source_fields) == 1 else ())
        self._source_fields = source_fields
        self._stale_after_s = stale_after_s
        self._devices: DeviceTable[_Device] = DeviceTable()
        self._seen: set[str] = set()
        """The model's fields that any device has sent. Another one is probably misspelt, and so is no gap."""

    def row(
        self, signature: Signature, reading: dict[str, Any], key: str, at: float, *, is_early: bool = False
    ) -> dict[str, Any]:
        """Return the row for the window of device ``key``. What an early reading lacks is yet to come, and no gap.

        Raises:
            LeftOut: it has no value, or a gap that cannot be filled.
            UsageError: the fields do not fit the model.
        """
        given = only_fields(reading, self.fields)
        device = self._devices.get(key) or _Device()
        bound = bindings(signature, {*given, *device.last, *self._source_fields}, self.fields)
        needed = {name: binding for binding in bound for name in binding.fields or self._source_fields}
        fresh = {name for name, binding in needed.items() if binding.converted(given.get(name)) is not None}
        self._seen = needed.keys() & {*self._seen, *given}
        device.last = {name: last for name, last in device.last.items() if name in needed}
        device.last |= {name: (given[name], at) for name in fresh}
        gaps = [name for name in needed if name not in fresh]
        # A message may leave out an optional parameter to ask for its default.
        omitted = {name for name in gaps if needed[name].is_optional and name not in given}
        self._count_gaps(device, gaps, omitted)
        needed |= self._bindings_taking_gaps(device, needed, given)
        self._devices.put(key, device, len(orjson.dumps(device)))
        recent = {name: value for name, (value, then) in device.last.items() if abs(at - then) <= self._stale_after_s}
        row = dict(given)
        to_fill = [name for name in gaps if name not in omitted]
        lacking = [name for name in to_fill if not self._fill(row, name, needed[name], recent.get(name))]
        if is_early:
            lacking += [name for name in to_fill if name not in given]
        if not fresh:
            lacking += _lacking_without_fresh_value(gaps, needed, given)
        if not lacking:
            device.left_out = 0
            return row
        # Other kinds of device and message share the topic, such as a lamp or a battery's report.
        device.left_out += bool(needed.keys() & given or (device.last and not recent))
        raise LeftOut(lacking[0], given)

    def _count_gaps(self, device: _Device, gaps: Sequence[str], omitted: set[str]) -> None:
        """Count for how many readings in a row each watched field has had no value."""
        unwatched = omitted.difference(self._source_fields, self.fields)
        device.gaps = {name: device.gaps.get(name, 0) + 1 for name in gaps if name not in unwatched}

    def _bindings_taking_gaps(
        self, device: _Device, needed: Mapping[str, Binding], given: Mapping[str, Any]
    ) -> dict[str, Binding]:
        """Return new bindings for the fields whose gap is passed on to code that takes whole readings.

        Such code may look for a null to tell a broken sensor. A short gap is filled if it would spoil windows.
        """
        return {
            name: replace(needed[name], takes_gaps=True)
            for name, count in device.gaps.items()
            if needed[name].type == READINGS and name in given and (self._window == 1 or count > LEFT_OUT_MAX)
        }

    @property
    def has_seen_fields(self) -> bool:
        """Whether any device has sent a field that the model needs."""
        return bool(self._seen)

    def keeps_failing(self, key: str) -> bool:
        """Whether a device's readings are left out one after the other."""
        return (self._devices.get(key) or _Device()).left_out > LEFT_OUT_MAX

    def stale_fields(self, reading: dict[str, Any], key: str, at: float) -> list[str]:
        """Return the fields that the model has got from this device before, and that have stopped having values."""
        device = self._devices.get(key) or _Device()
        return [
            name
            for name, (_, then) in device.last.items()
            if (name in self._source_fields and name not in reading)
            or (device.gaps.get(name, 0) > LEFT_OUT_MAX and at - then > self._stale_after_s)
        ]

    def empty_fields(self, key: str) -> list[str]:
        """Return the fields that have had no value in any of a device's readings."""
        device = self._devices.get(key) or _Device()
        return [name for name, count in device.gaps.items() if count > LEFT_OUT_MAX and name not in device.last]

    def _fill(self, row: dict[str, Any], name: str, binding: Binding, last: Any) -> bool:
        """Close a gap in the row; False if that is not possible."""
        is_stale = name in self._source_fields and name not in row
        is_number = binding.type in ("float", "int", "bool") or number_of(last) is not None
        if binding.takes_gaps and name in self._seen and _is_blank(row.get(name)):
            row[name] = None
        elif _is_written_number(row.get(name)):  # no gap, but a number that does not fit
            return False
        elif last is not None and is_number and not is_stale:  # a text may be an event, such as a button's "double"
            row[name] = last
        elif binding.is_optional:
            row.pop(name, None)
        elif binding.type in ("", READINGS) and binding.column is None and name in row:
            row[name] = None
        else:
            return False
        return True


def _lacking_without_fresh_value(
    gaps: Sequence[str], needed: Mapping[str, Binding], given: Mapping[str, Any]
) -> list[str]:
    """Return the gaps that rule out a reading which has no value at all.

    A row of only old values would be made up, and so would a table model's answer to none.
    """
    return [name for name in gaps if name not in given or needed[name].column or not needed[name].takes_gaps]


def _is_blank(value: Any) -> bool:
    """Whether a value says "unknown". Any other, such as ``"21,5"``, must not pass as a gap for ever."""
    return is_gap(value) or str(value).strip().lower() in {*MISSING, "unknown", "unavailable"}


def _is_written_number(value: Any) -> bool:
    """Whether a value is a number in some notation, such as ``"21,5"`` or ``"1.250.000"``."""
    return number_of(str(value).replace(",", "").replace(".", "")) is not None
