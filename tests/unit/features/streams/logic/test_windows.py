"""Sliding windows of readings."""

import pytest

from agent.features.streams.logic.windows import SENSORS_MAX, Windows


@pytest.mark.parametrize(("size", "every"), [(1, 1), (3, 1), (3, 3), (2, 5)])
def test_each_sensor_has_its_own_windows(size, every):
    windows, rows, found = Windows(size, every), [{"n": n} for n in range(20)], []
    for row in rows:
        found.append(windows.add(row, "a"))
        windows.add({}, "b")
    assert [window for window in found if window] == [rows[end - size : end] for end in range(size, 21, every)]


def test_the_sensor_that_was_silent_longest_is_forgotten():
    windows = Windows(2, 1)
    for number in range(SENSORS_MAX + 1):
        windows.add({}, str(number))
    assert windows.add({}, "1")
    assert not windows.add({}, "0")


def test_large_readings_cannot_fill_the_memory():
    windows, row = Windows(10_000, 1), {"samples": "0" * 60_000}
    assert not any(windows.add(row) for _ in range(10_000))
