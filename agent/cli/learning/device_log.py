"""Joins a log of devices and times, such as a maintenance log, with the readings that a site has kept."""

import math
import re
from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from agent.cli.shared.spreadsheet_rows import heading, plain_cell, read_rows
from agent.config.sections.maintenance import is_time_zone
from agent.foundation.errors import UsageError
from agent.learning.labels import Task

DEVICES_NAMED_MAX = 10
"""In an error: enough to show how they are spelt."""
_HEADINGS = {"device": ("device", "machine"), "start": ("start", "from", "time", "date"), "end": ("end", "until", "to")}


class LogFormat(NamedTuple):
    """The options of ``atoll dataset import-log`` that say how to read the file."""

    device: str | None = None
    start: str | None = None
    end: str | None = None
    label: str | None = None
    all_as: str | None = None
    before: float | None = None
    time_zone: str | None = None
    time_format: str | None = None

    def span(self, text: str) -> tuple[float, float]:
        """Return the first and last Unix time that a text can mean: it may be a day, or in the repeated autumn hour."""
        try:
            if self.time_format:
                first = datetime.strptime(text, self.time_format)  # noqa: DTZ007 - the zone follows
                is_day = not re.search("%[HIXc]", self.time_format)
            else:
                first, is_day = datetime.fromisoformat(text), len(text) <= len("2026-07-01")
            last = first + timedelta(days=is_day)
        except (ValueError, OverflowError, re.error):
            mend = "write it like 2026-07-01 14:30, or give a --time-format such as '%d.%m.%Y %H:%M'"
            raise UsageError(f"{text!r:.60} is no time", mend=mend) from None
        if not (zone := first.tzinfo or (ZoneInfo(self.time_zone) if self.time_zone else None)):
            raise UsageError(f"{text!r} names no time zone", mend="give --time-zone, such as Europe/Berlin or UTC")
        return first.replace(tzinfo=zone).timestamp(), last.replace(tzinfo=zone, fold=1).timestamp()

    def end_of_log(self, text: str) -> float:
        """Read ``--complete-until``, which is written like the file's times or in ISO 8601."""
        with suppress(UsageError):
            return self.span(text)[1]
        return self._replace(time_format=None).span(text)[1]


class _Period(NamedTuple):
    start: float
    end: float
    """The first moment after it."""
    line: int
    label: str


class DeviceLog:
    """Raises ``UsageError`` for whatever is unclear, with its line."""

    def __init__(self, text: str, path: Path, form: LogFormat, label_column: str = "label") -> None:
        if form.time_zone and (problem := is_time_zone(form.time_zone)):
            raise UsageError(f"--time-zone: {problem}")
        if form.label and form.all_as:
            raise UsageError("--label and --all-as exclude each other", mend="give one of them")
        self._path, self._form = path, form
        self._periods: dict[str, list[_Period]] = {}
        """Of each device, in the order of their ends."""
        usual = {**_HEADINGS, "label": ("label", heading(label_column))}
        headings = {key: [heading(name)] if (name := getattr(form, key)) else usual[key] for key in usual}
        needed = {key: f"--{key} COLUMN" for key in usual if key in ("device", "start") or getattr(form, key)}
        needed |= {} if form.all_as else {"label": "--label COLUMN or --all-as LABEL"}
        for line, cells in read_rows(text, path, headings, needed, has_comments=False):
            try:
                period = self._period(line, cells["start"], cells.get("end", ""), form.all_as or cells["label"])
            except UsageError as error:
                raise self._error(line, error.what, error.mend) from None
            self._periods.setdefault(cells["device"], []).append(period)
        self._periods = {device: self._without_nested(periods) for device, periods in self._periods.items()}
        self.lines = sum(map(len, self._periods.values()))

    def require_known(self, devices: Collection[str]) -> None:
        """Refuse a device without readings. If it is misspelt, silence would call its failures normal."""
        known = {*map(plain_cell, devices)}
        for device, periods in self._periods.items():
            if device not in known:
                raise UsageError(
                    f"{self._path} line {periods[0].line}: this site has kept no reading of {device!r:.80}",
                    why=f"it has those of {', '.join(sorted(known)[:DEVICES_NAMED_MAX]) or 'no device'}",
                    mend="write the device as events do, or give --skip-unknown",
                )

    def joined(self, readings: Iterable[Sequence[Any]], task: Task) -> list[list[Any]]:
        """Return the labelled ones of the site's readings, as ``agent.workers.learning.sample_routes`` has both."""
        found = {}
        for device, at, _, *address in readings:
            periods = self._periods.get(plain_cell(device), [])
            place = bisect_right(periods, at, key=lambda period: period.end)
            if place < len(periods) and at >= periods[place].start - (self._form.before or 0):
                found[*address] = periods[place]
        return [[*address, period.line, self._label(period, task)] for address, period in found.items()]

    def _period(self, line: int, start: str, end: str, label: str) -> _Period:
        period = _Period(self._form.span(start)[0], self._form.span(end or start)[1], line, label)
        if not label:
            raise UsageError("it has no label", mend="add one, or remove the line")
        if period.end < period.start:
            raise UsageError("it ends before it starts", mend="correct its times")
        if period.end == period.start and not self._form.before:
            raise UsageError("it names a moment and no period", mend="add its end, or give a time such as --before 2h")
        return period

    def _without_nested(self, periods: list[_Period]) -> list[_Period]:
        kept: list[_Period] = []
        for period in sorted(periods, key=lambda period: (period.start, -period.end)):
            if kept and period.start < kept[-1].end and period.label != kept[-1].label:
                raise self._error(period.line, f"line {kept[-1].line} has another label for that time", "keep one")
            if not kept or period.end > kept[-1].end:
                kept.append(period)
        return kept

    def _label(self, period: _Period, task: Task) -> str | float:
        if task == "class":
            return period.label
        with suppress(ValueError):
            if math.isfinite(number := float(period.label)):
                return number
        raise self._error(period.line, f"{period.label!r:.60} is no label", "write a plain number such as 1234.5")

    def _error(self, line: int, what: str, mend: str) -> UsageError:
        return UsageError(f"{self._path} line {line}: {what}", mend=mend)
