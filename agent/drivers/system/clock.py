"""The system's clocks: monotonic for decisions, wall-clock for display, timestamps and certificates."""

import time
from datetime import UTC, datetime


def monotonic_s() -> float:
    """Return seconds of the monotonic clock, the time of all machines."""
    return time.monotonic()


def wall_s() -> float:
    """Return Unix time in seconds."""
    return time.time()  # noqa: TID251 - the one place


def thread_cpu_s() -> float:
    """Return the CPU time that this thread has taken, seconds."""
    return time.thread_time()


def second_of_day(unix_s: float, time_zone: str = "") -> float:
    """Return the seconds since midnight in a time zone; by default in this machine's."""
    from zoneinfo import ZoneInfo  # noqa: PLC0415 - only the control process needs it

    local = datetime.fromtimestamp(unix_s, ZoneInfo(time_zone) if time_zone else None)
    return local.hour * 3600.0 + local.minute * 60 + local.second


def wall() -> datetime:
    """Return the current UTC time."""
    return datetime.now(UTC)
