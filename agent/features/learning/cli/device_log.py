"""Joins a log of devices and times, such as a maintenance log, with the readings that a site has kept."""

import re
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from agent.cli.shared.spreadsheet_rows import heading, plain_cell, read_sheet
from agent.config.sections.maintenance import is_time_zone
from agent.features.learning.cli.number_labels import make_label_reader, read_number_labels
from agent.features.learning.logic.labels import Task
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_values import AmbiguousCell, ValueReader
from agent.logic.bundles.notation import parse_notation
from agent.logic.bundles.number_and_date_parsing import Reading, parse_time

NAMED_MAX = 10
"""Devices or lines in a message: enough to show what is wrong."""
PERIODS_SENT = 5000
"""The site keeps them for readings that come late. So many fit into one request, and older ones get no readings."""
NIGHT_SHIFT_S = 12 * 3600
"""22:00 to 02:00 ends on the next day, but 14:00 to 13:00 is more likely a mistake."""
AHEAD_S_MAX = 25 * 3600
"""A line may end with today. A later end is a mistake, and would label all readings since its start."""
_HEADINGS = {
    "device": ("device", "machine"),
    "start": ("starttime", "start", "from", "time", "startdate", "date"),
    "end": ("endtime", "end", "until", "to", "enddate"),
    "day": ("startdate", "date", "day"),
    "end_day": ("enddate",),
}
_CLOCK = re.compile(r"(?<![^ ])(\d\d?:\d\d)(:\d\d)? ?([AP]M)?$", re.IGNORECASE)
_HAS_CLOCK = re.compile(r":|\d[Tt]\d|^[\dW-]{8,10}[ _]\d")
"""ISO 8601 also has times without a colon."""
_TIME_COLUMNS = ("start", "end", "day", "end_day")
_GIVE_FORMAT = "write it like 2026-07-01 14:30, or give a --time-format such as %d/%m/%Y, %m/%d/%y or %d.%m.%y"


class LogFormat(NamedTuple):
    """The options of ``atoll dataset import-log`` that say how to read the file."""

    device: str | None = None
    start: str | None = None
    end: str | None = None
    day: str | None = None
    end_day: str | None = None
    label: str | None = None
    all_as: str | None = None
    before: float | None = None
    time_zone: str | None = None
    time_format: str | None = None
    decimal: str | None = None
    date_order: Reading | None = None
    """No option: the order of day and month that the file shows."""

    def span(self, text: str) -> tuple[float, float]:
        """Return the first and last Unix time that a text can mean: it may be a day, or in the repeated autumn hour."""
        try:
            first, is_day = self.parse(text)
            last = first + timedelta(days=is_day)
        except (ValueError, OverflowError, re.error):
            raise UsageError(f"{text!r:.60} is no time", mend=_GIVE_FORMAT) from None
        if not (zone := first.tzinfo or (ZoneInfo(self.time_zone) if self.time_zone else None)):
            raise UsageError(f"{text!r} names no time zone", mend="give --time-zone, such as Europe/Berlin or UTC")
        return first.replace(tzinfo=zone).timestamp(), last.replace(tzinfo=zone, fold=1).timestamp()

    def parse(self, text: str) -> tuple[datetime, bool]:
        """Return the time as written, and whether it is a whole day. A spreadsheet formats each cell on its own."""
        if not self.time_format:
            order = self.date_order or ValueReader().find_date_order([text])
            return parse_time(text, order), not _HAS_CLOCK.search(text)
        day, *time_of_day = re.split("%[HIXc]", self.time_format)
        with suppress(ValueError):
            return datetime.strptime(text, self.time_format), not time_of_day  # noqa: DTZ007 - the zone follows
        clock_format = ""
        if clock := _CLOCK.search(text):
            text = f"{text[: clock.start()]}{clock[1]}{clock[2] or ':00'}{clock[3] or ''}"
            clock_format = " %I:%M:%S%p" if clock[3] else " %H:%M:%S"
        if not day.strip():
            raise ValueError(text)
        return datetime.strptime(text, day.strip() + clock_format), not clock  # noqa: DTZ007

    def period(self, cells: Mapping[str, str]) -> tuple[float, float]:
        """Return the start and end of a line, whose days and times of day may have separate columns."""
        start = cells["start"]
        end = cells["end"] or cells.get("end_day")
        if not end:
            raise UsageError("it has no end", mend="give today's date if it still lasts, or the start for a moment")
        if _CLOCK.match(start):
            if not cells.get("day"):
                raise UsageError(f"{start!r} names no day", mend="add it, or give --day COLUMN")
            start = _on_day(cells["day"], start)
        first = self.span(start)[0]
        if not _CLOCK.match(end):
            return first, self.span(end)[1]
        end = _on_day(cells.get("end_day") or start, end)
        if (last := self.span(end)[1]) < first and not cells.get("end_day"):
            next_day = self._replace(time_format=None).span(str(self.parse(end)[0] + timedelta(days=1)))[1]
            if next_day - first <= NIGHT_SHIFT_S:
                last = next_day
        return first, last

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


def _choose_columns(form: LogFormat, label_column: str) -> tuple[dict[str, Sequence[str]], dict[str, str]]:
    """Return the accepted headings and the needed columns, as ``read_sheet`` takes them."""
    headings: dict[str, Sequence[str]] = {**_HEADINGS, "label": ("label", heading(label_column))}
    required = ["device", "start"]
    for column in headings:
        given = getattr(form, column)
        if given:
            headings[column] = [heading(given)]
            required.append(column)
    needed = {column: f"--{column.replace('_', '-')} COLUMN" for column in required}
    # An end under an unknown heading must not be overlooked: silence would call the failure itself normal.
    needed["end"] = "--end COLUMN (that of the start if the log has only moments or days)"
    if not form.all_as:
        needed["label"] = "--label COLUMN or --all-as LABEL"
    return headings, needed


