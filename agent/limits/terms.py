"""What each limit counts, and over which time. Days and months are those of UTC."""

from datetime import UTC, datetime
from typing import Any, Final

from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import Balance, Limit

MINUTE_S: Final = 60.0
DAY_S: Final = 86_400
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


def find_period(limit: Limit, wall_s: float) -> int:
    """Return the number of a quota's day or month; 0 for other limits."""
    if limit in DAILY:
        return int(wall_s // DAY_S)
    if limit in MONTHLY:
        date = datetime.fromtimestamp(wall_s, UTC)
        return 12 * date.year + date.month - 1
    return 0


def find_start(limit: Limit, period: int) -> float:
    """Return the Unix time at which a quota's period begins."""
    if limit in DAILY:
        return float(period * DAY_S)
    year, month = divmod(period, 12)
    return datetime(year, month + 1, 1, tzinfo=UTC).timestamp()


def format_limit(limit: Limit, size: int) -> str:
    """Return a text like ``1,000 tokens per day``."""
    return f"{size:,} {KEYS[limit].replace('_', ' ')}"


def describe_balance(balance: Balance, size: int) -> dict[str, Any]:
    """Return the JSON that operators and applications get for one limit."""
    resets_at = None
    if balance.limit in QUOTAS:
        resets_at = int(find_start(balance.limit, balance.period + 1))
    remaining = max(0, int(size - balance.used - balance.held))
    used = round(balance.used)
    return {"limit": size, "used": used, "held": balance.held, "remaining": remaining, "resets_at": resets_at}
