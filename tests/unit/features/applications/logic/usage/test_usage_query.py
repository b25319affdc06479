"""The parameters of a report."""

import pytest

from agent.features.applications.logic.usage.query import read_query
from agent.foundation.errors import UsageError
from tests.unit.usage_samples import NOW


@pytest.mark.parametrize(
    ("given", "days"),
    [
        ({}, ("2026-11-01", "2026-11-10")),
        ({"month": "last"}, ("2026-10-01", "2026-10-31")),
        ({"month": "2025-09"}, ("2025-09-01", "2025-09-30")),
        ({"since": "today", "time_zone": "Pacific/Auckland"}, ("2026-11-11", "2026-11-11")),
    ],
)
def test_days_are_resolved_once_and_mean_the_same_at_a_site_with_another_clock(given, days):
    query = read_query(given, NOW)
    assert (str(query.since), str(query.until)) == days
    assert read_query(query.spell(), NOW - 90 * 86_400) == query


@pytest.mark.parametrize(
    "given",
    [
        {"month": "2026-13"},
        {"month": "last", "since": "today"},
        {"since": "2026-02-30"},
        {"since": "2026-11-01T10:00"},
        {"since": "today", "until": "yesterday"},
        {"since": "2020-01-01"},
        {"time_zone": "Europe"},
        {"time_zone": "../x"},
        {"by": "customer"},
        {"aplication": "shop"},
    ],
)
def test_a_wrong_parameter_is_refused(given):
    with pytest.raises(UsageError):
        read_query(given, NOW)
