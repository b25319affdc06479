"""Hours of transfers over a paid link."""

import pytest

from agent.logic.site.transfer_hours import TransferHours, read_hours

HOUR_S = 3600


@pytest.mark.parametrize(
    ("hours", "hour", "closed_h"),
    [
        ("22:00-06:00", 12, 10),
        ("22:00-06:00", 22, 0),
        ("22:00-06:00", 3, 0),
        ("22:00-06:00", 6, 16),
        ("01:30-02:30", 1, 0.5),
        ("01:30-02:30", 3, 22.5),
        ("00:00-00:00", 9, 0),
        ("", 9, 0),
    ],
)
def test_transfers_wait_for_their_hours_also_across_midnight(hours, hour, closed_h):
    assert TransferHours(hours).closed_for_s(hour * HOUR_S) == closed_h * HOUR_S


@pytest.mark.parametrize("text", ["24:00-06:00", "22-06", "22:00", "22:00-06:00 ", "22:60-23:00"])
def test_other_texts_are_no_hours(text):
    assert read_hours(text) is None