class DeviceLog:
    """Raises ``UsageError`` for whatever is unclear, with its line."""

    def __init__(self, text: str, path: Path, form: LogFormat, now: float, label_column: str = "label") -> None:
        if form.time_zone and (problem := is_time_zone(form.time_zone)):
            raise UsageError(f"--time-zone: {problem}")
        if form.label and form.all_as:
            raise UsageError("--label and --all-as exclude each other", mend="give one of them")
        if form.time_format and not re.search("%[YyGxc]", form.time_format):
            raise UsageError("--time-format has no year", mend="describe the date, such as %d/%m/%Y")
        self._path = path
        self._form = form
        self._now = now
        self._periods: dict[str, list[_Period]] = {}
        """Of each device, in the order of their ends."""
        headings, needed = _choose_columns(form, label_column)
        table, rows = read_sheet(text, path, headings, needed, has_comments=False)
        self._values = make_label_reader(table, form.decimal or "")
        if not form.time_format:
            self._form = form._replace(date_order=self._find_date_order(rows))
        if form.all_as:  # it is not written in the file's notation
            self._values = ValueReader(stated=parse_notation(form.decimal or ""))
        for line, cells in rows:
            try:
                period = self._period(line, cells, form.all_as or cells["label"])
            except UsageError as error:
                raise self._error(line, error.what, error.mend) from None
            self._periods.setdefault(cells["device"], []).append(period)

    def _find_date_order(self, rows: Sequence[tuple[int, Mapping[str, str]]]) -> Reading:
        times = [cells.get(column, "") for _, cells in rows for column in _TIME_COLUMNS]
        try:
            return self._values.find_date_order(times)
        except AmbiguousCell as error:
            line, _ = rows[error.row // len(_TIME_COLUMNS)]
            raise self._error(line, str(error), _GIVE_FORMAT) from None

    @property
    def lines(self) -> set[int]:
        """The numbers of the lines that count."""
        return {period.line for periods in self._periods.values() for period in periods}

    def match_devices(self, devices: Collection[str], *, skip_unknown: bool = False) -> dict[str, str]:
        """Find each line's device before ``joined``, and return the names that the log spells differently.

        A device without readings is refused. If it is misspelt, silence would call its failures normal.
        """
        known = sorted({*map(plain_cell, devices)})
        spellings: dict[str, list[str]] = {}
        for device in known:
            spellings.setdefault(_loose_name(device), []).append(device)
        renamed = {}
        for written, periods in [*self._periods.items()]:
            similar = spellings.get(_loose_name(written), [])
            if written in similar or (skip_unknown and not similar):
                continue
            if len(similar) != 1:
                raise UsageError(
                    f"{self._path} line {periods[0].line}: this site has kept no reading of {written!r:.80}",
                    why=f"it has those of {', '.join((similar or known)[:NAMED_MAX]) or 'no device'}",
                    mend="write the device as events do" + ("" if similar else ", or give --skip-unknown"),
                )
            renamed[written] = similar[0]
            self._periods.setdefault(similar[0], []).extend(self._periods.pop(written))
        self._periods = {device: self._without_nested(periods) for device, periods in self._periods.items()}
        return renamed

    def joined(self, readings: Iterable[Sequence[Any]], task: Task) -> list[list[Any]]:
        """Return the labelled ones of the site's readings, as the worker's ``sample_routes`` has both."""
        found = {}
        for device, at, _, *address in readings:
            periods = self._periods.get(plain_cell(device), [])
            place = bisect_right(periods, at, key=lambda period: period.end)
            if place < len(periods) and at >= periods[place].start - (self._form.before or 0):
                found[*address] = periods[place]
        labels = self._parse_labels({period.line for period in found.values()}, task)
        return [[*address, period.line, labels[period.line]] for address, period in found.items()]

    def list_periods(self, devices: Collection[str]) -> list[tuple[str, float, float, str]]:
        """Return device, start, end and label of the latest lines, with the names that the site has for the devices."""
        names = {plain_cell(device): device for device in devices}
        listed = [
            (names.get(device, device), period.start - (self._form.before or 0), period.end, period.label)
            for device, periods in self._periods.items()
            for period in periods
        ]
        return sorted(listed, key=lambda period: period[2])[-PERIODS_SENT:]

    def _period(self, line: int, cells: Mapping[str, str], label: str) -> _Period:
        period = _Period(*self._form.period(cells), line, label)
        if not cells["device"]:
            raise UsageError("it names no device", mend="repeat it in each line; merged cells are saved only once")
        if not label:
            raise UsageError("it has no label", mend="add one, or remove the line")
        if period.end < period.start:
            raise UsageError("it ends before it starts", mend="correct its times")
        if period.end > self._now + AHEAD_S_MAX:
            raise UsageError("it ends in the future", mend="correct its date or --time-format, or remove the line")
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

    def _parse_labels(self, lines: set[int], task: Task) -> Mapping[int, str | float]:
        labels = {period.line: period.label for periods in self._periods.values() for period in periods}
        if task == "class":
            return labels
        return read_number_labels(labels, lines, self._values, self._path)

    def _error(self, line: int, what: str, mend: str) -> UsageError:
        return UsageError(f"{self._path} line {line}: {what}", mend=mend)


def _on_day(day: str, clock: str) -> str:
    return f"{_CLOCK.sub('', day).strip()} {clock}"


def _loose_name(device: str) -> str:
    """Without case, blanks and dashes, which people vary, and without the leading zeros that spreadsheets drop."""
    parts = re.findall(r"\d+|[^\d\s_-]", device.casefold())
    return " ".join(part.lstrip("0") or "0" for part in parts)
