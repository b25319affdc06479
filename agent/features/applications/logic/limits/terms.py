"""What each limit counts, and over which time."""

from datetime import UTC, datetime, time, timedelta, tzinfo
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

from agent.features.applications.logic.answers import LimitBalance
from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import Balance, Limit
from agent.wire.usage_records import QUARTER_S

MINUTE_S: Final = 60.0
DAY_S: Final = 86_400
DEBT_MINUTES_MAX: Final = 10
"""Use beyond a rate is paid back by waiting, but one huge request must not stop an application for hours."""
CUT_OFF_S: Final = 3.0
"""A site is cut off if its reports, or a recall, have had no answer for so long: a lost message is repeated sooner."""
PERIODS_KEPT: Final = 3
"""A clock that jumps and is then corrected finds the counts of the true day again."""

DAILY: Final = frozenset({Limit.TOKENS_PER_DAY, Limit.REQUESTS_PER_DAY})
MONTHLY: Final = frozenset({Limit.TOKENS_PER_MONTH, Limit.REQUESTS_PER_MONTH})
QUOTAS: Final = DAILY | MONTHLY
RATES: Final = frozenset({Limit.TOKENS_PER_MINUTE, Limit.REQUESTS_PER_MINUTE})
OF_TOKENS: Final = frozenset({Limit.TOKENS_PER_MONTH, Limit.TOKENS_PER_DAY, Limit.TOKENS_PER_MINUTE})
KEYS: Final = {limit: limit.name.lower() for limit in Limit}
"""As in a catalog file."""


def read_limits(entry: ApplicationEntry) -> dict[Limit, int]:
    """Return the size of each limit that is set."""
    return {limit: getattr(entry, key) for limit, key in KEYS.items() if getattr(entry, key)}


def read_zone(entry: ApplicationEntry) -> tzinfo:
    """Return the time zone of the quotas. ``atoll apply`` has checked it; a site that lacks it must still serve."""
    if entry.time_zone == "UTC":
        return UTC
    try:
        return ZoneInfo(entry.time_zone)
    except (KeyError, ValueError, OSError):
        return UTC


def find_period(limit: Limit, wall_s: float, zone: tzinfo) -> int:
    """Return the number of the quarter of an hour with which a quota's day or month begins; 0 for other limits.

    After a change of the time zone, the counts of the former day thus do not pass for those of the new one.
    """
    if limit not in QUOTAS:
        return 0
    return _find_first_quarter(limit, int(wall_s // QUARTER_S), zone)


@lru_cache(maxsize=1024)  # each report asks several times; this holds all quotas of 256 zones
def _find_first_quarter(limit: Limit, quarter: int, zone: tzinfo) -> int:
    day = datetime.fromtimestamp(quarter * QUARTER_S, zone).date()
    if limit in MONTHLY:
        day = day.replace(day=1)
    return max(0, int(datetime.combine(day, time(), zone).timestamp() // QUARTER_S))


@lru_cache(maxsize=1024)  # for the headers of each response
def find_end(limit: Limit, period: int, zone: tzinfo) -> float:
    """Return the Unix time at which a quota's period ends."""
    first = datetime.fromtimestamp(period * QUARTER_S, zone).date()
    following = first + timedelta(1)
    if limit in MONTHLY:
        following = (first.replace(day=1) + timedelta(31)).replace(day=1)
    return datetime.combine(following, time(), zone).timestamp()


def format_limit(limit: Limit, size: int) -> str:
    """Return a text like ``1,000 tokens per day``."""
    return f"{size:,} {KEYS[limit].replace('_', ' ')}"


def describe_balance(balance: Balance, size: int, zone: tzinfo) -> LimitBalance:
    """Return the JSON that operators and applications get for one limit."""
    resets_at = None
    if balance.limit in QUOTAS:
        resets_at = int(find_end(balance.limit, balance.period, zone))
    remaining = max(0, int(size - balance.used - balance.held))
    used = round(balance.used)
    return LimitBalance(limit=size, used=used, held=balance.held, remaining=remaining, resets_at=resets_at)


def find_fullest(size: int) -> int:
    """Return the most that a rate's bucket holds: after ``DEBT_MINUTES_MAX``, it has room for one."""
    return (1 + DEBT_MINUTES_MAX) * size - 1


def share_places(free: int, scale: float) -> int:
    """Return how many of the free places a site may take; ``scale``: 1 divided by its share.

    Shares are rounded down, so that they add up to no more than is free. Each site may take one all the same, or a
    small limit would admit nothing.
    """
    return max(1, int(free / scale)) if free > 0 else 0
