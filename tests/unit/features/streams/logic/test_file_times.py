"""The times that cameras and recorders write into names and metadata."""

import pytest

from agent.features.streams.logic.file_times import possible_starts

NOON = 1_714_564_800


@pytest.mark.parametrize(
    ("file_time", "name", "metadata", "wanted"),
    [
        ("auto", "Door_00_20240501140000.mp4", "2024-05-01T09:00:00.000000Z", NOON),
        ("auto", "2024-05-01/14/00.00.mp4", "", NOON),
        ("auto", "20241399_999999.jpg", "2024:05:01 07:00:00-05:00", NOON),
        ("auto", "20990101-000000.mp4", "2000-01-01T00:00:00Z", None),
        ("metadata", "20240101-000000.mp4", "2024-05-01T12:00:00.000000Z", NOON),
        ("changed", "20240101-000000.mp4", "2024-05-01T12:00:00Z", None),
    ],
)
def test_a_file_begins_at_the_first_possible_time_that_it_states(file_time, name, metadata, wanted):
    assert possible_starts(file_time, name, metadata, "Europe/Berlin", NOON + 86_400) == {wanted} - {None}
