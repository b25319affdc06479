"""The hours of the week in which a site may restart, by the clock on its wall."""

import re
from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

from agent.foundation.frozen_struct import Struct

_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_DAY_RANGE = "(?:{0})(?:-(?:{0}))?".format("|".join(_DAYS))
_TIME = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
WINDOW = re.compile(rf"(?:({_DAY_RANGE}(?:, ?{_DAY_RANGE})*) )?({_TIME})-({_TIME}|24:00)", re.IGNORECASE | re.ASCII)


class ClosedUntil(Struct):
    """The beginning of the next window."""

    at_s: int
    """Unix time."""
    local: str
    """The same for a person, in the site's time zone."""


class MaintenanceWindows(Struct):
    """Without any window, a site may always restart."""

    windows: tuple[str, ...] = ()
    """Each matches ``WINDOW``. Its days are those on which it begins."""
    time_zone: str = ""
    """Empty: that of the machine."""

    def closed_until(self, wall_s: float) -> ClosedUntil | None:
        """Return when the next window begins; None if the site may restart at this Unix time."""
        if not self.windows:
            return None
        zone = ZoneInfo(self.time_zone) if self.time_zone else None
        today = datetime.combine(datetime.fromtimestamp(wall_s, zone).date(), time(), zone)
        days = [today + timedelta(days=number) for number in range(-1, len(_DAYS) + 1)]
        spans = (span for window in self.windows for span in _spans(window, days))
        if (begin_s := min(begin_s for begin_s, end_s in spans if wall_s < end_s)) <= wall_s:
            return None
        return ClosedUntil(int(begin_s), f"{datetime.fromtimestamp(begin_s, zone).astimezone(zone):%a %F %H:%M %Z}")


ALWAYS = MaintenanceWindows()


def _spans(window: str, midnights: list[datetime]) -> list[tuple[float, float]]:
    """Unix times of the window's beginning and end, on those of the days that it names."""
    parts = WINDOW.fullmatch(window.lower())
    assert parts is not None, "the settings were checked"
    weekdays = _weekdays(parts[1] or "mon-sun")
    begin, end = (timedelta(hours=int(text[:2]), minutes=int(text[3:])) for text in (parts[2], parts[3]))
    if end <= begin:
        end += timedelta(days=1)
    spans = (((day + begin).timestamp(), (day + end).timestamp()) for day in midnights if day.weekday() in weekdays)
    # A window in the hour that daylight saving time skips comes an hour later, and not a week later.
    return [
        (begin_s, end_s if end_s > begin_s else begin_s + (end - begin).total_seconds()) for begin_s, end_s in spans
    ]


def _weekdays(text: str) -> set[int]:
    """The numbers of days such as ``fri-mon, wed``."""
    week = len(_DAYS)
    ranges = ((_DAYS.index(days.strip()[:3]), _DAYS.index(days[-3:])) for days in text.split(","))
    return {(first + step) % week for first, last in ranges for step in range((last - first) % week + 1)}
