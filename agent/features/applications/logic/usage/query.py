"""Which usage a report is about, and how it is grouped."""

import calendar
import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from agent.foundation.errors import UsageError
from agent.wire.limits import NAME_CHARS_MAX
from agent.wire.usage_records import LEDGER_S, Ledger

KEPT_DAYS: Final = 460
"""15 months, so that a month can be compared with that of the year before while it is being billed."""
PERIODS: Final = ("month", "day", "hour")
GROUPS: Final = ("application", "model", "requested_model", "site", "site_id", "served_by", "residency", *PERIODS)
PARAMETERS: Final = ("month", "since", "until", "time_zone", "by", "application", "model", "withheld_from")
DEFAULT_GROUPS: Final = "application,model"
SITES_CHARS_MAX: Final = 8000
"""Of ``withheld_from``; no longer one fits into a URL."""
_DAY: Final = re.compile(r"2\d{3}-\d\d-\d\d", re.ASCII)
_MONTH: Final = re.compile(r"2\d{3}-(0[1-9]|1[0-2])", re.ASCII)


@dataclass(frozen=True, slots=True)
class UsageQuery:
    """Both days are included. An empty application or model means all."""

    since: date
    until: date
    zone: tzinfo
    by: tuple[str, ...]
    application: str = ""
    model: str = ""
    withheld_from: tuple[str, ...] = ()
    """Names of sites. The report leaves out all that theirs have, so that the parts add up."""

    @property
    def start(self) -> int:
        """The Unix time at which the first day begins."""
        return int(datetime.combine(self.since, time(), self.zone).timestamp())

    @property
    def end(self) -> int:
        """The Unix time at which the last day ends."""
        return int(datetime.combine(self.until + timedelta(1), time(), self.zone).timestamp())

    def overlaps(self, ledger: Ledger) -> bool:
        """Whether the ledger may have requests of these days, or is a gap in them."""
        if ledger.gap is not None:
            return self.start < ledger.gap.until
        return self.start - LEDGER_S < ledger.start < self.end

    def spell(self) -> dict[str, str]:
        """Return parameters that mean the same at every site, whatever its clock says."""
        return {
            "since": str(self.since),
            "until": str(self.until),
            "time_zone": str(self.zone),
            "by": ",".join(self.by),
            "application": self.application,
            "model": self.model,
            "withheld_from": ",".join(self.withheld_from),
        }


def read_query(given: Mapping[str, str], now: float) -> UsageQuery:
    """Read the parameters of a report; without any, it covers this month in UTC.

    Raises:
        UsageError: one is unknown or wrong, or the days are no longer kept.
    """
    for key, value in given.items():
        if key not in PARAMETERS:
            raise UsageError(f"unknown parameter {key!r:.80}", why=f"known: {', '.join(PARAMETERS)}")
        chars_max = SITES_CHARS_MAX if key == "withheld_from" else 2 * NAME_CHARS_MAX
        if len(value) > chars_max or not value.isprintable():
            raise UsageError(f"{key}: {value!r:.80} is too long, or no text")
    zone = _read_zone(given.get("time_zone") or "UTC")
    today = datetime.fromtimestamp(now, zone).date()
    since, until = _read_days(given, today)
    if since > until:
        raise UsageError(f"since ({since}) is later than until ({until})", mend="swap the two days")
    oldest = today - timedelta(KEPT_DAYS)
    if since < oldest:
        raise UsageError(f"usage is kept for {KEPT_DAYS} days", mend=f"begin with {oldest} or later")
    by = _read_groups(given.get("by") or DEFAULT_GROUPS)
    sites = tuple(given.get("withheld_from", "").replace(",", " ").split())
    return UsageQuery(since, until, zone, by, given.get("application", ""), given.get("model", ""), sites)


def _read_zone(name: str) -> tzinfo:
    if name == "UTC":  # also without tzdata
        return UTC
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        mend = "write it like Europe/Berlin; every site needs the package tzdata for that"
        raise UsageError(f"the time zone {name!r} is not known", mend=mend) from None


def _read_days(given: Mapping[str, str], today: date) -> tuple[date, date]:
    if given.get("month"):
        if given.get("since") or given.get("until"):
            raise UsageError("give either month, or since and until")
        return _read_month(given["month"], today)
    until = _read_day(given.get("until") or "today", today)
    if given.get("since"):
        return _read_day(given["since"], today), until
    return until.replace(day=1), until


def _read_month(text: str, today: date) -> tuple[date, date]:
    if text == "last":
        text = f"{today.replace(day=1) - timedelta(1):%Y-%m}"
    if not _MONTH.fullmatch(text):
        raise UsageError(f"{text!r} is no month", mend="write 2026-03, or last")
    first = date.fromisoformat(f"{text}-01")
    _, days = calendar.monthrange(first.year, first.month)
    return first, first.replace(day=days)


def _read_day(text: str, today: date) -> date:
    named = {"today": today, "yesterday": today - timedelta(1)}
    try:
        return date.fromisoformat(text) if _DAY.fullmatch(text) else named[text]
    except (KeyError, ValueError):
        raise UsageError(f"{text!r} is no day", mend="write 2026-03-29, today or yesterday") from None


def _read_groups(text: str) -> tuple[str, ...]:
    groups = tuple(dict.fromkeys(name.strip() for name in text.split(",")))
    for name in groups:
        if name not in GROUPS:
            raise UsageError(f"usage cannot be grouped by {name!r}", mend=f"choose among {', '.join(GROUPS)}")
    return groups
