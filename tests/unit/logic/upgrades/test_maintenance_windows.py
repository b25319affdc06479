"""Windows follow the site's own clock."""

from datetime import datetime

import pytest

from agent.config.layers import parse_own
from agent.foundation.errors import ConfigError
from agent.logic.upgrades.maintenance_windows import MaintenanceWindows


@pytest.mark.parametrize(
    ("windows", "now", "opens"),
    [
        ("Mon-Fri 22:00-05:00", "2026-01-10 04:59+01", None),  # Friday's window, on Saturday
        ("Mon-Fri 22:00-05:00", "2026-01-10 05:00+01", "Mon 2026-01-12 22:00 CET"),
        ("Mon-Fri 22:00-05:00", "2026-01-12 01:00+01", "Mon 2026-01-12 22:00 CET"),
        ("sat-mon, Wed 00:00-24:00", "2026-01-12 23:59+01", None),
        ("sat-mon, Wed 00:00-24:00", "2026-01-12 23:00+00", "Wed 2026-01-14 00:00 CET"),
        ("Sun 01:00-02:00;12:00-13:00", "2026-01-11 02:00+01", "Sun 2026-01-11 12:00 CET"),
        ("Sun 04:00-05:00", "2026-03-22 05:00+01", "Sun 2026-03-29 04:00 CEST"),
        ("Sun 02:00-03:00", "2026-03-29 01:59+01", "Sun 2026-03-29 03:00 CEST"),  # that hour is skipped
        ("Sun 02:00-03:00", "2026-03-29 03:30+02", None),
        ("22:00-05:00", "2026-03-29 05:00+02", "Sun 2026-03-29 22:00 CEST"),
        ("Sun 02:00-03:00", "2026-10-25 02:30+02", None),  # that hour comes twice
        ("Sun 02:00-03:00", "2026-10-25 02:30+01", None),
    ],
)
def test_the_next_window_is_found_across_midnight_and_changes_of_the_clock(windows, now, opens) -> None:
    schedule = MaintenanceWindows(tuple(windows.split(";")), "Europe/Berlin")
    closed = schedule.closed_until(datetime.fromisoformat(now).timestamp())
    assert (closed and closed.local) == opens


@pytest.mark.parametrize(
    "line",
    ['windows = ["Mo 02:00-03:00"]', 'windows = ["02:00-25:00"]', 'time_zone = "Berlin"', 'time_zone = "Europe"'],
)
def test_a_wrong_window_or_time_zone_is_refused(line) -> None:
    with pytest.raises(ConfigError):
        parse_own(f"[maintenance]\n{line}")
