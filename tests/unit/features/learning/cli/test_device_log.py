"""Which readings the lines of a maintenance log label."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from agent.features.learning.cli.device_log import DeviceLog, LogFormat
from agent.foundation.errors import UsageError

MIDNIGHT = datetime(2026, 10, 25, tzinfo=UTC).timestamp()
"""Summer time in Berlin ends an hour later."""
READINGS = [(name, MIDNIGHT + 3600 * hour, "", name, hour) for name in ("pump", "fan") for hour in range(-5, 30)]


def labelled_hours(lines, headings="Machine,Start,End,Label", task="class", **options):
    text = f"{headings}\n{lines}".replace("@", "2026-10-25 ")
    log = DeviceLog(text, Path("log.csv"), LogFormat(**options), MIDNIGHT + 30 * 3600)
    log.match_devices({"pump", "fan"})
    return {hour: label for device, hour, _, label in log.joined(READINGS, task) if device == "pump"}


def test_a_line_labels_its_device_from_its_start_to_before_its_end():
    lines = "pump,@03:00Z,@06:00Z,worn\nfan,@00:00Z,@09:00Z,hot\npump,@04:00Z,@05:00Z,worn"
    assert labelled_hours(lines) == dict.fromkeys((3, 4, 5), "worn")


def test_the_time_before_a_failure_gets_the_label_of_the_next_one():
    lines = "pump,@06:00Z,@06:00Z,2\npump,@04:00Z,@04:00Z,1.5"
    assert labelled_hours(lines, before=3 * 3600, task="value") == {1: 1.5, 2: 1.5, 3: 1.5, 4: 2, 5: 2}


def test_a_date_is_the_whole_local_day():
    options = {"device": "Anlage", "start": "Tag", "time_format": "%d.%m.%Y", "time_zone": "Europe/Berlin"}
    assert [*labelled_hours("pump;25.10.2026", "Anlage;Tag", end="Tag", all_as="worn", **options)] == [*range(-2, 23)]
    assert LogFormat(**options).end_of_log("2026-10-25") == MIDNIGHT + 23 * 3600


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ("pump,@03:00,@04:00,worn", "line 2.*no time zone"),
        ("pump,03/04/2026,03/04/2026,worn", "line 2.*two meanings.*--time-format"),
        ("pump,Monday,Monday,worn", "is no time"),
        ("pump,@03:00Z,@03:00Z,worn", "--before"),
        ("pump,@03:00Z,,worn", "no end"),
        (",@03:00Z,@04:00Z,worn", "names no device"),
        ("pump,3:00,4:00,worn", "--day"),
        ("pump,@03:00Z,2027-10-25 04:00Z,worn", "future"),
        ("pump,@03:00Z,@02:00Z,worn", "ends before"),
        ("pump,@03:00Z,@04:00Z,", "no label"),
        ("Pump 1,@03:00Z,@04:00Z,worn", "fan, pump"),
        ("pump,@03:00Z,@05:00Z,worn\npump,@04:00Z,@06:00Z,hot", "line 3: line 2 has another label"),
    ],
)
def test_an_unclear_line_is_refused(lines, error):
    with pytest.raises(UsageError, match=error):
        labelled_hours(lines)


@pytest.mark.parametrize(
    ("headings", "times", "options"),
    [
        ("Start;End", "24.10.2026 23:00;25.10.2026 3:00:00", {}),
        ("Start;End", "2026/10/24 23:00;@3:00", {}),
        ("Start;End", "10/24/26 11:00 PM;10/25/26 3:00:00 AM", {"time_format": "%m/%d/%y %H:%M"}),
        ("Date;Start time;End time", "2026-10-24;23:00;3:00", {}),
        ("Tag;From;To", "24/10/2026 00:00;23:00;3:00", {"day": "Tag", "time_format": "%d/%m/%Y"}),
        ("Start date;Start time;End date;End time", "24.10.2026;23:00;25.10.2026;03:00", {}),
    ],
)
def test_times_are_read_as_spreadsheets_save_them(headings, times, options):
    hours = labelled_hours(f"PUMP;{times}", f"Machine;{headings}", all_as="worn", time_zone="Europe/Berlin", **options)
    assert [*hours] == [-3, -2, -1, 0, 1]


@pytest.mark.parametrize(
    ("headings", "options", "error"),
    [
        ("Start,Ende", {}, "--end COLUMN"),
        ("Start,End", {}, "ends before"),
        ("Start,End", {"time_format": "%H"}, "year"),
    ],
)
def test_a_period_is_not_guessed(headings, options, error):
    with pytest.raises(UsageError, match=error):
        labelled_hours("pump,@14:00,13:00,worn", f"Machine,{headings},Label", before=60, time_zone="UTC", **options)


def test_another_spelling_finds_a_device_only_if_no_other_one_fits():
    def matched(written):
        text = f"machine,start,end,label\n{written},2026-10-24,2026-10-24,worn"
        log = DeviceLog(text, Path("log.csv"), LogFormat(time_zone="UTC"), MIDNIGHT)
        return log.match_devices({"0041", "P-101", "1-11", "07", "007"}, skip_unknown=True).get(written)

    assert [*map(matched, ("41", "p101", "11-1", "410", "07"))] == ["0041", "P-101", None, None, None]
    with pytest.raises(UsageError, match="007, 07"):
        matched("7")
